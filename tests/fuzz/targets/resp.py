"""The Redis protocol: commands, inline commands, the fast path, and the store's responses to it.

The first byte of an input selects the check.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from string import hexdigits

from resp_reference import BULK_MAX, make_buffer, read, reference_parse

from engine.kernels.resp import ProtocolError, RespStream, response_number
from engine.kv.commands import pack_entry, pack_frame
from engine.kv.messages import READ, WRITE
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.net.inline_commands import split_args
from engine.redis.replies import SimpleString, encode_reply
from targets import cut

KERNELS = ("resp",)
ROUNDS = 10_000
READS = [[b"GET", b"k"], [b"exists", b"k"], [b"StrLen", b"k"]]
WRITES = [[b"SET", b"k", b"v"], [b"setnx", b"j", b""], [b"APPEND", b"k", b"w"], [b"del", b"k"]]
WRITES.append([b"UNLINK", b"j"])
TOKENS = (
    b"\r\n", b"*", b"$", b"-1", b"*65536\r\n", b"$300\r\n", b"9" * 18, b'"', b"'", b"\\x4a", b"\\",
    b" ", b"\0", b"|", b"\xc6\xff\xff\xff\xff", b"\xdc\x00\x01",
    *[encode_reply(command, False) for command in READS + WRITES],
)  # fmt: skip
BLANKS = b" \t\n\r\f\v\0"
ESCAPES = dict(zip(b"nrtba", b"\n\r\t\b\a", strict=True))


def seeds() -> Iterator[bytes]:
    for path in sorted((Path(__file__).parents[2] / "redis/corpus").iterdir()):
        yield b"\0" + path.read_bytes()[:500]
    for commands in (WRITES[:3] + READS, READS + WRITES + READS, WRITES * 4, READS[:1]):
        yield b"\0" + b"".join(encode_reply(command, False) for command in commands)
        yield b"\4" + b"\n".join(map(b"|".join, commands))
    yield b"\1" + rb""" set "a b\x41\n\"" 'c\'d\e' x"y" """
    yield b"\2" + pack_frame(1, (0, 1, b"v", 1, 1, 1, 0), (0, 1, False, 1, ()), (2, 1))
    yield b"\2" + pack_frame(1, (5, "answer"), (0, 1, False, 0, ()), (0, 1, b"v"))
    yield b"\3" + pack_frame(1, (0, 1, 1), (1, 1, 1, 1), (0, 2, 2, 600), (0, 3, 1), (4,))


def check(data: bytes) -> None:
    kind, rest = sum(data[:1]) % 5, data[1:]
    if kind == 0:
        check_stream(rest)
    elif kind == 1:
        assert split_args(rest) == reference_words(rest)
    elif kind == 4:  # commands as lines of arguments, so that a mutation need not adjust lengths
        check_stream(b"".join(encode_reply(line.split(b"|"), False) for line in rest.split(b"\n")))
    else:
        check_response(rest, *((READ, READS) if kind == 2 else (WRITE, WRITES)))


# --- streams -------------------------------------------------------------------------------------


def check_stream(data: bytes) -> None:
    """Compare commands with the reference parser, and replies of the fast path with a dict."""
    commands, error = reference_parse(data)
    assert read([data]) == read(cut(data)) == (commands, error)
    values: dict[bytes, bytes] = {}
    replies = [encode_reply(reference_reply(values, command), False) for command in commands]
    assert serve(cut(data)) == (b"".join(replies), error)


def reference_reply(values: dict[bytes, bytes], command: list[bytes] | bytes) -> object:
    """Execute a plain command; return any other one itself."""
    match [command[0].upper(), *command[1:]] if isinstance(command, list) else None:
        case [b"GET", key]:
            return values.get(key)
        case [b"EXISTS", key]:
            return int(key in values)
        case [b"STRLEN", key]:
            return len(values.get(key, b""))
        case [b"DEL" | b"UNLINK", key]:
            return int(values.pop(key, None) is not None)
        case [b"SET", key, value]:
            values[key] = value
            return SimpleString("OK")
        case [b"SETNX", key, value]:
            is_new = key not in values
            values.setdefault(key, value)
            return int(is_new)
        case [b"APPEND", key, value]:
            values[key] = values.get(key, b"") + value
            return len(values[key])
    return command


def serve(chunks: list[bytes]) -> tuple[bytes, str]:
    """Return the replies and the protocol error of a gateway that echoes all but plain commands."""
    stream, requests, store = RespStream(None, BULK_MAX), make_buffer(17), KvStateMachine()
    try:
        for chunk in chunks:
            stream.feed(chunk)
            while (command := stream.next_command(requests)) is not None or stream.pending_count:
                if command is not None:
                    stream.reply(encode_reply(command, False))
                for batch in filter(len, requests.take(WRITE)):
                    batch.on_response(*store.apply(pack_entry(1, 0, [(0, batch.frame())])))
                for batch in filter(len, requests.take(READ)):
                    batch.on_response(store.read(batch.frame()))
    except ProtocolError as error:
        return stream.output(stream.unsent), str(error)
    assert stream.memory_bytes < 65_536 + 16 * sum(map(len, chunks))
    return stream.output(stream.unsent), ""


# --- inline commands -----------------------------------------------------------------------------


def reference_words(line: bytes) -> list[bytes] | None:
    """Split a line one byte at a time."""
    words: list[bytes] = []
    while line := line.lstrip(BLANKS):
        word = bytearray()
        while line and line[0] not in BLANKS + b"\"'":
            word, line = word + line[:1], line[1:]
        if line[:1] in (b'"', b"'"):
            quote, line = line[:1], line[1:]
            while line and line[:1] != quote:
                byte, size = quoted_byte(line, quote)
                word, line = word + bytes([byte]), line[size:]
            if not line or line[1:2] not in BLANKS:
                return None
        words.append(bytes(word))
        line = line[1:]
    return words


def quoted_byte(text: bytes, quote: bytes) -> tuple[int, int]:
    """Return the first byte of quoted text, and the length of its spelling."""
    if len(text) < 2 or text[:1] != b"\\" or (quote == b"'" and text[1:2] != quote):
        return text[0], 1
    if len(text) > 3 and text[1:2] == b"x" and set(text[2:4]) <= set(hexdigits.encode()):
        return int(text[2:4], 16), 4
    return ESCAPES.get(text[1], text[1]), 2


# --- responses -----------------------------------------------------------------------------------


def check_response(frame: bytes, mode: int, commands: list[list[bytes]]) -> None:
    """Check that a frame is refused, or that each command is answered or sent again."""
    stream, requests = RespStream(None, BULK_MAX), make_buffer()
    stream.feed(b"".join(encode_reply(command, False) for command in commands))
    stream.next_command(requests)
    (batch,) = requests.take(mode)
    number = response_number(frame)
    with suppress(ValueError):
        _, _, retries = batch.on_response(frame)
        assert number is not None
        assert stream.pending_count == sum(len(retry) for _, retry in retries)
        assert stream.pending_count == len(commands) or stream.output(1 << 20).endswith(b"\r\n")
