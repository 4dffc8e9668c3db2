"""CRC32C (Castagnoli), with the processor's instruction where available (`ext/io/checksum.pyx`)."""

def crc32c(data: bytes | bytearray | memoryview, crc: int = 0) -> int:
    """Return the CRC32C of `data`, continued from `crc`. RFC 3720, section 12.1."""
