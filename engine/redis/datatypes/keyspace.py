"""Keys as Redis commands see them: the state of a shard, plus the uncommitted changes of a *batch*,
the commands that the leader runs together for one log entry.

A hash, list, set, sorted set or stream is a *container* of ordered *rows*, which are (sort key,
value) pairs that hold its members. The *effects* of a batch are its changes, as they are written to
the log.

Changed keys are kept in a dictionary. Changed rows are written directly into the state's own table,
because that table finds ranks and ranges in C. `suspend` takes them out again, and the caller must
call it before anything else uses the state.

Removing a range of rows takes only a few bytes in the effects. The rows themselves are removed from
the table only if the batch uses their container again.

A container that the batch creates, or unpacks from a key's value, is a *draft*: its rows are in a
table that belongs to the keyspace. A draft that is small at the end of the batch is packed into its
key's value.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

from engine.bounded_input import over_limit
from engine.kernels.key_table import OrderedHashTable
from engine.kernels.request_frames import slot_of
from engine.kv import commands
from engine.kv.commands import KEEP_LEASE, KEEP_VALUE
from engine.kv.containers import (
    ID_BYTES,
    PACKED,
    SORTED_SET,
    STRING,
    end_of_rows,
    pack_rows,
    unpack_rows,
)
from engine.kv.state.effects import guards_hold
from engine.kv.state.key_table import HEAD_BYTES_MAX, unpack_head, unpack_value
from engine.kv.state.leases import TTL_MS_MAX
from engine.kv.state.live_range import LiveRange
from engine.kv.state.row_table import RowRange
from engine.kv.state.store_state import StoreState
from engine.kv.state.usage import LEASE_OVERHEAD
from engine.record import Record
from engine.redis.databases import key_prefix, key_ranges
from engine.redis.datatypes.patterns import key_bounds, matching_keys
from engine.redis.replies import (
    CROSS_SLOT,
    TASK_BYTES_MAX,
    TASK_REPLY_TOO_LONG,
    WRONG_TYPE,
    CommandError,
    store_error,
)
from engine.sansio import Int64

BYTES_MAX = 8 << 20
ROWS_READ_MAX = 2_000_000
READ_BYTES_MAX = 64 << 20
"""Limits for one transaction, which bound its time and memory: bytes written, rows read and bytes
read. The limit on rows is higher than the number that fits into any reply."""
PASSED_PER_READ = 16
"""Number of members or keys that a search may examine and skip before they count as one item toward
the limit on what a Redis transaction may read."""
REPLY_ITEM_BYTES = 6
"""Minimal number of bytes that RESP adds to each string in a reply."""
RANGE_ROWS_MIN = 32
"""Minimal number of consecutive members of a list or other collection whose removal is logged as
one range, instead of one by one."""
_PAGE_KEYS = 4096
_ANY_LENGTH = 1 << 62
WRITE_OVERHEAD, ROW_OVERHEAD = 48, 10
"""Bytes that each written key and each changed row add to a log entry, in addition to their
content."""
ANY_SLOT, NO_SLOT = -1, -2
"""Special values of `Keyspace.slot`. `ANY_SLOT` allows all keys, as in an unsharded store.
`NO_SLOT` means that the transaction has declared no key, so its hash slot is not known yet."""
_ABSENT = -1


class AbortError(Exception):
    """Aborts a transaction: all its changes are undone, and this error is its only reply."""


class OtherShardError(Exception):
    """Raised when a script or transaction that has declared no keys, such as `EVAL script 0`,
    accesses `key`. It must be run again in the shard of that key.

    It is also raised by an attempt to undo a pop whose key belongs to another shard.
    """

    def __init__(self, key: bytes) -> None:
        self.key = key


class Expiry(Record):
    """Expiry of a key: `at` is a Unix time in milliseconds. `is_absolute` is True if the client
    gave a point in time, as with EXPIREAT. Such an expiry is not postponed by time during which the
    store is down."""

    at: int
    is_absolute: bool


KEEP_EXPIRY = Expiry(-1, False)


class _Entry(Record):
    """State of one key as a batch of Redis commands sees it. For a string, `value` is the new
    value, or None if the stored value is unchanged. For a hash, list or other collection, `value`
    is the ID under which its members are stored, or all its members packed together if it is small.
    `expiry` is `KEEP_EXPIRY` if the stored expiry is unchanged."""

    kind: int
    value: bytes | None
    expiry: Expiry | None


_DELETED = _Entry(_ABSENT, None, None)


class _Removal:
    """Removal of consecutive members (`rows`) from a Redis list or other collection. It keeps the
    removed members, so that it can be undone."""

    def __init__(self, rows: RowRange) -> None:
        self.rows, self.has_run, self._removed = rows, False, OrderedHashTable()

    def run(self, table: OrderedHashTable) -> int:
        """Remove this object's range of rows from `table`, keep them for `undo`, and return their
        number."""
        self.has_run = True
        for keys in self.rows.pages(table):
            _move_rows(keys, table, self._removed)
        return len(self._removed)

    def undo(self, table: OrderedHashTable) -> None:
        while self._removed:
            _move_rows(self._removed.scan(b"", _PAGE_KEYS, BYTES_MAX)[0], self._removed, table)


class Container:
    """A Redis hash, list, set, sorted set or stream, stored as an ordered map. The map's keys are
    byte strings called *rows*, such as the fields of a hash (see `engine.kv.containers`). `len`
    returns the number of rows. The rank of a row is its position in the order."""

    __slots__ = ("_id", "_name", "_space", "_table", "kind")

    def __init__(self, space: Keyspace, name: bytes, kind: int, container: bytes) -> None:
        self._space, self._name, self.kind, self._id = space, name, kind, container
        self._table = space.table_of(container)

    def _current(self) -> OrderedHashTable:
        """Return the table that holds this container's rows, after carrying out any postponed
        removal of a range of them."""
        if self._space.postponed:
            self._space.complete_removal(self._id)
        return self._table

    def __len__(self) -> int:
        return self._current().count(self._id, end_of_rows(self._id))

    def get(self, row: bytes) -> bytes | None:
        """Return the value under `row`, such as a field of a hash, or None if there is none."""
        value = self._current().get(self._id + row)
        if value is not None:
            self._space.count_read(1, len(value))
        return value

    def set(self, row: bytes, value: bytes) -> bool:
        """Store `value` under `row`, such as a field of a hash. Return whether the row is new."""
        return self._space.change_row(self._name, self._current(), self._id + row, value) is None

    def remove(self, row: bytes) -> bytes | None:
        """Remove `row`, such as a field of a hash, and return its value, or None if it does not
        exist. If that leaves the container empty, its Redis key is deleted when the command ends.
        """
        key, table = self._id + row, self._current()
        return self._space.change_row(self._name, table, key, None) if key in table else None

    def remove_ranks(self, first: int, last: int) -> None:
        """Remove the rows at positions `first` up to, but excluding, `last`. Do not use this for a
        sorted set, which has two rows per member."""
        if not self.remove_as_range(first, last):
            for row in self.rows(first, last):
                self.remove(row)

    def remove_as_range(self, first: int, last: int, value: bytes | None = None) -> bool:
        """Try to remove the rows at positions `first` up to, but excluding, `last` as one range.
        With `value`, remove only the rows that have this value. Rows that are removed this way do
        not count toward the transaction's limits.

        Return False if the caller has to remove them one by one instead, because they are few, or
        because the container is a draft.
        """
        space, table = self._space, self._current()
        if last - first < RANGE_ROWS_MIN or table is not space.state.row_table.records:
            return False
        count = (last - first) * (2 if self.kind == SORTED_SET else 1)
        (start,), (end,) = (
            table.keys_from(self._id, first, 1),
            table.keys_from(self._id, last - 1, 1),
        )
        rows = RowRange(self._id, self.kind, start[ID_BYTES:], end[ID_BYTES:] + b"\0", value)
        can_wait = count < len(self) and self._name not in space.written
        space.remove_range(self._name, rows)
        if not can_wait:
            space.complete_removal(self._id)
        return True

    def rank(self, row: bytes) -> int:
        """Return the number of this container's rows that sort before `row`."""
        return self._current().count(self._id, self._id + row)

    def rows(
        self, first: int, last: int, is_reply: bool = False, start: int = 0, length: int = -1
    ) -> list[bytes]:
        """Return the rows at positions `first` up to, but excluding, `last`, which must exist.
        `start` and `length` select a slice of each row.

        Set `is_reply` if the rows go into the reply, so that a reply that would be too long is
        refused before it is built.
        """
        self._space.count_read(max(0, last - first), 0)
        return self.column(first, last, is_reply, ID_BYTES + start, length)

    def values(self, first: int, last: int, is_reply: bool = False) -> list[bytes]:
        """Return the values of the rows at positions `first` up to, but excluding, `last`. Set
        `is_reply` if they go into the reply, so that its size limit is checked early."""
        self._space.count_read(max(0, last - first), 0)
        return self.column(first, last, is_reply, -1, -1)

    def items(
        self, first: int, last: int, is_reply: bool = False
    ) -> tuple[list[bytes], list[bytes]]:
        """Return two lists: the rows at positions `first` up to, but excluding, `last`, and their
        values."""
        return self.rows(first, last, is_reply), self.column(first, last, is_reply, -1, -1)

    def column(
        self, first: int, last: int, is_reply: bool, offset: int, length: int
    ) -> list[bytes]:
        """Return a slice of each row at positions `first` up to, but excluding, `last`, or of its
        value if `offset` is -1 (see `OrderedHashTable.column`). Only the bytes count toward the
        read limit here; the caller must count the rows."""
        if last <= first:
            return []
        space, count = self._space, last - first
        room = space.reply_room - REPLY_ITEM_BYTES * count if is_reply else READ_BYTES_MAX
        length = _ANY_LENGTH if length < 0 else length
        parts, size = self._current().column(self._id, first, count, offset, length, max(0, room))
        if size > room and is_reply and space.reply_room == TASK_BYTES_MAX:
            raise AbortError(TASK_REPLY_TOO_LONG)
        space.count_read(0, size if size <= room else READ_BYTES_MAX + 1)
        found: list[bytes] = parts
        return found

    def find(self, first: int, last: int, value: bytes) -> list[int]:
        """Return the positions of the rows that have this value, searching from position `first` up
        to, but excluding, `last`."""
        self._space.count_read((last - first) // PASSED_PER_READ, 0)
        return self._current().find(self._id, first, last - first, value)

    def has_values_within(self, first: int, last: int, size: int) -> bool:
        """Return whether the values of the rows at positions `first` up to, but excluding, `last`
        total at most `size` bytes."""
        return (
            self._current().column(self._id, first, last - first, -1, _ANY_LENGTH, size)[1] <= size
        )

    def edge(self, *, last: bool) -> bytes | None:
        """Return the container's last row if `last` is true, and otherwise its first. Return None
        if it is empty."""
        table, container = self._current(), self._id
        key = table.key_before(end_of_rows(container)) if last else _first_key(table, container)
        return key[ID_BYTES:] if key and key.startswith(container) else None


class Keyspace:
    """View of one shard's keys for a batch of Redis commands, which includes the batch's own
    uncommitted changes.

    `now` is the Unix time in milliseconds, and `time` is the clock that the shard's replicas share
    through the log. New hashes, lists and other containers get IDs from `next_id` on.

    Methods that expect a certain type of key raise `WRONG_TYPE` for another. All methods raise
    AbortError when the transaction exceeds a limit.
    """

    def __init__(self, state: StoreState, now: int, time: int, next_id: int) -> None:
        self.state, self.now, self._time, self.next_id = state, now, time, next_id
        self.guards: dict[bytes, int] = {}
        """Stored revision of each key that the batch has used, by its name including the database
        prefix. The batch's writes are applied only if these revisions are still the same."""
        self.has_due_key = False
        """True if the batch has used a key whose expiry time has passed, but that no log entry has
        expired yet.

        The next entry expires the key. A write that used it then fails its revision check and runs
        again; a read has to wait for that entry.
        """
        self._checks_expiry: bool = self._may_meet_expiry()
        self.postponed: dict[bytes, _Removal] = {}
        """Removals of consecutive members, as by LTRIM, that are recorded for the log but have not
        been carried out in memory yet, by the ID of their list or other container. A removal is
        postponed only if it is the batch's first change to the container, and does not empty it."""
        self.removed_rows: Int64 = 0
        """Number of members that this batch has removed from the shard's table as whole ranges, as
        LTRIM does. It measures the cost of `suspend` and `resume`, which put each of them back and
        remove it again."""
        self._has_removals = False
        self.reply_room: Int64 = READ_BYTES_MAX
        """Maximal size of the running command's reply. It is `TASK_BYTES_MAX` if the reply goes to
        a client, and larger if it goes to a Lua script."""
        self.counts: list[tuple[Any, ...]] = []
        self.messages: list[tuple[bytes, bytes]] = []
        self.written: dict[bytes, _Entry] = {}
        self.awaited: Sequence[bytes] = ()
        """Keys on which the running command was blocked. If one of them now holds another type, it
        counts as missing instead of causing WRONGTYPE."""
        self.size: Int64 = 0
        """Estimated size in bytes of the batch's changes in the log. Data that was written twice
        may count twice."""
        self._table: OrderedHashTable = state.row_table.records
        self._stored: dict[bytes, _Entry] = {}
        self._key_undo: list[tuple[bytes, _Entry | None]] = []
        self._row_undo: list[tuple[OrderedHashTable, bytes, Any]] = []
        """Undo log of the batch's row changes: (table, row key, old value). For the removal of a
        range, a `_Removal` takes the place of the old value."""
        self._redo: list[tuple[bytes, Any]] | None = None
        """Changes to members of hashes, lists and other containers that `suspend` has undone one by
        one, the latest first. `resume` applies them again."""
        self._draft_table = OrderedHashTable()
        self._drafts: dict[bytes, int] = {}
        """Hashes, lists and other containers that this batch has created, or has expanded from the
        compact form in which small ones are stored. It maps the ID of each to the size of that
        compact form before the batch, 0 if it is new."""
        self._suspended: dict[bytes, bytes | None] | None = None
        self._shrunk: set[bytes] = set()
        self._row_bytes, self._checked_revision = self._table.total_bytes, state.revision
        self._touched: bytes | None = None
        """Key of the container whose rows the running command has changed last. It is already
        marked as written, so further row changes need not mark it again."""
        self._size_before: Int64 = 0
        self._rows_read: Int64 = 0
        self._bytes_read: Int64 = 0
        self._row_growth = 0
        self.begin(0, ANY_SLOT)

    # --- for commands -----------------------------------------------------------------------------

    def kind(self, key: bytes) -> int | None:
        """Return the Redis type of a key, as a constant of `engine.kv.containers`; None if the key
        does not exist."""
        kind = self._entry(self.prefix + key).kind
        return None if kind == _ABSENT else kind

    def value(self, key: bytes) -> bytes | None:
        """Return the value of a string, or None if the key does not exist."""
        name = self.prefix + key
        kind, value, _ = self._entry(name)
        if kind > STRING:
            raise WRONG_TYPE.with_traceback(None)
        if kind == STRING and value is None:
            value = unpack_value(self.state.key_table.records[name])
        self.count_read(0, len(value or b""))
        return value

    def put(self, key: bytes, value: bytes, expiry: Expiry | None = KEEP_EXPIRY) -> None:
        """Set a key to a string value, whatever type it had before. If `expiry` has already passed,
        the key is deleted instead."""
        name = self.prefix + key
        old = self._entry(name)
        self.check_value(len(value))
        self._write(name, _Entry(STRING, value, old.expiry if expiry is KEEP_EXPIRY else expiry))

    def delete(self, key: bytes) -> bool:
        """Delete a key of any kind, and return whether it existed."""
        name = self.prefix + key
        existed = self._entry(name).kind != _ABSENT
        if existed:
            self._write(name, _DELETED)
        return existed

    def expiry(self, key: bytes) -> Expiry | None:
        """Return the expiry of a key, or None if it has none or does not exist."""
        name = self.prefix + key
        expiry = self._entry(name).expiry
        if expiry is not KEEP_EXPIRY:
            return expiry
        lease = self.state.leases.by_id[self.state.key_table.head(name).lease]
        if at := self.state.row_table.own_lease(lease.id):
            return Expiry(at, True)
        return Expiry(self.now + max(1, lease.remaining(self._time)), False)

    def set_expiry(self, key: bytes, expiry: Expiry | None) -> None:
        """Set or remove the expiry of a key that exists. An expiry in the past deletes the key."""
        name = self.prefix + key
        kind, value, _ = self._entry(name)
        self._write(name, _Entry(kind, value, expiry))

    def container(self, key: bytes, kind: int) -> Container | None:
        """Return the hash, list or other container of type `kind` at a key; None if the key does
        not exist. Raises `WRONG_TYPE` if the key has another type."""
        name = self.prefix + key
        found, value, expiry = self._entry(name)
        if found == kind and value is not None:
            if value.startswith(PACKED):
                value = self._unpack(value)
                entries = self.written if name in self.written else self._stored
                entries[name] = _Entry(kind, value, expiry)
            return Container(self, name, kind, value)
        if found != _ABSENT and name not in self.awaited:
            raise WRONG_TYPE.with_traceback(None)
        return None

    def create(self, key: bytes, kind: int) -> Container:
        """Return the container of type `kind` at a key, creating an empty one if the key does not
        exist.

        The caller should add a row to a new container. One that stays empty is deleted when the
        command ends, but still counts as a change for WATCH.
        """
        found = self.container(key, kind)
        if found is not None:
            return found
        name, container = self.prefix + key, self._new_draft(0)
        self._write(name, _Entry(kind, container, None))
        self._shrunk.add(name)
        return Container(self, name, kind, container)

    def rename(self, source: bytes, target: bytes) -> None:
        """Move a key that exists, with its expiry, to another name."""
        kind, value, _ = self._entry(self.prefix + source)
        value, expiry = value if kind else self.value(source), self.expiry(source)
        # The key exists until a log entry expires it, so the rename must not drop it.
        if expiry is not None and expiry.at <= self.now:
            expiry = expiry._replace(at=self.now + 1)
        self.delete(source)
        self._entry(self.prefix + target)
        self._write(self.prefix + target, _Entry(kind, value, expiry))

    def select(self, database: int) -> None:
        """Use the keys of another database."""
        self.database, self.prefix = database, key_prefix(database)

    def keys(self, pattern: bytes) -> list[bytes]:
        """Return the keys of the selected database that match a glob pattern, in order. Raises
        CommandError in a sharded store."""
        if self.slot != ANY_SLOT:
            raise CommandError("ERR a script cannot list the keys of a sharded store")
        found: list[bytes] = []
        start, end = key_bounds(pattern)
        for low, high in key_ranges(self.database, start, end):
            found += self._stored_keys(pattern, low, high)
            written = [name for name in self.written if low <= name < (high or name + b"\0")]
            if written:
                changed = {name[len(self.prefix) :]: name for name in written}
                found = [key for key in found if key not in changed]
                added = [key for key, name in changed.items() if self.written[name].kind != _ABSENT]
                found = sorted(found + matching_keys(pattern, added))
        return found

    def _stored_keys(self, pattern: bytes, low: bytes, high: bytes) -> list[bytes]:
        """Return the stored keys from `low` up to `high` that match a glob pattern. Also record a
        check on that range, so that the batch fails if the range changes before the batch is
        applied."""
        state, found = self.state, []
        live = LiveRange(state, low, high)
        if self._checks_expiry and state.has_due_lease(self._time, self.now):
            self.has_due_key = True
        self.count_read(live.count // PASSED_PER_READ, 0)
        self._count_written(len(low) + len(high) + WRITE_OVERHEAD)
        self.counts.append((low, high, live.count, state.revision))
        rest = live.keys(live.count)
        while names := list(islice(rest, _PAGE_KEYS)):
            keys = [name[len(self.prefix) :] for name in names] if self.prefix else names
            keys = matching_keys(pattern, keys)
            self.count_read(len(keys), sum(map(len, keys)))
            found += keys
        return found

    def publish(self, channel: bytes, message: bytes) -> None:
        """Queue a pub/sub message, which is published when the batch's writes are applied."""
        self._count_written(len(channel) + len(message) + ROW_OVERHEAD)
        self.messages.append((channel, message))

    def check_value(self, size: int) -> None:
        """Raise AbortError if a value or a member of this size cannot be stored."""
        if size > (limit := self.state.limits.value_bytes):
            raise AbortError(store_error((commands.TOO_LARGE, "value", size, limit)))

    # --- keys and rows ----------------------------------------------------------------------------

    def _entry(self, name: bytes) -> _Entry:
        if self.slot != ANY_SLOT and slot_of(name) != self.slot:
            raise OtherShardError(name) if self.slot == NO_SLOT else AbortError(CROSS_SLOT)
        entry = self.written.get(name) or self._stored.get(name)
        if entry is not None:
            return entry
        self._count_written(len(name) + ROW_OVERHEAD)
        records = self.state.key_table.records
        record = records.read_prefix(name, HEAD_BYTES_MAX)
        if record is None or (self._checks_expiry and self._is_expired(record)):
            self.guards[name], entry = 0, _DELETED
        else:
            _, self.guards[name], _, lease, kind = unpack_head(record)
            value = unpack_value(records[name]) if kind else None
            entry = _Entry(kind, value, KEEP_EXPIRY if lease else None)
        self._stored[name] = entry
        return entry

    def _may_meet_expiry(self) -> bool:
        state = self.state
        if not state.leases.rows:
            return False
        return state.may_have_expired_keys() or state.has_due_lease(self._time, self.now)

    def _is_expired(self, record: bytes) -> bool:
        lease = unpack_head(record).lease
        if lease and self.state.is_expired(lease):
            return True
        if lease and self.state.ends_by(lease, self._time, self.now):
            self.has_due_key = True
        return False

    def _write(self, name: bytes, entry: _Entry) -> None:
        if len(name) > (limit := self.state.limits.key_bytes):
            raise AbortError(store_error((commands.TOO_LARGE, "key", len(name), limit)))
        if (
            entry.expiry is not None
            and entry.expiry is not KEEP_EXPIRY
            and entry.expiry.at <= self.now
        ):
            entry = _DELETED
        old, value = self.written.get(name), entry.value or b""
        self._key_undo.append((name, old))
        self.written[name] = entry
        freed = -len(name) - WRITE_OVERHEAD if old is None else len(old.value or b"")
        if entry.kind > STRING and (old is None or old.value != value):
            freed -= self._drafts.get(value, 0)  # its unchanged rows are written too
        self._count_written(len(value) - freed)

    def table_of(self, container: bytes) -> OrderedHashTable:
        """Return the table that holds the members of the hash, list or other container with this
        ID. That is the batch's private table if the batch has created the container or expanded it
        from its compact form, and otherwise the shard's table."""
        return self._draft_table if container in self._drafts else self._table

    def _new_draft(self, size: int) -> bytes:
        """Allocate and return an ID for a hash, list or other container that this batch creates, or
        expands from the compact form in which small ones are stored. `size` is the size of that
        compact form, 0 for a new container."""
        while True:
            container = self.next_id.to_bytes(ID_BYTES)
            self.next_id += 1
            if not _has_rows(self._table, container):
                self._drafts[container] = size
                return container

    def _unpack(self, packed: bytes) -> bytes:
        """Unpack a small container that is stored inside its key's value into the batch's own
        table, and return the ID that it gets there."""
        container, table = self._new_draft(len(packed)), self._draft_table
        for row, value in unpack_rows(packed).items():
            table[container + row] = value
        return container

    def _stored_form(self, draft: bytes) -> tuple[bytes, Sequence[bytes], Sequence[bytes]]:
        """Return how to store a hash, list or other container that this batch holds in its private
        table under the ID `draft`: (value of its key, rows, values of the rows).

        A small container is packed into the key's value, and has no separate rows. For a large one,
        the key's value is its ID.
        """
        table = self._draft_table
        keys, values, _ = table.scan(draft, table.count(draft, end_of_rows(draft)), 1 << 62)
        rows = [key[ID_BYTES:] for key in keys]
        packed = pack_rows(dict(zip(rows, values, strict=True)))
        return (draft, rows, values) if packed is None else (packed, (), ())

    def change_row(
        self, name: bytes, table: OrderedHashTable, key: bytes, value: bytes | None
    ) -> bytes | None:
        """Set the row `key` in `table` to `value`, or remove it if `value` is None, and return its
        old value. The row is a member of the hash, list or other container at the Redis key `name`.
        The change is recorded, so that it can be undone."""
        if value is None:
            self._shrunk.add(name)
        else:
            self.check_value(max(len(value), len(key) - 3 * ID_BYTES))
        self._count_written(len(key) + len(value or b"") + ROW_OVERHEAD)
        if name != self._touched:
            self._touched = name
            self._write(name, self._entry(name))
        old = table.get(key)
        self._row_undo.append((table, key, old))
        _set_row(table, key, value)
        return old

    def remove_range(self, name: bytes, rows: RowRange) -> None:
        """Record the removal of a range of rows from the stored container at key `name`. The rows
        stay in the table until `complete_removal` is called."""
        self._count_written(len(rows.start) + len(rows.end) + len(rows.value or b"") + ROW_OVERHEAD)
        self._write(name, self._entry(name))
        self._shrunk.add(name)
        removal = self.postponed[rows.container] = _Removal(rows)
        self._row_undo.append((self._table, rows.container, removal))
        self._has_removals = True

    def complete_removal(self, container: bytes) -> None:
        """Remove from memory the members of the container with this ID whose removal `remove_range`
        has so far only recorded, if there are any."""
        if container in self.postponed:
            self.removed_rows += self.postponed.pop(container).run(self._table)

    def count_read(self, rows: Int64, size: Int64) -> None:
        """Add rows and bytes to what the transaction has read, and raise AbortError if that exceeds
        its limits."""
        self._rows_read += rows
        self._bytes_read += size
        if self._rows_read > ROWS_READ_MAX or self._bytes_read > READ_BYTES_MAX:
            _check_read(self._rows_read, ROWS_READ_MAX, "members")
            _check_read(self._bytes_read, READ_BYTES_MAX, "bytes")

    def _count_written(self, size: Int64) -> None:
        self.size += size
        if (size := self.size - self._size_before) > BYTES_MAX:
            figures = over_limit("it", size, BYTES_MAX)
            raise AbortError(
                f"ERR the transaction writes too much ({figures}); nothing was executed"
            )

    # --- for the executor -------------------------------------------------------------------------

    def begin(self, database: int, slot: int) -> None:
        """Begin a transaction in a database. All its keys must be in the hash slot `slot`, unless
        that is `ANY_SLOT` or `NO_SLOT`."""
        self.select(database)
        self.slot, self._touched = slot, None
        self._size_before, self._rows_read, self._bytes_read = self.size, 0, 0

    def end_command(self) -> None:
        """Finish a Redis command by deleting the hashes, lists and other containers that it has
        left empty."""
        self._touched = None
        while self._shrunk:
            name = self._shrunk.pop()
            kind, value, _ = self.written.get(name, _DELETED)
            if kind > STRING and value and not _has_rows(self.table_of(value), value):
                self._write(name, _DELETED)

    def savepoint(self) -> tuple[int, ...]:
        return len(self._key_undo), len(self._row_undo), len(self.messages), self.size

    def roll_back(self, savepoint: tuple[int, ...]) -> None:
        """Undo the changes since a savepoint. The keys that were read meanwhile are still checked
        for conflicts with other writers, since the reply may depend on them."""
        keys, rows, messages, self.size = savepoint
        self._size_before = min(self._size_before, self.size)
        while len(self._key_undo) > keys:
            name, old = self._key_undo.pop()
            if old is None:
                del self.written[name]
            else:
                self.written[name] = old
        while len(self._row_undo) > rows:
            table, key, value = self._row_undo.pop()
            if isinstance(value, _Removal):
                self.postponed.pop(key, None)
                value.undo(table)
            else:
                _set_row(table, key, value)
        del self.messages[messages:]
        self._shrunk.clear()
        self._touched = None

    def written_since(self, savepoint: tuple[int, ...]) -> list[bytes]:
        """Return the names of the keys that were written since a savepoint, in the order of the
        writes."""
        return [name for name, _ in self._key_undo[savepoint[0] :]]

    def kind_of_name(self, name: bytes) -> int | None:
        """Return the type of a key, given its name including the database prefix; None if it does
        not exist. Call this only between two transactions."""
        self.begin(0, ANY_SLOT)
        return self.kind(name)

    def revision_of(self, key: bytes) -> int | None:
        """Return the store revision at which a key was last changed: 0 if the key is missing, and
        None if the current batch of commands has written it."""
        name = self.prefix + key
        self._entry(name)
        return None if name in self.written else self.guards[name]

    def growth(self) -> int:
        """Return the bytes that this batch's changes add to the store, for the check of its quota.

        Each key with an expiry needs a lease, whose memory is included. One kind of lease is left
        out: that of an existing key which only gets an expiry, as long as the store has fewer than
        `limits.leases`. So EXPIRE still works in a full store.
        """
        state, size, leases, expires = self.state, self._row_growth, 0, 0
        if self._suspended is None:
            size = self._table.total_bytes - self._row_bytes
        for name, (kind, value, expiry) in self.written.items():
            if kind == _ABSENT:
                if self.guards[name]:  # the key is stored
                    size -= len(name) + state.key_table.records.record_size(name)
            elif value is not None:
                if kind and value in self._drafts:
                    value, rows, values = self._stored_form(value)
                    size += ID_BYTES * len(rows) + sum(map(len, rows)) + sum(map(len, values))
                size += state.growth(name, len(value), expiry is not None)
            if expiry is not None and self._stored[name].expiry is None:
                leases += 1
                if value is None:
                    expires += 1
        free = min(expires, max(0, state.limits.leases - len(state.leases.rows)))
        return size + LEASE_OVERHEAD * (leases - free)

    def suspend(self) -> dict[bytes, bytes | None]:
        """Undo this batch's uncommitted changes to the members (rows) of hashes, lists and other
        containers, so that other code can use the committed state. Return the changed rows with
        their new values, None for a removed row. `resume` applies the changes again."""
        if self._suspended is None:
            table, self._suspended = self._table, {}
            self._row_growth = table.total_bytes - self._row_bytes
            if self._has_removals:
                self._undo_in_order(self._suspended)
                return self._suspended
            first = {key: old for one, key, old in reversed(self._row_undo) if one is table}
            for key, stored in first.items():
                if (value := table.get(key)) != stored:
                    self._suspended[key] = value
                    _set_row(table, key, stored)
        return self._suspended

    def _undo_in_order(self, changed: dict[bytes, bytes | None]) -> None:
        """Undo the batch's row changes one by one, the latest first. `suspend` needs this when the
        changes include range removals.

        Every row that was written is added to `changed`, even if it has its stored value again,
        since a removed range may cover it.
        """
        table, undo = self._table, [step for step in self._row_undo if step[0] is self._table]
        for _, key, old in undo:
            if not isinstance(old, _Removal):
                changed[key] = table.get(key)
        self._redo = []
        for _, key, old in reversed(undo):
            if isinstance(old, _Removal):
                self._redo.append((key, old))
                old.undo(table)
            else:
                self._redo.append((key, table.get(key)))
                _set_row(table, key, old)

    def is_current(self) -> bool:
        """Return whether everything that this batch has read is still unchanged. Call it before
        `resume`, since log entries may have been applied while the batch was suspended."""
        state, guards = self.state, (self.guards, self.guards.values())
        if state.row_table.records is not self._table:  # a snapshot was installed
            return False
        checked, self._checked_revision = self._checked_revision, state.revision
        return checked == state.revision or guards_hold(state, guards, tuple(self.counts))

    def resume(self) -> None:
        """Apply the batch's row changes to the shard's table again after `suspend`. Call it only if
        `is_current` is true."""
        rows, self._suspended, self._row_bytes = self._suspended, None, self._table.total_bytes
        redo, self._redo = self._redo, None
        self._checks_expiry = self._may_meet_expiry()
        for key, step in (rows or {}).items() if redo is None else reversed(redo):
            if not isinstance(step, _Removal):
                _set_row(self._table, key, step)
            elif step.has_run:
                step.run(self._table)

    def writes(self) -> Sequence[tuple[Any, ...]]:
        """Return this batch's changes as writes for the log, in the format of
        `engine.kv.state.effects`. The changes are first undone in memory with `suspend`, since they
        take effect only when the log entry is applied."""
        changes: dict[bytes, tuple[list[bytes], list[bytes | None]]] = {}
        for key, value in self.suspend().items():
            rows, values = changes.setdefault(key[:ID_BYTES], ([], []))
            rows.append(key[ID_BYTES:])
            values.append(value)
        ranges: dict[bytes, list[tuple[bytes, bytes, bytes | None]]] = {}
        if self._has_removals:
            for _, container, old in self._row_undo:
                if isinstance(old, _Removal):
                    removed = old.rows.start, old.rows.end, old.rows.value
                    ranges.setdefault(container, []).append(removed)
        writes: list[tuple[Any, ...]] = []
        for name, (kind, value, expiry) in self.written.items():
            ttl = at = 0
            if expiry is KEEP_EXPIRY:
                ttl = KEEP_LEASE
            elif expiry is not None:
                ttl = min(expiry.at - self.now, TTL_MS_MAX)
                at = expiry.at if expiry.is_absolute or ttl == TTL_MS_MAX else 0
            if kind == _ABSENT:
                writes.append((name, STRING, None, 0, 0, (), ()))
            elif value is None:
                writes.append((name, KEEP_VALUE, b"", ttl, at, (), ()))
            elif kind and value in self._drafts:
                stored, new_rows, new_values = self._stored_form(value)
                writes.append((name, kind, stored, ttl, at, new_rows, new_values))
            else:
                changed = changes.get(value, ((), ())) if kind else ((), ())
                write = name, kind, value, ttl, at, *changed
                writes.append((*write, ranges[value]) if kind and value in ranges else write)
        return writes


def _first_key(table: OrderedHashTable, start: bytes) -> bytes:
    keys = table.keys_from(start, 0, 1)
    return keys[0] if keys else b""


def _has_rows(table: OrderedHashTable, container: bytes) -> bool:
    return _first_key(table, container).startswith(container)


def _set_row(table: OrderedHashTable, key: bytes, value: bytes | None) -> None:
    if value is None:
        del table[key]
    else:
        table[key] = value


def _move_rows(keys: list[bytes], source: OrderedHashTable, target: OrderedHashTable) -> None:
    for key in keys:
        target[key] = source[key]
        del source[key]


def _check_read(count: Int64, limit: Int64, unit: str) -> None:
    if count > limit:
        raise AbortError(
            f"ERR a command, transaction or script may read at most {limit:,} {unit}: work in "
            "parts; nothing was executed"
        )
