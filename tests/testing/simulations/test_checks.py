"""Planted bugs that break an invariant of the log or of the store's state: the `check` that a
simulation calls must be the first to notice them."""

import pytest

from engine.kv.state import store_state
from engine.kv.state.event_history import EventHistory
from engine.kv.state.key_table import KeyTable
from engine.kv.state.leases import LeaseTable
from engine.kv.state.sessions import SessionTable
from engine.raft.log import LogView
from engine.storage.log_index import NO_POSITION, GroupIndex
from engine.testing.simulations.kv.simulation import SIMULATION as KV
from engine.testing.simulations.raft.simulation import SIMULATION as RAFT
from engine.testing.simulations.shards.simulation import SIMULATION as SHARDS


def skip(original, *arguments):
    return None


def forget_that_terms_grow(compact, log, index):
    compact(log, index)
    log.terms[:-1] = [log.last_term + 1] * len(log.terms[:-1])


def retire_needed_segment(needs_segment, index, segment, durable):
    return False


def pin_nothing(pin, index, position):
    index.pins.append((position, NO_POSITION))


def count_row_twice(record, sessions, *arguments):
    record(sessions, *arguments)
    sessions.bytes += 1


def sweep_session_twice(record, sessions, session, *arguments):
    record(sessions, session, *arguments)
    sessions.sweep_order.append(session)


def keep_size_of_dropped_events(cut, history, position):
    size = history.bytes
    cut(history, position)
    history.bytes = size if history.bytes > size // 2 else history.bytes


def reuse_lease_ids(grant, leases, *arguments):
    lease = grant(leases, *arguments)
    leases.greatest_id = 0
    return lease


def create_in_next_revision(pack_record, create, mod, *rest):
    return pack_record(create + 1, mod, *rest)


BUGS = [
    (RAFT, LogView, "compact", forget_that_terms_grow, "a term falls"),
    (RAFT, GroupIndex, "needs_segment", retire_needed_segment, "segment of an entry is missing"),
    (RAFT, GroupIndex, "pin", pin_nothing, "the first entry is not pinned"),
    (KV, SessionTable, "record", count_row_twice, "the size of the sessions is wrong"),
    (KV, SessionTable, "record", sweep_session_twice, "the sweep differs"),
    (KV, EventHistory, "_cut", keep_size_of_dropped_events, "the size of the history is wrong"),
    (KV, LeaseTable, "grant", reuse_lease_ids, "the id of a lease may be chosen again"),
    (KV, LeaseTable, "attach", skip, "the attached keys differ"),
    (KV, store_state, "pack_record", create_in_next_revision, "has wrong revisions"),
    (KV, KeyTable, "remove", skip, "the last event of"),
    (SHARDS, SessionTable, "record", count_row_twice, "the size of the sessions is wrong"),
]


@pytest.mark.parametrize(
    ("simulation", "owner", "name", "bug", "message"), BUGS, ids=[b[4] for b in BUGS]
)
def test_check_finds_planted_bug(monkeypatch, simulation, owner, name, bug, message):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: bug(original, *arguments))
    assert any(message in simulation.run_seed(seed).problem for seed in range(30))
