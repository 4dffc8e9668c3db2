"""Rules for the addresses of moved members, with Raft nodes on a simulated clock."""

from __future__ import annotations

import random
from typing import Any

import pytest

from engine.errors import RefusedError
from engine.raft.config import MILLISECOND, RaftConfig
from engine.raft.membership import encode_configuration, initial_configuration
from engine.raft.messages import AppendEntries, ChangeMembers, Propose, WithEntries
from engine.raft.node import Raft
from engine.replica.address_messages import FindMember, MemberFound
from engine.replica.address_tracker import AddressSettings, AddressTracker
from engine.sansio import PEER, SECOND, Link, Nanos, Received, Synced, peer
from engine.storage.entries import CONFIG, Append, Entry, RecoveredLog, SnapshotMarker

FOUNDERS = {1: "a", 2: "b", 3: "c"}
BASE = SnapshotMarker(1, 0, 0, encode_configuration(initial_configuration(FOUNDERS)))
TICK = 20 * MILLISECOND


class Process:
    """Member with a log in memory; it continues with a copy of the log of `before`."""

    def __init__(self, member: int, settings: AddressSettings, before: Process | None) -> None:
        self.entries: list[Entry] = list(before.entries) if before else []
        state = (before.raft.term, before.raft.vote) if before else (0, 0)
        configs = [(i, e.body) for i, e in enumerate(self.entries, 1) if e.kind == CONFIG]
        terms, sizes = [e.term for e in self.entries], [len(e.body) for e in self.entries]
        base = BASE if member in FOUNDERS else BASE._replace(config=b"")
        log = RecoveredLog(*state, base, terms, sizes, configs, None)
        self.raft = Raft(RaftConfig(member), log, (), random.Random(settings.process))
        self.tracker = AddressTracker(self.raft, settings)
        self.inbox: list[Any] = []

    def step(self, now: Nanos) -> list[Any]:
        inbox, self.inbox = self.inbox, []
        events, sends = [], []
        for event in inbox:
            if type(event) is Received and type(event.message) is FindMember:
                sends.append((event.link, self.tracker.on_find(event.message, now)))
            elif type(event) is Received and type(event.message) is MemberFound:
                self.tracker.on_found(*event, now)
            else:
                events.append(event)
        if now >= self.tracker.due_at:
            sends += self.tracker.probes(now)
            if members := self.tracker.change():
                events.append(ChangeMembers(0, members))
        self.raft.step(now, events)
        ready = self.raft.ready()
        for (record,) in ready.writes:
            if type(record) is Append:
                self.entries[record.first - 1 :] = record.entries
        if ready.writes:
            self.inbox.append(Synced(self.raft.write_ticket))
        for link, message in (*ready.sends, *ready.sends_after_sync):
            if type(message) is WithEntries:
                entries = tuple(self.entries[message.message.previous : message.last])
                sends.append((link, AppendEntries(*message.message[:-1], entries)))
            else:
                sends.append((link, message))
        return [send for send in sends if send[1] is not None]

    @property
    def recorded(self) -> str:
        return "".join(member.address for member in self.raft.membership.current.members)

    @property
    def warnings(self) -> str:
        return " ".join(notice.text for notice in self.tracker.notices if notice.is_warning)


class Network:
    """Processes by address. One process may have several; `blocked` are (member, address)."""

    def __init__(self) -> None:
        self.now, self.started = 0, 0
        self.at: dict[str, Process] = {}
        self.blocked: set[tuple[int, str]] = set()
        self.probes = 0
        for member, address in FOUNDERS.items():
            self.start(member, address)
        self.run(1)
        self.lead("a")

    def start(
        self, member: int, address: str, before: Process | None = None, initial: str = "abc"
    ) -> Process:
        self.started += 1
        settings = AddressSettings(address, dict(enumerate(initial, 1)), (), self.started)
        self.at[address] = Process(member, settings, before)
        return self.at[address]

    def move(self, old: str, new: str, initial: str = "abc") -> Process:
        before = self.at.pop(old)
        return self.start(before.raft.node_id, new, before, initial)

    def lead(self, address: str) -> None:
        self.at[address].raft.campaign(pre_vote=False, transfer=True)
        self.run(0.5)
        assert self.leader is self.at[address]

    @property
    def leader(self) -> Process:
        (leader,) = {one for one in self.at.values() if one.raft.leader == one.raft.node_id}
        return leader

    @property
    def recorded(self) -> set[str]:
        return {process.recorded for process in self.at.values()}

    def run(self, seconds: float) -> None:
        end = self.now + seconds * SECOND
        while self.now < end:
            self.now += TICK
            for process in dict.fromkeys(self.at.values()):
                for link, message in process.step(self.now):
                    self.deliver(process, link, message)

    def deliver(self, sender: Process, link: Any, message: Any) -> None:
        self.probes += type(message) is FindMember
        if link.role != PEER:
            link.node.inbox.append(Received(peer(link.principal), message))
        elif (
            sender.raft.node_id,
            link.principal,
        ) not in self.blocked and link.principal in self.at:
            # The link has the sending process as its node, since copies share a member ID.
            way_back = Link("replica", sender, 0, link.principal)
            self.at[link.principal].inbox.append(Received(way_back, message))


@pytest.fixture
def network() -> Network:
    return Network()


def test_outdated_initial_sends_nothing_and_changes_nothing(network: Network) -> None:
    network.move("c", "c", initial="xyz")
    network.run(3)
    assert (network.recorded, network.probes) == ({"abc"}, 0)


def test_follower_moves_and_the_leader_stays(network: Network) -> None:
    term = network.leader.raft.term
    network.move("c", "z")
    network.run(2)
    assert (network.recorded, network.leader.raft.term) == ({"abz"}, term)
    network.move("z", "c")
    network.run(2)
    assert (network.recorded, network.leader.raft.term) == ({"abc"}, term)


@pytest.mark.parametrize("new", ["xyz", "bca", "bac", "xyc"])
def test_members_move_at_once(network: Network, new: str) -> None:
    for before, address in zip([network.at.pop(old) for old in "abc"], new, strict=True):
        network.start(before.raft.node_id, address, before, initial=new)
    network.run(4)
    assert network.recorded == {new}
    network.run(3)
    network.probes = 0
    network.run(1)
    assert network.probes == 0


def test_added_member_moves_before_its_first_start(network: Network) -> None:
    members = tuple([(member, address, True) for member, address in enumerate("abcd", 1)])
    network.leader.inbox.append(ChangeMembers(0, members))
    network.run(1)
    network.start(4, "z", initial="abcz")
    network.run(3)
    assert (network.recorded, network.leader.raft.membership.voters) == ({"abcz"}, (1, 2, 3, 4))


def test_later_membership_change_replaces_the_address_that_was_found(network: Network) -> None:
    network.move("c", "z")
    network.run(2)
    network.leader.inbox.append(ChangeMembers(0, ((1, "a", True), (2, "b", True), (3, "y", True))))
    network.run(0.1)
    assert network.leader.raft.link(3) == peer("y")


def test_one_current_initial_is_enough(network: Network) -> None:
    network.move("a", "x", initial="xyz")
    network.move("b", "y")
    network.move("c", "z")
    network.run(5)
    assert network.recorded == {"xyz"}


def test_moved_member_learns_of_a_moved_leader_from_a_follower(network: Network) -> None:
    absent = network.at.pop("c")
    network.move("a", "x")
    network.run(3)
    network.lead("x")
    network.start(3, "z", absent)
    network.run(3)
    assert network.recorded == {"xbz"}


def test_address_that_works_is_kept_although_the_member_announces_another(network: Network) -> None:
    network.at["c"] = network.move("c", "z")
    network.blocked = {(1, "c"), (1, "z")}  # a member announces itself while it has no leader
    network.run(1)
    network.blocked = set()
    network.run(3)
    assert network.recorded == {"abc"}


def test_leader_keeps_an_address_that_one_follower_needs(network: Network) -> None:
    network.at["a"] = network.move("a", "x")
    network.blocked = {(1, "a"), (2, "a"), (3, "x")}
    network.lead("a")
    entries = len(network.leader.entries)
    network.run(5)
    assert (network.recorded, len(network.leader.entries)) == ({"abc"}, entries)


def test_member_at_its_former_address_does_not_undo_a_recorded_move(network: Network) -> None:
    members = ((1, "a", True), (2, "b", True), (3, "z", True))
    network.leader.inbox.append(ChangeMembers(0, members))
    network.run(4)
    assert network.leader.recorded == "abz"
    assert "member move 3=c" in network.leader.warnings
    network.move("c", "z")
    network.run(1)
    assert network.recorded == {"abz"}


def test_address_that_only_the_member_has_recorded_is_followed(network: Network) -> None:
    network.blocked = {(1, "b"), (1, "c"), (2, "a"), (3, "a")}
    members = ((1, "x", True), (2, "b", True), (3, "c", True))
    network.leader.inbox.append(ChangeMembers(0, members))
    network.run(2)
    assert network.move("a", "x").recorded == "xbc"
    network.blocked = set()
    network.run(4)
    assert network.recorded == {"xbc"}


def test_copy_of_a_running_member_is_refused(network: Network) -> None:
    network.start(3, "z", network.at["c"])
    with pytest.raises(RefusedError, match="Member 3 is already running at c"):
        network.run(1)


def test_copy_that_cannot_see_the_running_member_does_not_displace_it(network: Network) -> None:
    network.blocked = {(3, "c")}
    network.start(3, "z", network.at["c"])
    network.run(4)
    assert network.recorded == {"abc"}


def test_copy_at_the_former_address_does_not_end_the_moved_member(network: Network) -> None:
    copy = network.at["c"]
    network.move("c", "z")
    network.run(2)
    del network.at["a"], network.at["b"]
    network.start(3, "c", copy)
    network.run(3)


def test_neither_of_two_moved_copies_is_chosen(network: Network) -> None:
    network.start(3, "y", network.move("c", "z"))
    network.run(3)
    assert network.recorded == {"abc"}
    assert "copies of it run at" in network.leader.warnings


def test_copy_without_acknowledged_entries_is_not_followed(network: Network) -> None:
    copy = Process(3, AddressSettings("", {}, (), 0), network.at["c"])
    network.leader.inbox.append(Propose(0, ((0, b"write"),)))
    network.run(0.5)
    del network.at["c"]
    network.start(3, "z", copy)
    network.run(3)
    assert network.recorded == {"abc"}
    assert "outdated copy" in network.leader.warnings
