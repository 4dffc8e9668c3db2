"""Replicated state machine of the store: it applies log entries, and all replicas get the same
result.

An entry contains frames of requests (`engine.kv.commands`). It advances the replicated time,
expires leases, and carries out its requests in order, each on its own. Applying never fails: every
replica treats arbitrary bytes in the same way. An invalid entry, or one of another group, has no
effect. Only two kinds of entry stop the replica: one that sets a format level unknown to this
release, and one that belongs to a replicated class.

`digest` is a running CRC32C over the bodies of all entries and the answers to them. Replicas that
have applied the same entries have the same digest, unless one of them is corrupt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeGuard

import msgpack  # type: ignore[import-untyped]

from engine.kernels.checksum import crc32c
from engine.kernels.kv_get import execute_gets
from engine.kernels.kv_put import execute_puts
from engine.kernels.request_frames import decode_entry
from engine.kv import commands
from engine.kv.class_data import CLASS_ENTRY, not_a_store
from engine.kv.commands import Answer
from engine.kv.format_level import CURRENT_LEVEL, EXPIRY_LEVEL, level_after, required_level
from engine.kv.state import snapshot_codec
from engine.kv.state.event_history import HistoryEvent
from engine.kv.state.key_table import SnapshotIterator
from engine.kv.state.reads import READ_HANDLERS, ResponseBudget
from engine.kv.state.sessions import EXPIRED, FULL, NEW, REPEATED
from engine.kv.state.sessions import STALE as LATE_REQUEST
from engine.kv.state.store_state import Arguments, StoreState
from engine.kv.state.txn import txn
from engine.kv.state.writes import WRITE_HANDLERS, delete_expired_keys
from engine.kv.validation import unpack_frame, well_formed_read, well_formed_write
from engine.sansio import Nanos

REJECTED_RESPONSES: dict[str, Answer] = {
    LATE_REQUEST: (commands.STALE,),
    EXPIRED: (commands.SESSION_EXPIRED,),
    FULL: (commands.TOO_MANY, "sessions"),
}
"""Answers to requests that the session table rejects, by the result of `SessionTable.classify`."""
type OverwriteHook = Callable[[bytes, bytes | None], None]
HASH_BYTES = 1 << 17
HISTORY_SLACK = 4 << 20
"""Bytes by which the event history may exceed its limit while a log entry is being applied. It is
trimmed to the limit after the entry."""


class KvStateMachine(StoreState):
    """Key/value state machine that applies the committed log entries of one Raft group.

    Other code may read `limits`, `revision`, `time` and `digest`.
    """

    def __init__(self, group: int = 1) -> None:
        super().__init__(group)
        self._packer = msgpack.Packer()
        self._pack: Callable[[object], bytes] = self._packer.pack
        self._snapshot: tuple[SnapshotIterator, ...] = ()

    # --- entries ----------------------------------------------------------------------------------

    def apply(self, body: bytes) -> list[bytes]:
        """Apply a committed entry. It contains frames, each a batch of requests from one client.
        Return the encoded answers for each frame, b"" for a malformed one."""
        answers: list[bytes] = []
        entry = decode_entry(body)
        if entry is not None and entry[0] == self.group:
            _, time, frames = entry
            self.apply_frames(time, frames, answers)
        elif body.startswith(CLASS_ENTRY):
            raise not_a_store()
        else:
            self.format_level = level_after(body, self.format_level)
        self.digest = crc32c(b"".join(answers), crc32c(body, self.digest))
        return answers

    def apply_frames(self, time: Nanos, frames: list[bytes], answers: list[bytes]) -> None:
        """Carry out `frames` (encoded batches of writes) at the replicated `time`, and append the
        encoded answers of each to `answers`."""
        if time > self.time:
            self.time = time
        self.sessions.advance_time(self.time, self.limits.session_timeout)
        if self.scans.open:
            self.scans.drop_idle(self.time, self.revision)
        leases = self.leases
        if leases.rows or self.row_table.passed_at:
            self.expire_leases()
        if self.row_table.has_garbage:
            self.row_table.sweep()
        attached_before = leases.attached_count if leases.rows else 0
        self._apply_frames(frames, answers)
        if leases.rows and self.may_have_expired_keys():
            self.adopt_group_level()
            # Otherwise large entries could add expiring keys faster than they are deleted.
            self.delete_expired(leases.attached_count - attached_before)
        if leases.released:
            leases.trim_released(self.limits.history_events)
        self.trim_history()

    def _apply_frames(self, frames: list[bytes], answers: list[bytes]) -> None:
        """Apply the request frames of an entry.

        Most frames contain only puts, plain or with a ttl, in known sessions. The compiled kernel
        `execute_puts` applies those, with the same result as the Python code (`_apply_request`,
        `SessionTable`, `writes` and `StoreState.put`). All other frames go to `_apply_frame`.
        """
        key_table, sessions, history = self.key_table, self.sessions, self.history
        position = 0
        while True:
            on_change = key_table.overwrite_hook(self.revision) if key_table.snapshots else None
            if self.scans.open:
                on_change = self.keep_for_scans if on_change is None else self._and_scans(on_change)
            takes_ttls = self.format_level >= EXPIRY_LEVEL
            position, self.revision, history_growth, session_growth = execute_puts(
                frames, position, answers, key_table.records, sessions.rows, history.events,
                on_change, self.limits, self.revision, self.time, sessions.horizon,
                self.limits.state_bytes - self.size, self.replaced, self if takes_ttls else None,
            )  # fmt: skip
            history.bytes += history_growth
            sessions.bytes += session_growth
            if position == len(frames):
                return
            answers.append(self._apply_frame(frames[position]))
            position += 1

    def _and_scans(self, hook: OverwriteHook) -> OverwriteHook:
        """Return a function that passes an overwritten record to `hook` and to the open scans."""

        def on_change(key: bytes, old: bytes | None) -> None:
            hook(key, old)
            self.keep_for_scans(key, old)

        return on_change

    def _apply_frame(self, frame: bytes) -> bytes:
        """Carry out `frame`, an encoded batch of writes, in Python code, and return the encoded
        answers; b"" if it is malformed."""
        message = unpack_frame(frame)
        if not self._accepts(message):
            return b""
        budget = ResponseBudget()
        large = len(frame) > self.limits.request_bytes
        packed = [self._apply_request(request, budget, large) for request in message[1:]]
        return self._join_answers(message, packed)

    def _accepts(self, message: object) -> TypeGuard[tuple[Any, ...]]:
        """Return whether a decoded frame of writes is well-formed, and uses only operations of the
        group's format level. Newer operations count as malformed, as they do on members that
        support only that level."""
        return well_formed_write(message) and (
            self.level >= CURRENT_LEVEL or required_level(message[1:]) <= self.level
        )

    def _join_answers(self, message: tuple[Any, ...], packed: list[bytes]) -> bytes:
        """Join the encoded answers in `packed` into the frame that answers the request frame
        `message`."""
        header: bytes = self._packer.pack_array_header(len(message))
        return b"".join((header, self._pack(message[0]), *packed))

    def _apply_request(
        self, request: commands.Command, budget: ResponseBudget, large: bool
    ) -> bytes:
        """Carry out a request unless its session has seen it before, and return the encoded
        answer."""
        session, sequence, op, *arguments = request
        if not session:
            return self._execute(op, tuple(arguments), budget, large)
        sessions = self.sessions
        classification = sessions.classify(session, sequence, self.time, self.limits.sessions)
        if classification == NEW:
            answer = self._execute(op, tuple(arguments), budget, large)
            ends = op == commands.END_SESSION and not large
            sessions.record(session, sequence, self.time, answer, ends)
            return answer
        if classification == REPEATED:
            return sessions.answer(session)
        return self._pack(REJECTED_RESPONSES[classification])

    def _execute(self, op: int, arguments: Arguments, budget: ResponseBudget, large: bool) -> bytes:
        if self.leases.rows and self.may_have_expired_keys():
            delete_expired_keys(self, (op, *arguments))
        if large and op != commands.EFFECTS:  # EFFECTS combines many requests
            answer: Answer = (commands.TOO_LARGE, "request")
        elif op == commands.TXN:
            answer = txn(self, budget, arguments)
        else:
            answer = WRITE_HANDLERS[op](self, arguments)
        if self.history.bytes > self.limits.history_bytes + HISTORY_SLACK:
            self.trim_history()
        return self._pack(answer)

    def next_deadline(self) -> Nanos | None:
        """Return the replicated time at which the leader must next append a log entry, an empty one
        if necessary; None if there is no need.

        That is the current time while cleanup is pending: members of deleted containers, or keys
        whose Unix deadline has passed. Otherwise it is the time at which the next lease ends.
        """
        if self.row_table.has_garbage or self.row_table.passed_at:
            return self.time
        lease = self.leases.next_to_expire() if self.leases.rows else None
        return None if lease is None else lease.deadline

    # --- reads ------------------------------------------------------------------------------------

    def read(self, frame: bytes) -> bytes:
        """Carry out `frame`, an encoded batch of reads, and return the encoded answers; b"" if it
        is malformed."""
        is_expired = self.is_expired if self.leases.rows and self.may_have_expired_keys() else None
        answer = execute_gets(
            frame, self.key_table.records, self.revision, commands.READ_BYTES_MAX,
            commands.ROWS_MAX, is_expired,
        )  # fmt: skip
        if answer is not None:
            return answer
        message = unpack_frame(frame)
        if not well_formed_read(message):
            return b""
        budget = ResponseBudget()
        packed = [self._pack(READ_HANDLERS[op](self, budget, rest)) for op, *rest in message[1:]]
        return self._join_answers(message, packed)

    def events(
        self, after: int, start: bytes, end: bytes | None, limit: int, bytes_max: int
    ) -> tuple[list[HistoryEvent], int]:
        """Return the events of a range after a revision: see `EventHistory.events_after`. Raises
        Compacted."""
        return self.history.events_after(after, start, end, limit, bytes_max, self.revision)

    # --- snapshots --------------------------------------------------------------------------------

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Yield a snapshot of the current state in chunks. Entries may be applied meanwhile. This
        cancels an unfinished earlier snapshot, whose iterator then raises RuntimeError."""
        for iterator in self._snapshot:
            iterator.end()
        self._snapshot = self._start_snapshots()
        return _started(snapshot_codec.encode_snapshot(self, *self._snapshot))

    def export_chunks(self) -> Iterator[bytes]:
        """Yield a snapshot of the current state in chunks. Unlike `snapshot_chunks`, this neither
        cancels another snapshot nor is cancelled by one."""
        return _started(snapshot_codec.encode_snapshot(self, *self._start_snapshots()))

    def _start_snapshots(self) -> tuple[SnapshotIterator, SnapshotIterator]:
        return self.key_table.start_snapshot(), self.row_table.start_snapshot()

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by that of a snapshot. Raises DamagedData."""
        snapshot_codec.restore_snapshot(self, chunks)

    def replace_state(self, other: KvStateMachine) -> None:
        """Take over the state of another state machine, which must not be used afterwards."""
        self.key_table.end_snapshots()
        self.key_table.records = other.key_table.records
        self.row_table.end_snapshots()
        self.row_table, self.scans = other.row_table, other.scans
        vars(self.leases).update(vars(other.leases))
        vars(self.sessions).update(vars(other.sessions))
        vars(self.history).update(vars(other.history))
        self.replaced, self.expired_keys = other.replaced, other.expired_keys
        self.revision, self.time, self.digest = other.revision, other.time, other.digest
        self.limits, self.format_level = other.limits, other.format_level

    def state_hash(self) -> Iterator[int]:
        """Compute a CRC32C over all current keys, records and container rows, in steps. Each step
        yields the checksum so far, and the last value is the hash. Operators compare it between
        replicas at the same entry."""
        return _started(_hash_tables(self._start_snapshots()))


def _started[T](iterator: Iterator[T]) -> Iterator[T]:
    """Advance a generator to its first `yield`: it has captured the state by then, and its
    `finally` block runs when it is closed."""
    next(iterator)
    return iterator


def _hash_tables(snapshots: tuple[SnapshotIterator, ...]) -> Iterator[int]:
    crc = 0
    try:
        yield crc
        for snapshot in snapshots:
            while rows := snapshot.read_chunk(HASH_BYTES):
                for pair in zip(*rows, strict=True):
                    crc = crc32c(b"".join(pair), crc)
                yield crc
        yield crc
    finally:
        for snapshot in snapshots:
            snapshot.end()
