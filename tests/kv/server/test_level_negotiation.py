"""Format levels: their effect on the state, and the leader's steps to raise them.
`tests/releases` has real replicas of an earlier release."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.commands import OPERATIONS
from engine.kv.format_level import CURRENT_LEVEL, FIRST_LEVEL, encode_level
from engine.kv.server.frame_rights import newer_operation_refusal
from engine.kv.server.level_negotiation import LevelNegotiation, LevelSupport, ReserveLevel
from engine.kv.sharding import number_for
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.membership import JOINING, VOTER, Configuration, Member, Membership
from engine.sansio import Send, peer
from engine.shards.group.group_snapshot import encode_group, read_snapshot
from engine.shards.group.group_state import GroupState, split_store
from engine.shards.group.log_commands import EnableSharding
from engine.storage.member_dir import VERSION_MAX


def test_released_levels_have_no_new_operation():
    released = [row.code for row in OPERATIONS.values() if row.level == FIRST_LEVEL]
    assert released == [*range(2, 16), *range(32, 38)]
    assert max(row.level for row in OPERATIONS.values()) <= CURRENT_LEVEL == VERSION_MAX


APPEND = commands.append(b"b", b"2")


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("write", [APPEND, commands.txn((), [APPEND])], ids=["alone", "txn"])
def test_operation_has_no_effect_below_its_level(monkeypatch, is_sharded, write):
    newer = OPERATIONS[commands.APPEND]._replace(level=CURRENT_LEVEL)
    monkeypatch.setitem(OPERATIONS, newer.code, newer)
    store, number = KvStateMachine(), 7
    if is_sharded:
        store, number = split_store(store, EnableSharding(0, 1, 1, (), True)), number_for(7, 0)
    writes = commands.put(b"a", b"1"), write
    frame = commands.pack_frame(number, *[commands.request(b"", 1, one) for one in writes])
    entry = commands.pack_entry(1, 5, [(0, frame)])
    assert (store.apply(entry), store.revision) == ([b""], 0)
    repeated, refused = commands.unpack_answers(newer_operation_refusal(frame))[1]
    assert repeated == (commands.TOO_LARGE, "answer")
    assert refused[1].startswith("operation 3 needs a newer release")

    store.apply(encode_level(CURRENT_LEVEL))
    store.apply(encode_level(FIRST_LEVEL))
    chunks = encode_group(store) if is_sharded else store.snapshot_chunks()
    for state in (read_snapshot(1, filter(None, chunks)), store):
        state.apply(entry)
        assert (state.format_level, state.revision) == (CURRENT_LEVEL, 2)


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        ((30, b"k"), True),
        (commands.txn((), (), [(30, b"k")]), True),
        (commands.txn((), [(), 5, ("put",), (commands.PUT,)]), False),
        ((commands.TXN, (), 5), False),
        ((), False),
    ],
)
def test_unknown_operation_is_refused_and_other_malformed_frames_are_not(command, is_refused):
    frame = commands.pack_frame(1, commands.request(b"", 1, command))
    assert (newer_operation_refusal(frame) is not None) == is_refused


@pytest.mark.parametrize("state", [KvStateMachine(), GroupState(1, 1, 4)])
def test_unknown_level_stops_the_replica(state):
    with pytest.raises(RefusedError, match=r"format level 99.*install a newer release"):
        state.apply(encode_level(99))


class Leader:
    """Request handler of member 1, whose group has the voter 2 and the learner 3."""

    def __init__(self):
        members = [Member(1, "1", VOTER), Member(2, "2", VOTER), Member(3, "3", JOINING)]
        membership = Membership(1, Configuration(tuple(members)))
        self.raft = SimpleNamespace(node_id=1, term=1, membership=membership)
        self.replica, self.store, self.reserved_level = self, KvStateMachine(), FIRST_LEVEL
        self.levels, self.sent = LevelNegotiation(self), []

    def reserve_level(self, level):
        self.reserved_level = max(level, self.reserved_level)

    def send(self, link, message):
        self.sent.append((link.principal, message))

    def make_proposal(self, body, callback, argument):
        return body

    def step_after(self, *reports):
        """Return the proposals and the messages after these answers."""
        for report in reports:
            self.levels.on_message(peer(""), LevelSupport(*report))
        self.sent = []
        return self.levels.step(0), self.sent

    def recipients(self):
        sends = [Send(peer(name), "entries") for name in "23"]
        return [send.link.principal for send in self.levels.hold_back(sends)]


def asked(level, *members):
    return [], [(member, ReserveLevel(level)) for member in members]


def test_level_is_reserved_everywhere_before_its_entry_exists():
    leader, level = Leader(), CURRENT_LEVEL
    assert leader.step_after((2, level, 1)) == asked(1, "2", "3")
    assert (leader.reserved_level, leader.recipients()) == (1, ["2", "3"])
    assert leader.step_after((3, 9, 1)) == asked(level, "2", "3")
    assert (leader.reserved_level, leader.recipients()) == (level, ["2"])
    assert leader.step_after((2, level, level)) == asked(level, "3")
    assert leader.step_after((3, 9, level)) == ([encode_level(level)], [])
    assert (leader.step_after(), leader.recipients()) == (([], []), ["2", "3"])


def test_level_stays_until_the_last_member_is_upgraded():
    leader = Leader()
    leader.store.format_level = 3
    assert leader.step_after((2, 3, 3), (3, 4, 3)) == asked(3, "2", "3")
    assert leader.step_after((2, 4, 3)) == asked(4, "2", "3")
    assert leader.step_after((2, 4, 4), (3, 4, 4))[0] == [encode_level(4)]


def test_member_refuses_to_join_a_group_of_an_unknown_level():
    with pytest.raises(RefusedError, match="format level 99"):
        Leader().levels.on_message(peer(""), ReserveLevel(99))
