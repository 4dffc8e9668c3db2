"""Format levels: their effect on the state, and the leader's steps to raise them.
`tests/releases` has real replicas of other releases."""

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
from engine.kv.upgrade_rule import PREVIOUS_LEVEL
from engine.raft.membership import JOINING, VOTER, Configuration, Member, Membership
from engine.raft.messages import WithChunk, WithEntries
from engine.sansio import NEVER, Send, peer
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
    """Request handler of member 1, whose group has the voters 2 and 3 and the learner 4."""

    def __init__(self, level=FIRST_LEVEL):
        roles = VOTER, VOTER, VOTER, JOINING
        members = [Member(one, str(one), role) for one, role in enumerate(roles, 1)]
        membership = Membership(1, Configuration(tuple(members)))
        log = SimpleNamespace(term=[0, 0, 1].__getitem__)  # the second entry is of this term
        self.raft = SimpleNamespace(node_id=1, leader=1, term=1, membership=membership, log=log)
        self.applied_index = 2
        self.replica, self.store, self.reserved_level = self, KvStateMachine(), level
        self.store.format_level = level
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
            self.levels.on_message(peer("address"), LevelSupport(*report))
        self.sent = []
        return self.levels.step(0), self.sent

    def recipients(self, kind=WithEntries):
        links = self.raft.membership.links
        sends = [Send(links[to], kind(SimpleNamespace(to=to), 1)) for to in (2, 3, 4)]
        return "".join(str(send.message.message.to) for send in self.levels.hold_back(sends))


def asked(level, members):
    return [(member, ReserveLevel(level)) for member in members]


def test_new_group_needs_only_a_majority_and_holds_writes_until_its_level_has_risen():
    leader, level = Leader(), CURRENT_LEVEL
    assert leader.step_after((4, level, 1)) == ([], asked(1, "234"))
    assert leader.step_after((2, 9, 1)) == ([], asked(level, "234"))
    assert leader.step_after((4, level, level)) == ([], asked(level, "23"))
    assert leader.step_after((2, 9, level)) == ([encode_level(level)], asked(level, "3"))
    assert (leader.step_after()[0], leader.levels.holds_writes) == ([], True)
    leader.store.apply(encode_level(level))
    assert not leader.levels.holds_writes


@pytest.mark.parametrize("level", [FIRST_LEVEL, PREVIOUS_LEVEL])
def test_restarted_leader_applies_its_log_before_it_takes_the_group_for_new(level):
    leader = Leader(level)
    leader.store.format_level, leader.applied_index = FIRST_LEVEL, 0
    assert leader.step_after((2, CURRENT_LEVEL, level)) == ([], asked(level, "234"))
    leader.store.format_level, leader.applied_index = level, 2
    leader.step_after()
    assert leader.reserved_level == (CURRENT_LEVEL if level == FIRST_LEVEL else level)


@pytest.mark.parametrize("kind", [WithEntries, WithChunk])
def test_member_gets_no_data_before_it_has_reserved_the_level(kind):
    leader = Leader()
    assert leader.recipients(kind) == "234"
    leader.step_after((2, CURRENT_LEVEL, 1))
    assert leader.recipients(kind) == ""
    leader.step_after((2, CURRENT_LEVEL, CURRENT_LEVEL), (3, PREVIOUS_LEVEL - 1, 1))
    assert leader.recipients(kind) == "2"


def test_replacement_gets_data_at_the_address_of_a_member_that_never_answered():
    leader = Leader(CURRENT_LEVEL)
    links = leader.raft.membership.links
    links[4] = links[3]
    leader.step_after((2, CURRENT_LEVEL, CURRENT_LEVEL), (4, CURRENT_LEVEL, CURRENT_LEVEL))
    assert leader.recipients() == "24"


def test_follower_asks_the_others_but_reserves_nothing():
    follower = Leader()
    follower.raft.leader = 2
    assert follower.step_after((2, CURRENT_LEVEL, 1)) == ([], asked(1, "234"))
    assert not follower.levels.holds_writes


def test_new_leader_steps_at_once_and_wakes_up_until_the_level_has_risen():
    member = Leader()
    member.raft.leader, levels = 2, member.levels
    member.step_after()
    assert (levels.due_at > 0, levels.wake_at) == (True, NEVER)
    member.raft.leader = 1
    assert levels.due_at == levels.wake_at == 0
    member.step_after()
    assert 0 < levels.due_at == levels.wake_at < NEVER
    member.store.apply(encode_level(CURRENT_LEVEL))
    assert levels.wake_at == NEVER


def test_level_of_the_previous_release_stays_until_the_last_member_is_upgraded(monkeypatch):
    old, new = PREVIOUS_LEVEL, PREVIOUS_LEVEL + 1
    leader = Leader(old)
    monkeypatch.setattr("engine.kv.server.level_negotiation.CURRENT_LEVEL", new)
    assert leader.step_after((2, new, old), (4, new, old)) == ([], asked(old, "234"))
    assert leader.step_after((3, old, old)) == ([], asked(old, "234"))
    assert (leader.recipients(), leader.levels.holds_writes) == ("234", False)
    assert leader.step_after((3, new, old)) == ([], asked(new, "234"))
    assert leader.step_after((2, new, new), (3, new, new)) == ([], asked(new, "4"))
    assert leader.step_after((4, new, new)) == ([encode_level(new)], [])


def test_replica_stops_beside_an_unsupported_release_before_it_has_reserved_a_level():
    leader = Leader()
    with pytest.raises(RefusedError, match=r"replica at address .* stop all replicas"):
        leader.step_after((2, PREVIOUS_LEVEL - 1, 1))
    assert leader.reserved_level == FIRST_LEVEL


def test_member_refuses_to_join_a_group_of_an_unknown_level():
    with pytest.raises(RefusedError, match="format level 99"):
        Leader().levels.on_message(peer(""), ReserveLevel(99))
