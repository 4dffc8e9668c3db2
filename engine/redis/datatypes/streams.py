"""Commands for streams, without consumer groups.

An ID is one number here, with the milliseconds above the 64 bits of the sequence. The head row has
rank 0, so the entries have the ranks from 1 on, and a stream outlives them.
"""

from __future__ import annotations

import re
import struct

import msgpack  # type: ignore[import-untyped]

from engine.kv.containers import STREAM, STREAM_HEAD
from engine.record import Record
from engine.redis.datatypes.arguments import parse_integer, syntax_error
from engine.redis.datatypes.command import (
    Args,
    Command,
    WouldBlockError,
    key_command,
    wrong_argument_count,
)
from engine.redis.datatypes.keys import NO_SUCH_KEY
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.replies import NULL_ARRAY, CommandError, PairMap, Reply

TRIM_ENTRIES_MAX = 10_000
"""Number of entries that trimming with `~` removes at most, unless it has a LIMIT."""
_HEAD, _ID_BYTES = b"", 16
_PART_BITS = 64
_PART_MAX, _ID_MAX = (1 << _PART_BITS) - 1, (1 << 2 * _PART_BITS) - 1
_ID_PARTS = struct.Struct(">QQ")
_ID = re.compile(rb"\s*\+?([0-9]+)(?:-\s*\+?([0-9]+))?")
_ID_TEXT_MAX = 127
_INVALID_ID = "ERR Invalid stream ID specified as stream command argument"


def _parse_id(text: bytes, default_sequence: int = 0) -> int:
    if len(text) <= _ID_TEXT_MAX and (match := _ID.fullmatch(text)):
        milliseconds, sequence = int(match[1]), int(match[2] or default_sequence)
        if milliseconds <= _PART_MAX and sequence <= _PART_MAX:
            return milliseconds << _PART_BITS | sequence
    raise CommandError(_INVALID_ID)


def _format_id(row: bytes) -> bytes:
    return b"%d-%d" % _ID_PARTS.unpack(row)


def _read_head(stream: Container | None) -> tuple[bytes, int, bytes]:
    """Return the last ID, the number of entries that were ever added, and the greatest ID that XDEL
    has removed."""
    head = None if stream is None else stream.get(_HEAD)
    return STREAM_HEAD.unpack(head or bytes(STREAM_HEAD.size))


def _rank(stream: Container, entry_id: int) -> int:
    """Return the rank of the first entry with at least this ID."""
    return len(stream) if entry_id > _ID_MAX else stream.rank(entry_id.to_bytes(_ID_BYTES))


def _read_entries(stream: Container, first: int, last: int) -> list[Reply]:
    items = zip(*stream.items(first, last), strict=True)
    return [[_format_id(row), msgpack.unpackb(fields)] for row, fields in items]


# --- adding and removing --------------------------------------------------------------------------


class _Trimming(Record):
    """Keep `threshold` entries, or those from that ID on; remove at most `limit` unless it is 0."""

    by_id: bool
    threshold: int
    limit: int


def _parse_options(args: Args, *, adds: bool) -> tuple[_Trimming | None, bool, int]:
    """Return the trimming that XADD or XTRIM asks for, whether a stream may be created, and the
    position of the word after the options. Raises CommandError."""
    strategy, threshold, limit, is_approximate, creates, index = None, 0, None, False, True, 2
    while index < len(args):
        option, following = args[index].upper(), len(args) - 1 - index
        if option in (b"MAXLEN", b"MINID") and following:
            if strategy is not None:
                raise CommandError(
                    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                )
            strategy, is_approximate = option, following > 1 and args[index + 1] == b"~"
            index += 2 if following > 1 and args[index + 1] in (b"~", b"=") else 1
            threshold = (_parse_id if option == b"MINID" else _parse_length)(args[index])
        elif option == b"LIMIT" and following:
            index += 1
            limit = _parse_length(args[index], "LIMIT")
        elif not adds:
            raise syntax_error()
        elif option == b"NOMKSTREAM":
            creates = False
        else:
            _parse_new_id(args[index])
            break
        index += 1
    if strategy is None and limit:
        raise CommandError(
            "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
        )
    if strategy is None and not adds:
        raise CommandError("ERR syntax error, XTRIM must be called with a trimming strategy")
    if limit is None:
        limit = TRIM_ENTRIES_MAX if is_approximate else 0
    elif not is_approximate:
        raise CommandError("ERR syntax error, LIMIT cannot be used without the special ~ option")
    trimming = None if strategy is None else _Trimming(strategy == b"MINID", threshold, limit)
    return trimming, creates, index


def _parse_length(text: bytes, option: str = "MAXLEN") -> int:
    if (number := parse_integer(text)) < 0:
        raise CommandError(f"ERR The {option} argument must be >= 0.")
    return number


def _parse_new_id(text: bytes) -> int | None:
    """Return the least ID that a word of XADD allows, or None if the clock decides."""
    if text == b"*":
        return None
    return _parse_id(text[:-1] + b"0" if text.endswith(b"-*") else text)


def _trim(stream: Container, trimming: _Trimming) -> int:
    by_id, threshold, limit = trimming
    end = _rank(stream, threshold) if by_id else len(stream) - threshold
    rows = stream.rows(1, min(end, 1 + limit) if limit else end) if end > 1 else []
    for row in rows:
        stream.remove(row)
    return len(rows)


def xadd(space: Keyspace, args: Args) -> Reply:
    trimming, creates, index = _parse_options(args, adds=True)
    fields = args[index + 1 :]
    if not fields or len(fields) % 2:
        raise wrong_argument_count("xadd")
    given, is_complete = _parse_new_id(args[index]), not args[index].endswith(b"*")
    if is_complete and not given:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    stream = space.container(args[1], STREAM)
    if stream is None and not creates:
        return None
    last_row, added, deleted = _read_head(stream)
    if (last := int.from_bytes(last_row)) == _ID_MAX:
        raise CommandError(
            "ERR The stream has exhausted the last possible ID, unable to add more items"
        )
    entry_id = max(last + 1, space.now << _PART_BITS if given is None else given)
    if given is not None and entry_id > (given if is_complete else given | _PART_MAX):
        raise CommandError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    if stream is None:
        stream = space.create(args[1], STREAM)
    row = entry_id.to_bytes(_ID_BYTES)
    stream.set(row, msgpack.packb(fields))
    stream.set(_HEAD, STREAM_HEAD.pack(row, added + 1, deleted))
    if trimming is not None:
        _trim(stream, trimming)
    return _format_id(row)


def xtrim(space: Keyspace, args: Args) -> Reply:
    trimming, _, _ = _parse_options(args, adds=False)
    stream = space.container(args[1], STREAM)
    return 0 if stream is None or trimming is None else _trim(stream, trimming)


def xdel(space: Keyspace, args: Args) -> Reply:
    if (stream := space.container(args[1], STREAM)) is None:
        return 0
    rows = [_parse_id(text).to_bytes(_ID_BYTES) for text in args[2:]]
    removed = [row for row in rows if stream.remove(row) is not None]
    if removed:
        last, added, deleted = _read_head(stream)
        stream.set(_HEAD, STREAM_HEAD.pack(last, added, max(deleted, *removed)))
    return len(removed)


# --- reading --------------------------------------------------------------------------------------


def xlen(space: Keyspace, args: Args) -> Reply:
    stream = space.container(args[1], STREAM)
    return 0 if stream is None else len(stream) - 1


def _parse_bound(text: bytes, *, is_end: bool) -> int:
    """Return the first or the last ID of a range."""
    if text in (b"-", b"+"):
        return 0 if text == b"-" else _ID_MAX
    is_exclusive = text[:1] == b"("
    entry_id = _parse_id(text[is_exclusive:], _PART_MAX if is_end else 0)
    entry_id += -is_exclusive if is_end else is_exclusive
    if not 0 <= entry_id <= _ID_MAX:
        raise CommandError(f"ERR invalid {'end' if is_end else 'start'} ID for the interval")
    return entry_id


def _range(space: Keyspace, args: Args, low: bytes, high: bytes, *, reverse: bool) -> Reply:
    start, end = _parse_bound(low, is_end=False), _parse_bound(high, is_end=True)
    count = _PART_MAX
    for index in range(4, len(args), 2):
        if args[index].upper() != b"COUNT" or index + 1 == len(args):
            raise syntax_error()
        count = parse_integer(args[index + 1])
    if (stream := space.container(args[1], STREAM)) is None:
        return []
    if count <= 0:
        return NULL_ARRAY
    first, last = _rank(stream, start), _rank(stream, end + 1)
    if reverse:
        return _read_entries(stream, max(first, last - count), last)[::-1]
    return _read_entries(stream, first, min(first + count, last))


def xrange(space: Keyspace, args: Args) -> Reply:
    return _range(space, args, args[2], args[3], reverse=False)


def xrevrange(space: Keyspace, args: Args) -> Reply:
    return _range(space, args, args[3], args[2], reverse=True)


def _parse_read(args: Args) -> tuple[Args, int, int | None]:
    """Return the keys of XREAD, its count (0 for all) and its timeout. Raises CommandError."""
    count, timeout = 0, None
    for index in range(1, len(args), 2):
        option, following = args[index].upper(), len(args) - 1 - index
        if option == b"STREAMS" and following:
            if following % 2:
                raise CommandError(
                    "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must "
                    "be specified."
                )
            return args[index + 1 : index + 1 + following // 2], count, timeout
        if option == b"COUNT" and following:
            count = max(parse_integer(args[index + 1]), 0)
        elif option == b"BLOCK" and following:
            invalid = "ERR timeout is not an integer or out of range"
            if (timeout := parse_integer(args[index + 1], invalid)) < 0:
                raise CommandError("ERR timeout is negative")
        elif option == b"NOACK" or (option == b"GROUP" and following > 1):
            raise CommandError(
                f"ERR The {option.decode()} option is only supported by XREADGROUP. You called "
                "XREAD instead."
            )
        else:
            break
    raise syntax_error()


def _read_keys(args: Args) -> Args:
    try:
        return _parse_read(args)[0]
    except CommandError:
        return ()


def _read_timeout(args: Args) -> int | None:
    try:
        return _parse_read(args)[2]
    except CommandError:
        return None


def xread(space: Keyspace, args: Args) -> Reply:
    keys, count, timeout = _parse_read(args)
    found, words = PairMap(), list(args)
    for index, key in enumerate(keys, len(args) - len(keys)):
        stream = space.container(key, STREAM)
        if args[index] == b"$":
            words[index] = _format_id(_read_head(stream)[0])
        elif args[index] == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP "
                "<group> <consumer> option."
            )
        after = _parse_id(words[index])
        if stream is not None and (first := _rank(stream, after + 1)) < (last := len(stream)):
            found[key] = _read_entries(stream, first, min(first + count, last) if count else last)
    if not found and timeout is not None:
        raise WouldBlockError(STREAM, keys, NULL_ARRAY, words)
    return found or NULL_ARRAY


def xinfo(space: Keyspace, args: Args) -> Reply:
    """Only XINFO STREAM. There is no radix tree, so its sizes are 0."""
    if args[1].upper() != b"STREAM":
        unknown = args[1][:128].decode("utf-8", "surrogateescape")
        raise CommandError(f"ERR unknown subcommand '{unknown}'. Try XINFO HELP.")
    if len(args) < 3:
        raise wrong_argument_count("xinfo|stream")
    if (stream := space.container(args[2], STREAM)) is None:
        raise CommandError(NO_SUCH_KEY)
    if len(args) > 3:
        raise CommandError("ERR XINFO STREAM has no options here: read the entries with XRANGE")
    (last, added, deleted), length = _read_head(stream), len(stream) - 1
    first = stream.rows(1, 2)[0] if length else bytes(_ID_BYTES)
    return {
        b"length": length,
        b"radix-tree-keys": 0,
        b"radix-tree-nodes": 0,
        b"last-generated-id": _format_id(last),
        b"max-deleted-entry-id": _format_id(deleted),
        b"entries-added": added,
        b"recorded-first-entry-id": _format_id(first),
        b"groups": 0,
        b"first-entry": _read_entries(stream, 1, 2)[0] if length else None,
        b"last-entry": _read_entries(stream, length, length + 1)[0] if length else None,
    }


COMMANDS: tuple[Command, ...] = (
    key_command("xadd", -5, "write denyoom fast wakes", xadd),
    key_command("xtrim", -4, "write", xtrim),
    key_command("xdel", -3, "write fast", xdel),
    key_command("xlen", 2, "readonly fast", xlen),
    key_command("xrange", -4, "readonly", xrange),
    key_command("xrevrange", -4, "readonly", xrevrange),
    Command(
        "xread",
        -4,
        "readonly blocking movablekeys",
        run=xread,
        find_keys=_read_keys,
        find_timeout=_read_timeout,
    ),
    Command("xinfo", -2, "readonly", run=xinfo, find_keys=lambda args: args[2:3]),
)
