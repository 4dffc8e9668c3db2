"""CRC32C and BLAKE2b, with the processor's instructions where available (`ext/io/checksum.pyx`)."""

from typing import Protocol, type_check_only

def crc32c(data: bytes | bytearray | memoryview, crc: int = 0) -> int:
    """Return the CRC32C of `data` (RFC 3720, section 12.1). To continue a checksum, pass that of
    the preceding data as `crc`."""

@type_check_only
class Digest(Protocol):
    def update(self, data: bytes | bytearray | memoryview) -> None: ...
    def digest(self) -> bytes: ...

def new_digest() -> Digest:
    """Return a new BLAKE2b-256 hash object (RFC 7693). If the processor lacks AVX2, this is the one
    of `hashlib`."""
