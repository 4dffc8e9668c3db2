"""A plain parser of whole RESP streams, and the kernel behind the same interface."""

from __future__ import annotations

import random
from typing import Any

from engine.kernels.resp import ProtocolError, RequestBuffer, RespStream
from engine.redis.replies import encode_store_error

BULK_MAX = 300
LINE_MAX, ARGS_MAX = 1 << 16, 1 << 20


def reference_parse(data: bytes) -> tuple[list[Any], str]:
    """Return (commands and lines, protocol error), where "" means that the stream is only
    incomplete."""
    found: list[Any] = []
    while data:
        if not data.startswith(b"*"):
            line, end, rest = data.partition(b"\n")
            if not end:
                return found, "too big inline request" if len(data) > LINE_MAX else ""
            found.append(line.removesuffix(b"\r"))
            data = rest
            continue
        count, rest, why = header(data, "mbulk")
        if count is None:
            return found, why
        if why or not -(10**18) < count <= ARGS_MAX:
            return found, "invalid multibulk length"
        args: list[bytes] = []
        while len(args) < count:
            size, after, why = header(rest, "bulk")
            if size is None:
                return found, why
            if rest[:1] != b"$":
                return found, f"expected '$', got '{chr(rest[0])}'"
            if why or not 0 <= size <= BULK_MAX:
                return found, "invalid bulk length"
            if len(after) < size + 2:
                return found, ""
            args.append(after[:size])
            rest = after[size + 2 :]
        if args:
            found.append(args)
        data = rest
    return found, ""


def header(data: bytes, what: str) -> tuple[int | None, bytes, str]:
    """Return (number, rest, error). The number is None if the line is incomplete."""
    line, end, rest = data[1:].partition(b"\r")
    if not end or not rest:
        too_long = len(data) - 1 > LINE_MAX
        return None, b"", f"too big {what} count string" if too_long else ""
    text = line.decode("latin-1")
    digits = text.removeprefix("-")
    canonical = digits.isascii() and digits.isdecimal() and str(int(digits)) == digits
    if not canonical or text == "-0" or len(digits) > 18:
        return 0, rest[1:], "no number"
    return int(text), rest[1:], ""


def make_buffer(most: int = 1000, size: int = 1 << 19) -> RequestBuffer:
    chance = random.Random(1)
    return RequestBuffer(encode_store_error, chance.randbytes, most, size, 600.0)


def read(pieces: list[bytes]) -> tuple[list[Any], str]:
    """Parse the stream in chunks with the kernel."""
    stream, into = RespStream(None, BULK_MAX), make_buffer()
    stream.no_fast_path = True
    found: list[Any] = []
    for piece in pieces:
        stream.feed(piece)
        try:
            while (command := stream.next_command(into)) is not None:
                found.append(command)
        except ProtocolError as error:
            return found, str(error)
    return found, ""
