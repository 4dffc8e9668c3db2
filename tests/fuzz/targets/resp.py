"""Commands of Redis clients."""

from __future__ import annotations

from collections.abc import Iterator

from resp_reference import read, reference_parse

from targets import cut

KERNELS = ("resp",)
ROUNDS = 5000
TOKENS = (b"\r\n", b"*", b"$", b"-1", b"*65536\r\n", b"$300\r\n", b"9" * 18)


def seeds() -> Iterator[bytes]:
    yield b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPING\r\n"


def check(data: bytes) -> None:
    assert read([data]) == read(cut(data)) == reference_parse(data)
