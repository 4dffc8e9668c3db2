"""Encoding of replies in RESP2 and RESP3, and error replies for the store's result codes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.bounded_input import over_limit
from engine.kernels.flat_replies import encode_items
from engine.kv import commands
from engine.kv.client.response_errors import describe_figures

ENCODED_OK, QUEUED = b"+OK\r\n", b"+QUEUED\r\n"
NULLS = b"*-1\r\n", b"$-1\r\n", b"_\r\n"
UNKNOWN_OUTCOME = b"-UNKNOWN no response in time: the command may have been executed\r\n"
CLUSTER_DOWN = b"-CLUSTERDOWN no leader responded; nothing was executed\r\n"
OUTAGES = UNKNOWN_OUTCOME, CLUSTER_DOWN
"""Internal error replies which mean that no leader has answered. They are never sent: the
connection is closed instead, as if Redis were down. Client libraries retry after that, whereas an
error reply would crash the workers of many job queues."""
NO_DISK_SPACE = (
    b"-MISCONF No space left on the disks of too many replicas; nothing was executed. Writes "
    b"resume when there is space\r\n"
)
LEVEL_TOO_LOW = (
    b"-ERR the store serves no Redis commands until its format level has risen: upgrade all "
    b"replicas, and start or replace those that `engine kv status` shows as down\r\n"
)
CROSS_SLOT = "CROSSSLOT Keys in request don't hash to the same slot"

REPLY_BYTES_MAX = 64 << 20
"""Maximal size of a reply that the gateway assembles from several reads, such as that to a long
MGET or to KEYS."""
REPLY_TOO_LONG = "ERR the reply would be longer than 64 MiB"
TASK_BYTES_MAX = 9 << 20
"""Limit on the total bytes that one command, transaction or script writes and replies with, since
its changes and its reply must fit into one message between replicas."""
TASK_REPLY_TOO_LONG = (
    "ERR the reply and the writes would be longer than 9 MiB: work in parts; nothing was executed"
)


class SimpleString(str):
    """A status reply, such as `OK`."""


class VerbatimString(bytes):
    """Human-readable text, such as the reply to INFO: a verbatim string in RESP3, a bulk string in
    RESP2."""


class SetReply(list["Reply"]):
    """A set in RESP3, an array in RESP2."""


class Pairs(list[tuple["Reply", "Reply"]]):
    """An array of pairs in RESP3, and one flat array in RESP2, such as members with scores."""


class PairMap(list[tuple[bytes, "Reply"]]):
    """A map in RESP3, and an array of pairs in RESP2. A key may occur twice."""


class Push(list["Reply"]):
    """A message to a subscriber: a push in RESP3, an array in RESP2."""


class NullArray:
    """The null array reply: `*-1` in RESP2, and the ordinary null in RESP3."""


class EncodedReply(bytes):
    """A reply that is already encoded."""


class CommandError(Exception):
    """An error reply."""


Reply = (
    float
    | bytes
    | str
    | CommandError
    | NullArray
    | Sequence["Reply"]
    | Mapping[bytes, "Reply"]
    | None
)

OK, NULL_ARRAY = SimpleString("OK"), NullArray()
WRONG_TYPE = CommandError("WRONGTYPE Operation against a key holding the wrong kind of value")
SYNTAX_ERROR = CommandError("ERR syntax error")
NOT_AN_INTEGER = CommandError("ERR value is not an integer or out of range")


def check_limit(what: str, size: int, limit: int, unit: str) -> None:
    """Raise CommandError if `size` exceeds `limit`. The message is "ERR {what} at most {limit}
    {unit}, not {size}", so `what` is a phrase such as "a script may have"."""
    if size > limit:
        raise CommandError(f"ERR {what} at most {limit} {unit}, not {size}")


def encode_reply(value: Reply, resp3: bool) -> bytes:
    """Encode a reply in RESP2 or RESP3. `value` is None, an int, float, bytes, str, list, tuple or
    dict, or an instance of one of this module's reply classes."""
    if type(value) is int:
        return b":%d\r\n" % value
    if type(value) is bytes:
        return b"$%d\r\n%b\r\n" % (len(value), value)
    if value is OK:
        return ENCODED_OK
    out: list[bytes] = []
    _append_reply(out, value, resp3)
    return b"".join(out)


_MARKERS: dict[type, bytes] = {list: b"*", tuple: b"*", SetReply: b"~", Push: b">"}


def _append_reply(out: list[bytes], value: Any, resp3: bool) -> None:
    kind = type(value)
    if kind is int:
        out.append(b":%d\r\n" % value)
    elif kind is bytes:
        out.append(b"$%d\r\n%b\r\n" % (len(value), value))
    elif value is None:
        out.append(b"_\r\n" if resp3 else b"$-1\r\n")
    elif kind in _MARKERS:
        out.append(b"%b%d\r\n" % (_MARKERS[kind] if resp3 else b"*", len(value)))
        _append_items(out, value, resp3)
    elif kind is SimpleString:
        out.append(b"+%b\r\n" % value.encode())
    elif kind is str:
        _append_reply(out, value.encode(), resp3)
    elif kind is VerbatimString:
        if resp3:
            out.append(b"=%d\r\ntxt:%b\r\n" % (len(value) + 4, value))
        else:
            _append_reply(out, bytes(value), resp3)
    elif kind is EncodedReply:
        out.append(value)
    elif kind is CommandError:
        out.append(encode_error(str(value)))
    elif kind is dict or (kind is PairMap and resp3):
        out.append((b"%%%d\r\n" if resp3 else b"*%d\r\n") % (len(value) * (1 if resp3 else 2)))
        pairs = value.items() if kind is dict else value
        _append_items(out, [item for pair in pairs for item in pair], resp3)
    elif kind is float and resp3:
        out.append(b",%.17g\r\n" % value)
    elif kind is float:
        _append_reply(out, b"%.17g" % value, resp3)
    elif kind is Pairs:
        _append_reply(out, list(value) if resp3 else [one for two in value for one in two], resp3)
    elif kind is PairMap:
        _append_reply(out, list(value), resp3)
    elif kind is NullArray:
        out.append(null_array(resp3))
    else:
        raise TypeError(f"{value!r} cannot be encoded as a reply")


def _append_items(out: list[bytes], items: Sequence[Any], resp3: bool) -> None:
    if (encoded := encode_items(items, resp3)) is not None:
        out.append(encoded)
    else:
        for item in items:
            _append_reply(out, item, resp3)


def null_array(resp3: bool) -> bytes:
    """Return the encoded null array, the reply to an EXEC whose transaction was not run."""
    return b"_\r\n" if resp3 else b"*-1\r\n"


def encode_error(text: str) -> bytes:
    """Encode an error reply; line breaks become spaces."""
    line = text.replace("\r", " ").replace("\n", " ")
    return b"-%b\r\n" % line.encode("utf-8", "surrogateescape")


STORE_ERRORS: dict[tuple[object, ...], str] = {
    (commands.TOO_LARGE, "key"): "ERR the key is longer than the store allows{}",
    (commands.TOO_LARGE, "value"): "ERR the value is longer than the store allows{}",
    (commands.TOO_LARGE, "request"): "ERR the command is longer than the store allows{}",
    (commands.TOO_LARGE, "space"): "OOM the store has no space left{}",
    (commands.TOO_LARGE, "answer"): (
        "ERR the response is longer than the store allows "
        f"({over_limit('it', None, commands.READ_BYTES_MAX)})"
    ),
    (commands.TOO_MANY, "sessions"): "OOM the store has too many sessions{}; nothing was executed",
}
"""Redis error messages for the store's refusals, by result code and detail. `{}` marks where the
actual size and the limit are inserted."""


ERROR_REPLY = 127
"""Result code of a store response that the gateway has made up itself to carry an error:
(`ERROR_REPLY`, text of the error reply)."""


def pack_error_reply(text: str) -> bytes:
    """Return a packed response that `encode_store_error` turns into this error reply."""
    packed: bytes = msgpack.packb((ERROR_REPLY, text))
    return packed


def store_error(response: tuple[Any, ...]) -> str:
    """Return the error message for a store response that is not OK."""
    if response[0] == ERROR_REPLY:
        return str(response[1])
    if response[0] == commands.WRONG_KIND:
        return str(WRONG_TYPE)
    if response[0] in (commands.SESSION_EXPIRED, commands.STALE):
        return "UNKNOWN the gateway's session has expired: the command may have been executed"
    if known := STORE_ERRORS.get(response[:2]):
        return known.format(describe_figures(response))
    return f"ERR the store refuses: {', '.join(map(str, response))}"


def encode_store_error(raw: bytes) -> bytes:
    """Return the error reply for a packed store response that is not OK."""
    return encode_error(store_error(tuple(msgpack.unpackb(raw, use_list=False))))
