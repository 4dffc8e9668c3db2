"""Commands of the consumers of a stream's groups: reading, acknowledging and claiming entries."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from engine.kv.containers import STREAM
from engine.record import Record
from engine.redis.datatypes.arguments import INT64_MAX, parse_integer, syntax_error
from engine.redis.datatypes.command import Args, Command, WouldBlockError, key_command
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.datatypes.stream_group_rows import (
    Group,
    Pending,
    ReadCounter,
    as_int64,
    find_group,
    quoted,
)
from engine.redis.datatypes.stream_rows import (
    ID_MAX,
    ZERO_ROW,
    format_entry,
    format_id,
    has_entry,
    parse_bound,
    parse_row,
    row_of,
)
from engine.redis.datatypes.streams import ReadOptions, parse_read, read_command
from engine.redis.replies import NULL_ARRAY, CommandError, PairMap, Reply

DELIVERY_BYTES = 2 << 20
"""Size at which XREADGROUP and XAUTOCLAIM stop adding entries to a reply, counting the entries and
their pending records. The consumer gets the rest with its next call. Without this cap, a large
backlog would exceed the limits of a transaction, and every call would fail."""
WOKEN_COUNT = 1000
"""Maximal number of entries returned by an XREADGROUP without COUNT that had to block first."""
_ROWS_BYTES = 150
"""Bytes that the store needs to record a stream entry as delivered but not acknowledged, not
counting the names of the consumer group and the consumer."""
_NEW_ENTRIES = row_of(ID_MAX)
"""Internal value of the special ID `>`, which asks for new entries. As in Redis, it equals the
greatest possible ID."""
_AUTOCLAIM_COUNT, _AUTOCLAIM_COUNT_MAX, _ATTEMPTS_PER_CLAIM = 100, INT64_MAX // 16, 10
_NUMBER_OPTIONS = b"IDLE", b"TIME", b"RETRYCOUNT"


def _require_group(space: Keyspace, key: bytes, name: bytes, where: str = "") -> Group:
    if (group := find_group(space.container(key, STREAM), name)) is None:
        raise CommandError(
            f"NOGROUP No such key {quoted(key)} or consumer group {quoted(name)}{where}"
        )
    return group


def _delivery_bytes(group: Group, consumer: bytes, fields: bytes | None) -> int:
    return len(fields or b"") + _ROWS_BYTES + 3 * (len(group.name) + len(consumer))


# --- reading --------------------------------------------------------------------------------------


def xreadgroup(space: Keyspace, args: Args) -> Reply:
    options = parse_read(args)
    keys, has_waited = options.keys, bool(space.awaited)
    if has_waited and not options.limit:
        options = options._replace(limit=WOKEN_COUNT)
    positions = []
    for key, text in zip(keys, args[-len(keys) :], strict=True):
        _group_to_read(space, key, options.group)  # an error comes before the first delivery
        positions.append(_parse_position(text))
    found: list[tuple[bytes, Reply]] = []
    for key, after in zip(keys, positions, strict=True):
        group, is_new = _group_to_read(space, key, options.group), after == _NEW_ENTRIES
        deliveries = (
            _deliver_new(group, options, space.now)
            if is_new
            else _deliver_again(group, options.consumer, after, space.now)
        )
        if (entries := _take(deliveries, group, options)) or not is_new:
            if is_new:
                group.save()
            group.touch_consumer(options.consumer, space.now)
            found.append((key, entries))
            if has_waited:
                break
    if not found and options.timeout is not None:
        raise WouldBlockError(STREAM, keys, NULL_ARRAY, condition=(b"group", options.group))
    return PairMap(found) or NULL_ARRAY


def _group_to_read(space: Keyspace, key: bytes, name: bytes) -> Group:
    if not space.awaited:
        return _require_group(space, key, name, " in XREADGROUP with GROUP option")
    if (stream := space.container(key, STREAM)) is None:
        raise CommandError("UNBLOCKED the stream key no longer exists")
    if (group := find_group(stream, name)) is None:
        raise CommandError("NOGROUP the consumer group this client was blocked on no longer exists")
    return group


def _parse_position(text: bytes) -> bytes:
    if text == b"$":
        raise CommandError(
            "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the "
            "history of this consumer by specifying a proper ID, or use the > ID to get new "
            "messages. The $ ID would just return an empty result set."
        )
    return _NEW_ENTRIES if text == b">" else parse_row(text)


def _take(
    deliveries: Iterator[tuple[bytes, bytes | None]], group: Group, options: ReadOptions
) -> list[Reply]:
    """Return the entries of one stream for the reply to XREADGROUP, up to COUNT and the size limit.
    Taking an entry from the iterator `deliveries` is what records it as delivered."""
    entries, room = list[Reply](), DELIVERY_BYTES // len(options.keys)
    for row, fields in islice(deliveries, options.limit or None):
        entries.append(format_entry(row, fields) if fields else [format_id(row), NULL_ARRAY])
        if (room := room - _delivery_bytes(group, options.consumer, fields)) <= 0:
            break
    return entries


def _deliver_new(group: Group, options: ReadOptions, now: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entries that a consumer group has not delivered yet, and record each one as
    delivered just before yielding it. The caller must call `group.save` afterwards."""
    counter = None
    for row, fields in group.new_entries():
        counter = counter or ReadCounter(group.stream)
        counter.advance(group, row)
        if options.needs_ack:  # after XGROUP SETID, the entry may be pending already
            group.set_pending(Pending(row, now, 1, options.consumer), group.find_pending(row))
        yield row, fields


def _deliver_again(
    group: Group, consumer: bytes, after: bytes, now: int
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield (ID, packed fields) for each entry after the ID `after` that a consumer has not
    acknowledged, and record it as delivered again. For an entry that was deleted from the stream,
    the fields are None and nothing is recorded."""
    for old in group.scan_pending(after + b"\0", consumer=consumer):
        if (fields := group.stream.get(old.row)) is not None:
            group.set_pending(Pending(old.row, now, old.deliveries + 1, consumer), old)
        yield old.row, fields


# --- pending entries ------------------------------------------------------------------------------


def xack(space: Keyspace, args: Args) -> Reply:
    if (group := find_group(space.container(args[1], STREAM), args[2])) is None:
        return 0
    return sum(map(group.remove_pending, [parse_row(text) for text in args[3:]]))


def xpending(space: Keyspace, args: Args) -> Reply:
    if len(args) == 3:
        return _summarize_pending(_require_group(space, args[1], args[2]))
    if not 6 <= len(args) <= 9:
        raise syntax_error()
    min_idle, words = 0, args[3:]
    if words[0].upper() == b"IDLE":
        min_idle, words = parse_integer(words[1]), words[2:]
        if len(words) < 3:
            raise syntax_error()
    count, consumer = max(parse_integer(words[2]), 0), words[3] if len(words) > 3 else None
    start, end = parse_bound(words[0], is_end=False), parse_bound(words[1], is_end=True)
    group, now = _require_group(space, args[1], args[2]), space.now
    pending = group.scan_pending(row_of(start), row_of(end), consumer)
    idle = (one for one in pending if _idle_time(one, now) >= min_idle)
    return [
        [format_id(one.row), one.consumer, _idle_time(one, now), as_int64(one.deliveries)]
        for one in islice(idle, count)
    ]


def _idle_time(pending: Pending, now: int) -> int:
    """Return the milliseconds since a pending entry was last delivered. The result is never
    negative, even if the delivery time came from the clock of another leader."""
    return max(now - pending.delivered, 0)


def _summarize_pending(group: Group) -> Reply:
    if not (total := group.pending_count()):
        return [0, None, None, NULL_ARRAY]
    counts = [(name, group.pending_count(name)) for name, _ in group.consumers()]
    by_consumer = [[name, b"%d" % count] for name, count in counts if count]
    return [total, *map(format_id, group.pending_bounds()), by_consumer]


# --- claiming -------------------------------------------------------------------------------------


class _Claim(Record):
    """Arguments of XCLAIM and XAUTOCLAIM. `deliveries` is RETRYCOUNT, which replaces the entry's
    delivery count; it is negative if the option was not given."""

    consumer: bytes
    delivered: int
    deliveries: int = -1
    just_id: bool = False
    force: bool = False
    last: bytes = ZERO_ROW


def _claim(group: Group, claim: _Claim, row: bytes, old: Pending | None) -> bytes | None:
    """Assign the stream entry with the ID `row` to the consumer in `claim`, as XCLAIM does. `old`
    is the entry's previous delivery record, if any. Return the entry's fields, or None with JUSTID.
    """
    if (deliveries := claim.deliveries) < 0:
        deliveries = 1 if old is None else old.deliveries
        if not claim.just_id:
            deliveries += 1
    group.set_pending(Pending(row, claim.delivered, deliveries, claim.consumer), old)
    return None if claim.just_id else group.stream.get(row)


def _format_claimed(row: bytes, fields: bytes | None) -> Reply:
    return format_id(row) if fields is None else format_entry(row, fields)


def xclaim(space: Keyspace, args: Args) -> Reply:
    group, now = _require_group(space, args[1], args[2]), space.now
    min_idle = parse_integer(args[4], "ERR Invalid min-idle-time argument for XCLAIM")
    rows, claimed = [], []
    with suppress(CommandError):  # the options begin with the first word that is no ID
        for text in args[5:]:
            rows.append(parse_row(text))
    claim = _parse_claim(args[3], args[5 + len(rows) :], now)
    if claim.last > group.last:
        group.last = claim.last
        group.save()
    for row in rows:
        old = group.find_pending(row)
        if not has_entry(group.stream, row):
            group.remove_pending(row)
        elif claim.force if old is None else _idle_time(old, now) >= min_idle:
            claimed.append(_format_claimed(row, _claim(group, claim, row, old)))
    if claimed:
        group.touch_consumer(claim.consumer, now)
    return claimed


def _parse_claim(consumer: bytes, options: Args, now: int) -> _Claim:
    claim, words = _Claim(consumer, now), iter(options)
    for word in words:
        option = word.upper()
        if option == b"FORCE":
            claim = claim._replace(force=True)
        elif option == b"JUSTID":
            claim = claim._replace(just_id=True)
        elif option == b"LASTID" and (text := next(words, None)) is not None:
            claim = claim._replace(last=parse_row(text))
        elif option in _NUMBER_OPTIONS and (text := next(words, None)) is not None:
            invalid = f"ERR Invalid {option.decode()} option argument for XCLAIM"
            number = parse_integer(text, invalid)
            if option == b"RETRYCOUNT":
                claim = claim._replace(deliveries=number)
            else:
                time = now - number if option == b"IDLE" else number
                claim = claim._replace(delivered=time if 0 <= time <= now else now)
        else:
            raise CommandError(f"ERR Unrecognized XCLAIM option {quoted(word)}")
    return claim


def xautoclaim(space: Keyspace, args: Args) -> Reply:
    min_idle = parse_integer(args[4], "ERR Invalid min-idle-time argument for XAUTOCLAIM")
    start = parse_bound(args[5], is_end=False)
    count, just_id = _parse_autoclaim(args[6:])
    group, now = _require_group(space, args[1], args[2]), space.now
    claim, room = _Claim(args[3], now, just_id=just_id), DELIVERY_BYTES
    cursor, claimed, deleted = ZERO_ROW, list[Reply](), list[Reply]()
    for attempts, old in enumerate(group.scan_pending(row_of(start))):
        is_full = len(claimed) + len(deleted) == count or room <= 0
        if is_full or attempts == count * _ATTEMPTS_PER_CLAIM:
            cursor = old.row
            break
        if not has_entry(group.stream, old.row):
            group.remove_pending(old.row)
            deleted.append(format_id(old.row))
            room -= _delivery_bytes(group, old.consumer, None)
        elif _idle_time(old, now) >= min_idle:
            fields = _claim(group, claim, old.row, old)
            claimed.append(_format_claimed(old.row, fields))
            room -= _delivery_bytes(group, claim.consumer + old.consumer, fields)
    if claimed:
        group.touch_consumer(claim.consumer, now)
    return [format_id(cursor), claimed, deleted]


def _parse_autoclaim(options: Args) -> tuple[int, bool]:
    """Parse the options of XAUTOCLAIM. Return COUNT, and whether JUSTID is given. Raises
    CommandError."""
    count, just_id, words, invalid = _AUTOCLAIM_COUNT, False, iter(options), "ERR COUNT must be > 0"
    for word in words:
        if word.upper() == b"COUNT" and (text := next(words, None)) is not None:
            if (count := parse_integer(text, invalid, 1)) > _AUTOCLAIM_COUNT_MAX:
                raise CommandError(invalid)
        elif word.upper() == b"JUSTID":
            just_id = True
        else:
            raise syntax_error()
    return count, just_id


COMMANDS: tuple[Command, ...] = (
    read_command("xreadgroup", -7, "write", xreadgroup),
    key_command("xack", -4, "write fast", xack),
    key_command("xpending", -3, "readonly", xpending),
    key_command("xclaim", -6, "write fast", xclaim),
    key_command("xautoclaim", -6, "write fast", xautoclaim),
)
