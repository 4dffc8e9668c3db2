"""Planted bugs in the state machine, which the comparison with the reference must detect."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from kv.random_requests import run_random_requests, small_limits

from engine.kernels.kv_put import ReplacedRecords
from engine.kv.state import old_revisions, snapshot_codec, state_machine
from engine.kv.state import sessions as kv_sessions
from engine.kv.state import txn as kv_txn
from engine.kv.state.event_history import EventHistory
from engine.kv.state.key_table import KeyTable, SnapshotIterator
from engine.kv.state.leases import LeaseEntry, LeaseTable
from engine.kv.state.reads import READ_HANDLERS
from engine.kv.state.sessions import ENDED, ROW_HEAD, SessionTable
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import StoreState

RUNS = 40

MUTANTS: list[tuple[str, Any, str, Callable[[Any], Any]]] = []
"""Name of the bug, patched object, name of the attribute, and a function from the original to its
replacement."""


def mutant(where: Any, name: str) -> Callable[[Callable[[Any], Any]], Callable[[Any], Any]]:
    def register(make: Callable[[Any], Any]) -> Callable[[Any], Any]:
        MUTANTS.append((make.__name__, where, name, make))
        return make

    return register


@mutant(KvStateMachine, "restore")
def snapshot_without_sessions(original: Any) -> Any:
    return lambda self, found: (original(self, found), self.sessions.restore(()))


@mutant(SessionTable, "extend")
def snapshot_forgets_the_order_of_the_sweep(original: Any) -> Any:
    return lambda self, rows: original(self, sorted(rows))


@mutant(KvStateMachine, "restore")
def snapshot_forgets_the_greatest_lease(original: Any) -> Any:
    def load(self: Any, found: Any) -> None:
        original(self, found)
        self.leases.greatest_id = max(self.leases.by_id, default=0)

    return load


@mutant(KvStateMachine, "restore")
def snapshot_forgets_what_is_compacted(original: Any) -> Any:
    return lambda self, found: (original(self, found), setattr(self.history, "compacted", 0))


@mutant(SnapshotIterator, "preserve")
def snapshot_with_keys_made_later(original: Any) -> Any:
    return lambda self, key, old: original(self, key, old) if old else None


@mutant(SnapshotIterator, "preserve")
def snapshot_puts_the_last_change_aside(original: Any) -> Any:
    def preserve(self: Any, key: bytes, old: bytes) -> None:
        if key in self._preserved:
            del self._preserved[key]
        original(self, key, old)

    return preserve


@mutant(KeyTable, "remove")
def aside_forgotten_on_delete(original: Any) -> Any:
    def remove(self: Any, key: bytes) -> None:
        snapshots, self.snapshots = self.snapshots, []
        original(self, key)
        self.snapshots = snapshots

    return remove


@mutant(StoreState, "expire_leases")
def lease_lives_at_its_deadline(original: Any) -> Any:
    def expire(self: Any) -> None:
        self.time -= 1
        original(self)
        self.time += 1

    return expire


@mutant(LeaseTable, "get_active")
def attaching_to_a_lease_that_is_ending(original: Any) -> Any:
    return lambda self, lease, time: self.by_id.get(lease)


@mutant(LeaseTable, "keep_alive")
def keeping_alive_does_nothing(original: Any) -> Any:
    return lambda self, lease, time: None


@mutant(LeaseTable, "next_keys")
def keys_of_a_lease_go_in_another_order(original: Any) -> Any:
    return lambda self, lease, most: original(self, lease, most)[::-1]


@mutant(LeaseTable, "grant")
def chosen_ids_are_not_counted(original: Any) -> Any:
    def grant(self: Any, lease: int, ttl: int, time: int) -> LeaseEntry:
        greatest = self.greatest_id
        entry: LeaseEntry = original(self, lease, ttl, time)
        self.greatest_id = greatest if lease else self.greatest_id
        return entry

    return grant


@mutant(EventHistory, "_cut")
def history_splits_a_revision(original: Any) -> Any:
    def cut(self: Any, at: int) -> None:
        rest = self.events[at:]
        del self.events[at:]
        original(self, at)
        self.events += rest

    return cut


@mutant(EventHistory, "events_after")
def events_from_the_revision_on(original: Any) -> Any:
    return lambda self, revision, *rest: original(self, max(self.compacted, revision - 1), *rest)


@mutant(SessionTable, "classify")
def late_requests_are_carried_out(original: Any) -> Any:
    def classify(*of: Any) -> str:
        found: str = original(*of)
        return kv_sessions.NEW if found == kv_sessions.STALE else found

    return classify


@mutant(SessionTable, "classify")
def repeated_requests_are_carried_out(original: Any) -> Any:
    def classify(*of: Any) -> str:
        found: str = original(*of)
        return kv_sessions.NEW if found == kv_sessions.REPEATED else found

    return classify


@mutant(SessionTable, "record")
def failed_compare_does_not_move_the_sequence(original: Any) -> Any:
    def record(
        self: Any, session: bytes, sequence: int, time: int, answer: bytes, *of: Any
    ) -> None:
        if answer[1] != 1:
            original(self, session, sequence, time, answer, *of)

    return record


@mutant(SessionTable, "record")
def ended_sessions_go_on(original: Any) -> Any:
    return lambda self, *arguments: original(self, *arguments[:-1], False)


@mutant(SessionTable, "record")
def births_in_the_future_are_forgotten_too_soon(original: Any) -> Any:
    def record(self: Any, session: bytes, sequence: int, time: int, *of: Any) -> None:
        original(self, session, sequence, time, *of)
        row = self.rows[session]
        last, used = ROW_HEAD.unpack_from(row)
        if last < ENDED and used > time:
            self.rows[session] = ROW_HEAD.pack(last, time) + row[ROW_HEAD.size :]

    return record


@mutant(SessionTable, "advance_time")
def the_horizon_falls(original: Any) -> Any:
    def advance_time(self: Any, time: int, record: int) -> None:
        self.horizon = 0
        original(self, time, record)

    return advance_time


@mutant(StoreState, "put")
def a_revision_for_each_put_of_a_transaction(original: Any) -> Any:
    return lambda self, at, *rest: original(self, self.revision + 1, *rest)


@mutant(StoreState, "remove")
def deleting_nothing_takes_a_revision(original: Any) -> Any:
    def remove(self: Any, at: int, key: bytes) -> bool:
        done: bool = original(self, at, key)
        self.revision = at
        return done

    return remove


@mutant(kv_txn, "reject_reason")
def half_a_transaction(original: Any) -> Any:
    return lambda state, branch: None if len(branch) > 1 else original(state, branch)


@mutant(kv_txn, "writes_keys_once")
def a_key_written_twice(original: Any) -> Any:
    return lambda branch: True


@mutant(snapshot_codec, "rebuild_replaced")
def snapshot_forgets_that_records_were_replaced(original: Any) -> Any:
    return lambda state: None


@mutant(state_machine, "execute_puts")
def fast_put_keeps_no_replaced_record(original: Any) -> Any:
    return lambda *arguments: original(*arguments[:-2], ReplacedRecords(), arguments[-1])


@mutant(old_revisions, "_first_replaced_of_range")
def old_range_has_keys_that_were_created_later(original: Any) -> Any:
    return lambda *arguments: {key: event for key, event in original(*arguments).items() if event}


@mutant(old_revisions, "_first_replaced_of_key")
def old_value_is_one_revision_late(original: Any) -> Any:
    return lambda state, revision, key: original(state, revision + 1, key)


@mutant(kv_txn, "READ_OPERATIONS")
def transaction_reads_at_a_revision(original: Any) -> Any:
    return READ_HANDLERS


@pytest.mark.parametrize(("what", "where", "name", "make"), MUTANTS, ids=[m[0] for m in MUTANTS])
def test_mutant_is_detected(
    monkeypatch: pytest.MonkeyPatch, what: str, where: Any, name: str, make: Any
) -> None:
    monkeypatch.setattr(where, name, make(getattr(where, name)))
    with small_limits():
        for seed in range(RUNS):
            try:
                run_random_requests(KvStateMachine(), random.Random(seed), 60)
            except AssertionError:
                return
    pytest.fail(f"{what}: not found in {RUNS} plays")
