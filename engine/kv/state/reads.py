"""Read operations: one function for each read command. All reads in one request frame or
transaction share a `ResponseBudget`, which limits the size of the response."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import nsmallest
from itertools import islice

from engine.kernels.key_table import OrderedHashTable
from engine.kv import commands
from engine.kv.commands import Answer
from engine.kv.containers import (
    BY_SCORE,
    CONSUMER_ROWS,
    ID_BYTES,
    OWNED_ROWS,
    PACKED,
    SORTED_SET,
    STREAM,
    STRING,
    end_of_rows,
    unpack_rows,
)
from engine.kv.format_level import EFFECTS_LEVEL
from engine.kv.state.event_history import Compacted
from engine.kv.state.key_table import HEAD_BYTES_MAX, unpack_head, unpack_value, visible_fields
from engine.kv.state.leases import REVOKED, LeaseEntry
from engine.kv.state.live_range import LiveRange
from engine.kv.state.past_reads import HistoryRange, ScanRange, hold
from engine.kv.state.scans import TableChanges
from engine.kv.state.store_state import EXPIRY, Arguments, StoreState


class ResponseBudget:
    """Space that is left for keys and values in the response to one batch of reads. The first key
    always fits."""

    def __init__(self) -> None:
        self.bytes_left = commands.READ_BYTES_MAX
        self.rows_left = commands.ROWS_MAX
        self.unused = True

    def reserve(self, size: int) -> bool:
        """Reserve `size` bytes of the response for one key with its value, and return whether it
        fits."""
        fits = self.unused or (size <= self.bytes_left and self.rows_left > 0)
        if fits:
            self.unused = False
            self.bytes_left -= size
            self.rows_left -= 1
        return fits


def get(state: StoreState, budget: ResponseBudget, arguments: Arguments) -> Answer:
    key = arguments[0]
    record = state.key_table.records.get(key)
    if record is None or state.is_key_expired(key):
        return commands.NOT_FOUND, state.revision
    if kind := unpack_head(record).kind:
        return commands.WRONG_KIND, state.revision, kind
    if not budget.reserve(len(key) + len(record)):
        return commands.TOO_LARGE, "answer"
    return commands.OK, state.revision, *visible_fields(record)


def _range_row(state: StoreState, key: bytes, old: bytes | None, flags: int) -> Answer:
    """Return (key, value, create revision, mod revision, version, lease) for the answer to a RANGE.
    The fields come from the encoded record `old` if it is given, and otherwise from the key's
    current record."""
    records = state.key_table.records
    if flags & commands.KEYS_ONLY:
        head = (old or records.read_prefix(key, HEAD_BYTES_MAX) or b"")[:HEAD_BYTES_MAX]
        return key, b"", *visible_fields(head)[1:]
    return key, *visible_fields(old or records[key])


def key_range(state: StoreState, budget: ResponseBudget, arguments: Arguments) -> Answer:
    start, end, limit, flags = arguments
    live = LiveRange(state, start, end)
    total = live.count
    if flags & commands.COUNT_ONLY:
        return commands.OK, state.revision, False, total, ()
    count = min(limit or total, total, commands.ROWS_MAX)
    rows: list[Answer] = []
    for key in live.keys(count, reverse=bool(flags & commands.REVERSE)):
        row = _range_row(state, key, None, flags)
        if not budget.reserve(len(key) + len(row[1])):
            break
        rows.append(row)
    return commands.OK, state.revision, len(rows) < total, total, rows


def range_at_any_revision(
    state: StoreState, budget: ResponseBudget, arguments: Arguments
) -> Answer:
    """Carry out a RANGE outside a transaction, where it may read at an earlier revision or hold
    a scan. A read from the event history agrees with the watch events: it still shows an expired
    key at all revisions before its deletion."""
    start, end, limit, flags = arguments
    if flags & commands.HOLD:
        return hold(state, arguments)
    revision = commands.revision_to_read((commands.RANGE, *arguments))
    if revision is None:
        has_level = flags & commands.WITH_LEVEL and state.level >= EFFECTS_LEVEL
        return key_range(state, budget, arguments) + ((state.level,) if has_level else ())
    if revision > state.revision:
        return commands.FUTURE, state.revision
    scan = None
    if flags & commands.IN_SCAN and end is not None:
        scan = state.scans.find(revision, start, end, has_members=False)
    past: ScanRange | HistoryRange
    if scan is not None:
        past = ScanRange(state.key_table, scan.keys, start, end)
    else:
        try:
            past = HistoryRange(state, revision, start, end)
        except Compacted as error:
            return commands.COMPACTED, state.revision, error.revision
    if flags & commands.COUNT_ONLY:
        return commands.OK, state.revision, False, past.count, (), revision
    keys, old = past.keys(reverse=bool(flags & commands.REVERSE)), past.old
    rows: list[Answer] = []
    for key in islice(keys, min(limit or past.count, commands.ROWS_MAX)):
        row = _range_row(state, key, old.get(key), flags)
        if not budget.reserve(len(key) + len(row[1])):
            break
        rows.append(row)
    return commands.OK, state.revision, len(rows) < past.count, past.count, rows, revision


def members(state: StoreState, budget: ResponseBudget, arguments: Arguments) -> Answer:
    """Carry out MEMBERS: return one page of the rows of a hash, list, set, sorted set or stream."""
    key, row, limit = arguments
    record = state.key_table.records.get(key)
    if record is None or state.is_key_expired(key):
        return commands.NOT_FOUND, state.revision
    head = unpack_head(record)
    if head.kind == STRING:
        return commands.WRONG_KIND, state.revision, STRING
    remaining = at = 0
    if head.lease:
        remaining = max(1, _lease_row(state, state.leases.by_id[head.lease])[2])
        at = state.row_table.own_lease(head.lease) or 0
    return _members_page(state, budget, record, (remaining, at), row, limit, None)


def members_at(state: StoreState, budget: ResponseBudget, arguments: Arguments) -> Answer:
    """Carry out MEMBERS_AT: return the expiry of a key and a page of its rows, as they were in an
    open scan."""
    key, row, limit, revision = arguments
    scan = state.scans.find(revision, key, commands.next_key(key), has_members=True)
    if scan is None:
        return commands.COMPACTED, state.revision, state.revision
    record, expiry = scan.keys.old.records.get(key), scan.expiries.records.get(key)
    if record is None and key not in scan.keys.hidden.records:
        record = state.key_table.records.get(key)
        expiry = record and state.expiry_of(record)
    if record is None:
        return commands.NOT_FOUND, state.revision
    remaining = at = 0
    if expiry:
        ttl, deadline, at = EXPIRY.unpack(expiry)
        # A later renewal or revocation has replaced the deadline. The ttl never ends a key early.
        left = ttl if deadline == REVOKED else LeaseEntry(0, ttl, deadline).remaining(scan.time)
        remaining = max(1, min(left, ttl))
    return _members_page(state, budget, record, (remaining, at), row, limit, scan.rows)


def _members_page(
    state: StoreState,
    budget: ResponseBudget,
    record: bytes,
    expiry: tuple[int, int],
    row: bytes,
    limit: int,
    changes: TableChanges | None,
) -> Answer:
    """Return the answer to MEMBERS for a key with this record. The rows are the current ones, or
    those before `changes`. A string has none."""
    kind, table = unpack_head(record).kind, state.row_table.records
    fields = *visible_fields(record)[1:], *expiry
    if kind == STRING:
        return commands.OK, state.revision, b"", *fields, False, (), ()
    container = prefix = unpack_value(record)
    if container.startswith(PACKED):
        table, prefix, packed = OrderedHashTable(), bytes(ID_BYTES), unpack_rows(container)
        table.extend([prefix + name for name in packed], list(packed.values()))
        changes = None
    end = prefix + BY_SCORE if kind == SORTED_SET else end_of_rows(prefix)
    if kind == STREAM:
        end = prefix + (OWNED_ROWS if limit & commands.WITH_GROUPS else CONSUMER_ROWS)
    count = min(limit & ~commands.WITH_GROUPS or commands.ROWS_MAX, max(1, budget.rows_left))
    found: Iterable[tuple[bytes, bytes]] = ()
    if changes is not None:
        past = ScanRange(state.row_table, changes, prefix + row, end)
        total, names, old = past.count, islice(past.keys(), count), past.old
        found = ((name, old[name] if name in old else table[name]) for name in names)
    elif total := table.count(prefix + row, end):
        page = table.scan(prefix + row, min(count, total), max(1, budget.bytes_left))
        found = zip(page[0], page[1], strict=True)
    rows: list[bytes] = []
    values: list[bytes] = []
    for name, value in found:
        if not budget.reserve(len(name) + len(value)):
            break
        rows.append(name[ID_BYTES:])
        values.append(value)
    if total and not rows:
        return commands.TOO_LARGE, "answer"
    return commands.OK, state.revision, container, *fields, len(rows) < total, rows, values


def lease_get(state: StoreState, _: ResponseBudget, arguments: Arguments) -> Answer:
    lease = state.active_lease(arguments[0] & ~commands.WITH_TIME)
    if lease is None:
        return commands.NOT_FOUND, state.revision
    at = (state.row_table.own_lease(lease.id) or 0,) if arguments[0] & commands.WITH_TIME else ()
    return commands.OK, state.revision, *_lease_row(state, lease)[1:], *at


def leases(state: StoreState, budget: ResponseBudget, arguments: Arguments) -> Answer:
    """List the leases in the order in which they were granted, or by id if the request pages by
    id."""
    if arguments[0] >= commands.AFTER_ID:
        return _leases_after(state, budget, arguments[0] - commands.AFTER_ID)
    by_id = state.leases.by_id
    if not arguments[0] and state.old_lock_keys is not None:
        return commands.OK, state.revision, bool(by_id), (), state.old_lock_keys
    count = min(arguments[0], budget.rows_left)
    rows = [_lease_row(state, lease) for lease in islice(by_id.values(), count)]
    budget.rows_left -= len(rows)
    return commands.OK, state.revision, len(rows) < len(by_id), rows


def _leases_after(state: StoreState, budget: ResponseBudget, after: int) -> Answer:
    by_id = state.leases.by_id
    ids = [number for number in by_id if number > after]
    rows = [_lease_row(state, by_id[number]) for number in nsmallest(budget.rows_left, ids)]
    budget.rows_left -= len(rows)
    return commands.OK, state.revision, len(rows) < len(ids), rows, after


def _lease_row(state: StoreState, lease: LeaseEntry) -> Answer:
    idle_time = 0 if state.read_clock is None else state.read_clock.idle_time
    remaining = 0
    if not state.ends_by(lease.id, state.time, state.row_table.passed_at):
        remaining = max(1, lease.remaining(state.time + idle_time))  # only an entry ends a lease
    return lease.id, lease.ttl, remaining, state.leases.key_count(lease.id)


def limits(state: StoreState, _: ResponseBudget, __: Arguments) -> Answer:
    return commands.OK, state.revision, tuple(state.limits)


def info(state: StoreState, _: ResponseBudget, __: Arguments) -> Answer:
    return commands.OK, *state.info()


READ_HANDLERS: dict[int, Callable[[StoreState, ResponseBudget, Arguments], Answer]] = {
    commands.GET: get,
    commands.RANGE: range_at_any_revision,
    commands.LEASE_GET: lease_get,
    commands.LEASES: leases,
    commands.LIMITS: limits,
    commands.INFO: info,
    commands.MEMBERS: members,
    commands.MEMBERS_AT: members_at,
}
