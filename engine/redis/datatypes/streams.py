"""Commands that add, remove and read the entries of streams."""

from __future__ import annotations

import msgpack  # type: ignore[import-untyped]

from engine.kv.containers import STREAM
from engine.record import Record
from engine.redis.datatypes.arguments import parse_integer, syntax_error
from engine.redis.datatypes.command import (
    Args,
    Command,
    CommandFunction,
    WouldBlockError,
    key_command,
    wrong_argument_count,
)
from engine.redis.datatypes.keys import NO_SUCH_KEY
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.datatypes.stream_rows import (
    ID_MAX,
    PART_BITS,
    PART_MAX,
    ZERO_ROW,
    entry_count,
    entry_rank,
    format_id,
    parse_bound,
    parse_id,
    parse_row,
    read_entries,
    read_head,
    row_of,
    write_head,
)
from engine.redis.replies import NULL_ARRAY, OK, CommandError, PairMap, Reply

TRIM_ENTRIES_MAX = 10_000
"""Number of entries that trimming with `~` removes at most, unless it has a LIMIT."""


# --- adding and removing --------------------------------------------------------------------------


class _Trimming(Record):
    """Trimming options of XADD or XTRIM. `threshold` is the MINID if `by_id` is set, and otherwise
    the MAXLEN. At most `limit` entries are removed; 0 means no limit."""

    by_id: bool
    threshold: int
    limit: int


def _parse_options(args: Args, *, adds: bool) -> tuple[_Trimming | None, bool, int]:
    """Parse the options of XADD if `adds` is true, and otherwise those of XTRIM. Return the
    trimming options (None if there are none), whether a missing stream may be created, and the
    index of the first argument after the options. Raises CommandError."""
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
            threshold = parse_id(args[index]) if option == b"MINID" else _parse_length(args[index])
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
    """Parse the ID argument of XADD. Return the lowest ID that it allows, or None for `*`, which
    takes the ID from the clock."""
    if text == b"*":
        return None
    return parse_id(text[:-1] + b"0" if text.endswith(b"-*") else text)


def _trim(stream: Container, trimming: _Trimming) -> int:
    by_id, threshold, limit = trimming
    count = entry_rank(stream, threshold) - 1 if by_id else max(entry_count(stream) - threshold, 0)
    count = min(count, limit or count)
    stream.remove_ranks(1, 1 + count)
    return count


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
    last_row, added, deleted = read_head(stream)
    if (last := int.from_bytes(last_row)) == ID_MAX:
        raise CommandError(
            "ERR The stream has exhausted the last possible ID, unable to add more items"
        )
    entry_id = max(last + 1, space.now << PART_BITS if given is None else given)
    if given is not None and entry_id > (given if is_complete else given | PART_MAX):
        raise CommandError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    if stream is None:
        stream = space.create(args[1], STREAM)
    row = row_of(entry_id)
    stream.set(row, msgpack.packb(fields))
    write_head(stream, row, added + 1, deleted)
    if trimming is not None:
        _trim(stream, trimming)
    return format_id(row)


def xtrim(space: Keyspace, args: Args) -> Reply:
    trimming, _, _ = _parse_options(args, adds=False)
    stream = space.container(args[1], STREAM)
    return 0 if stream is None or trimming is None else _trim(stream, trimming)


def xdel(space: Keyspace, args: Args) -> Reply:
    if (stream := space.container(args[1], STREAM)) is None:
        return 0
    rows = [parse_row(text) for text in args[2:]]
    removed = [row for row in rows if stream.remove(row) is not None]
    if removed:
        last, added, deleted = read_head(stream)
        write_head(stream, last, added, max(deleted, *removed))
    return len(removed)


def xsetid(space: Keyspace, args: Args) -> Reply:
    last, added, deleted = _parse_new_head(args)
    if (stream := space.container(args[1], STREAM)) is None:
        raise CommandError(NO_SUCH_KEY)
    length = entry_count(stream)
    if length and last < stream.rows(length, length + 1)[0]:
        raise CommandError(
            "ERR The ID specified in XSETID is smaller than the target stream top item"
        )
    if added is not None and added < length:
        raise CommandError(
            "ERR The entries_added specified in XSETID is smaller than the target stream length"
        )
    _, old_added, old_deleted = read_head(stream)
    added = old_added if added is None else added
    write_head(stream, last, added, old_deleted if deleted == ZERO_ROW else deleted)
    return OK


def _parse_new_head(args: Args) -> tuple[bytes, int | None, bytes]:
    """Return the ID, ENTRIESADDED and MAXDELETEDID of XSETID. Raises CommandError."""
    last, added, deleted, words = parse_row(args[2]), None, ZERO_ROW, iter(args[3:])
    for word in words:
        option, text = word.upper(), next(words, None)
        if option == b"ENTRIESADDED" and text is not None:
            if (added := parse_integer(text)) < 0:
                raise CommandError("ERR entries_added must be positive")
        elif option == b"MAXDELETEDID" and text is not None:
            if (deleted := parse_row(text)) > last:
                raise CommandError(
                    "ERR The ID specified in XSETID is smaller than the provided "
                    "max_deleted_entry_id"
                )
        else:
            raise syntax_error()
    return last, added, deleted


# --- reading --------------------------------------------------------------------------------------


def xlen(space: Keyspace, args: Args) -> Reply:
    stream = space.container(args[1], STREAM)
    return 0 if stream is None else entry_count(stream)


def _range(space: Keyspace, args: Args, low: bytes, high: bytes, *, reverse: bool) -> Reply:
    start, end = parse_bound(low, is_end=False), parse_bound(high, is_end=True)
    count = PART_MAX
    for index in range(4, len(args), 2):
        if args[index].upper() != b"COUNT" or index + 1 == len(args):
            raise syntax_error()
        count = parse_integer(args[index + 1])
    if (stream := space.container(args[1], STREAM)) is None:
        return []
    if count <= 0:
        return NULL_ARRAY
    first, last = entry_rank(stream, start), entry_rank(stream, end + 1)
    if reverse:
        return read_entries(stream, max(first, last - count), last)[::-1]
    return read_entries(stream, first, min(first + count, last))


def xrange(space: Keyspace, args: Args) -> Reply:
    return _range(space, args, args[2], args[3], reverse=False)


def xrevrange(space: Keyspace, args: Args) -> Reply:
    return _range(space, args, args[3], args[2], reverse=True)


class ReadOptions(Record):
    """Arguments of XREAD or XREADGROUP. `limit` is COUNT, or 0 for all entries."""

    keys: Args
    limit: int
    timeout: int | None
    group: bytes
    consumer: bytes
    needs_ack: bool


def parse_read(args: Args) -> ReadOptions:
    """Parse the arguments of XREAD or XREADGROUP, except for the entry IDs at the end. Raises
    CommandError."""
    has_group, count, timeout, needs_ack, index = args[0].lower() != b"xread", 0, None, True, 1
    names: Args = ()
    while (following := len(args) - 1 - index) >= 0:
        option = args[index].upper()
        if option == b"STREAMS" and following:
            if following % 2:
                raise CommandError(
                    "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must "
                    "be specified."
                )
            if has_group and not names:
                raise CommandError("ERR Missing GROUP option for XREADGROUP")
            keys, (group, consumer) = args[index + 1 : -following // 2], names or (b"", b"")
            return ReadOptions(keys, count, timeout, group, consumer, needs_ack)
        if option == b"COUNT" and following:
            count, index = max(parse_integer(args[index + 1]), 0), index + 2
        elif option == b"BLOCK" and following:
            timeout, index = _parse_timeout(args[index + 1]), index + 2
        elif option != b"NOACK" and (option != b"GROUP" or following < 2):
            break
        elif not has_group:
            raise CommandError(
                f"ERR The {option.decode()} option is only supported by XREADGROUP. You called "
                "XREAD instead."
            )
        elif option == b"GROUP":
            names, index = args[index + 1 : index + 3], index + 3
        else:
            needs_ack, index = False, index + 1
    raise syntax_error()


def _parse_timeout(text: bytes) -> int:
    if (timeout := parse_integer(text, "ERR timeout is not an integer or out of range")) < 0:
        raise CommandError("ERR timeout is negative")
    return timeout


def _read_keys(args: Args) -> Args:
    try:
        return parse_read(args).keys
    except CommandError:
        return ()


def _read_timeout(args: Args) -> int | None:
    try:
        return parse_read(args).timeout
    except CommandError:
        return None


def read_command(name: str, arity: int, flag: str, run: CommandFunction) -> Command:
    """Return the command table entry for XREAD or XREADGROUP, whose keys and timeout are found with
    `parse_read`."""
    flags = f"{flag} blocking movablekeys"
    return Command(name, arity, flags, run=run, find_keys=_read_keys, find_timeout=_read_timeout)


def xread(space: Keyspace, args: Args) -> Reply:
    keys, count, timeout, *_ = parse_read(args)
    found, words = list[tuple[bytes, Reply]](), list(args)
    for index, key in enumerate(keys, len(args) - len(keys)):
        stream = space.container(key, STREAM)
        if args[index] == b"$":
            words[index] = format_id(read_head(stream)[0])
        elif args[index] == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP "
                "<group> <consumer> option."
            )
        after = parse_id(words[index])
        if stream is not None:
            first, last = entry_rank(stream, after + 1), 1 + entry_count(stream)
            if entries := read_entries(stream, first, min(first + count, last) if count else last):
                found.append((key, entries))
    if not found and timeout is not None:
        raise WouldBlockError(STREAM, keys, NULL_ARRAY, words, words[-len(keys) :])
    return PairMap(found) or NULL_ARRAY


COMMANDS: tuple[Command, ...] = (
    key_command("xadd", -5, "write denyoom fast wakes", xadd),
    key_command("xtrim", -4, "write", xtrim),
    key_command("xdel", -3, "write fast", xdel),
    key_command("xsetid", -3, "write denyoom fast", xsetid),
    key_command("xlen", 2, "readonly fast", xlen),
    key_command("xrange", -4, "readonly", xrange),
    key_command("xrevrange", -4, "readonly", xrevrange),
    read_command("xread", -4, "readonly", xread),
)
