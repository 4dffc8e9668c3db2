"""Membership of a group, and its quorums.

A `Configuration` is the content of an entry. A member uses the latest one in its log, committed or
not (Raft, 6). A change of one voter takes one step: any majorities before and after it share a
member. Larger changes use a joint configuration, in which every decision needs a majority of the
old voters and a majority of the new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.record import Record
from engine.sansio import PEER, Link, peer
from engine.wire.codec import decode_as, encode, register_message

VOTER = "voter"
LEARNER = "learner"
"""Member that receives the log but does not vote."""
JOINING = "joining"
"""Learner that is promoted to a voter once it has caught up."""
LEAVING = "leaving"
"""Voter that belongs only to the old half of a joint configuration."""

_KIND = 140


class Member(Record):
    """Member with its address and role. An `id` is never reused."""

    id: int
    address: str
    role: str


@register_message(_KIND)
class Configuration(Record):
    """Configuration of a group: all members by ID. In a joint one, `outgoing` are the old
    voters."""

    members: tuple[Member, ...] = ()
    outgoing: tuple[int, ...] = ()

    @property
    def voters(self) -> tuple[int, ...]:
        return tuple([member.id for member in self.members if member.role == VOTER])

    @property
    def joint(self) -> bool:
        return bool(self.outgoing)

    def member(self, number: int) -> Member | None:
        return next((member for member in self.members if member.id == number), None)


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration as the body of an entry."""
    return encode(configuration)[1]


def decode_configuration(body: bytes) -> Configuration:
    """Decode a configuration from the body of a log entry. An empty body gives a configuration
    without members. Raises DecodeError."""
    return decode_as(Configuration, body) if body else Configuration()


def initial_configuration(addresses: dict[int, str]) -> Configuration:
    """Return the first configuration of a group, in which all members vote."""
    members = [Member(number, address, VOTER) for number, address in sorted(addresses.items())]
    return Configuration(tuple(members))


def requested_configuration(
    current: Configuration, wanted: Iterable[tuple[int, str, bool]]
) -> Configuration:
    """Return the configuration that the leader appends to start a membership change. `wanted` lists
    the requested members as (ID, address, whether it votes).

    New voters start as learners.
    """
    members = []
    for number, address, votes in sorted(wanted):
        member = current.member(number)
        if not votes:
            role = LEARNER
        elif member is None or member.role == JOINING:
            role = JOINING
        else:
            role = VOTER
        members.append(Member(number, address, role))
    return next_configuration(current, Configuration(tuple(members)))


def next_configuration(current: Configuration, wanted: Configuration) -> Configuration:
    """Return the configuration to append next on the way to `wanted`. That is `wanted` itself if at
    most one voter changes, and otherwise the joint configuration of both."""
    before, after = set(current.voters), set(wanted.voters)
    if len(before ^ after) <= 1:
        return wanted
    remaining = {member.id for member in wanted.members}
    leaving = [
        member._replace(role=LEAVING)
        for member in current.members
        if member.role == VOTER and member.id not in remaining
    ]
    members = sorted([*wanted.members, *leaving])
    return Configuration(tuple(members), current.voters)


def leave_joint(joint: Configuration) -> Configuration:
    """Return the configuration that follows a joint configuration: its members without the leaving
    voters."""
    return Configuration(tuple([m for m in joint.members if m.role != LEAVING]))


def with_learner_promoted(current: Configuration, number: int) -> Configuration:
    """Return the configuration with this learner promoted to a voter."""
    members = [m._replace(role=VOTER) if m.id == number else m for m in current.members]
    return Configuration(tuple(members))


def _remaining_routes(
    routes: dict[int, str], previous: Configuration, current: Configuration
) -> dict[int, str]:
    """Return the address overrides (`Membership.routes`) that still apply after a configuration
    change. An override is dropped if its member is gone, if the member's configured address has
    changed, or if that address equals the override."""
    before = {member.id: member.address for member in previous.members}
    return {
        number: routes[number]
        for number, address, _ in current.members
        if number in routes and before.get(number) == address != routes[number]
    }


class Membership:
    """Membership of a group according to one member's log: the configuration at the start of the
    log, and those in later entries. The latest one is in force.

    `node_id` is the ID of the member that owns the log. It need not be part of any configuration.
    """

    def __init__(self, node_id: int, base: Configuration) -> None:
        self.node_id = node_id
        self._history: list[tuple[int, Configuration]] = [(0, base)]
        self.current = base
        self.routes: dict[int, str] = {}
        """Addresses that override the configured ones, for members that have moved. An override
        ends when a configuration changes the member's address."""
        self._apply_latest()

    @property
    def index(self) -> int:
        """Return the log index of the current configuration; 0 if it precedes the first entry that
        the log still has."""
        return self._history[-1][0]

    def index_before(self, index: int) -> int:
        """Return the index of the configuration that was in force just before this index."""
        return next(i for i, _ in reversed(self._history) if i < index)

    def append(self, index: int, configuration: Configuration) -> None:
        self._history.append((index, configuration))
        self._apply_latest()

    def truncate(self, first: int) -> None:
        """Drop the configurations in the log entries from index `first` on, after the log was
        truncated there."""
        while self._history[-1][0] >= first and len(self._history) > 1:
            self._history.pop()
        self._apply_latest()

    def compact(self, index: int) -> None:
        """Forget the configurations in the log entries up to `index`, which a snapshot now covers.
        Keep only the one that was in force at `index`."""
        later = [entry for entry in self._history if entry[0] > index]
        self._history = [(0, self.configuration_at(index)), *later]
        self._apply_latest()

    def reset(self, base: Configuration) -> None:
        self._history = [(0, base)]
        self._apply_latest()

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration in force at this index."""
        return next(c for i, c in reversed(self._history) if i <= index)

    def member_at(self, link: Link) -> int:
        """Return the member at the other end of an outgoing connection; 0 if there is none."""
        if link.role != PEER:
            return 0
        return next((m for m, to in self.links.items() if to.principal == link.principal), 0)

    def set_route(self, member: int, address: str) -> None:
        """Send the messages for a member to this address instead of that in the configuration."""
        self.routes[member] = address
        self._apply_latest()

    def may_campaign(self, commit: int) -> bool:
        """Return whether this member may become a candidate: it must be a voter in the
        configuration at index `commit`, or in a later one. A voter whose removal is not committed
        yet still qualifies, since it may be the only member with all entries (thesis, 4.2.2)."""
        return self.is_voter or any(
            self.node_id in (*old.voters, *old.outgoing)
            for old in (self.configuration_at(commit), *(c for i, c in self._history if i > commit))
        )

    def _apply_latest(self) -> None:
        previous, current = self.current, self._history[-1][1]
        self.current = current
        if self.routes:
            self.routes = _remaining_routes(self.routes, previous, current)
        self.voters = current.voters
        self.outgoing = current.outgoing
        self.all_voters = tuple(sorted({*self.voters, *self.outgoing}))
        """All voters, without duplicates. In a joint configuration these are both the old and the
        new ones."""
        self.is_voter = self.node_id in self.all_voters
        is_joining = any(member.role == JOINING for member in current.members)
        self.in_transition = current.joint or is_joining or not self.is_voter
        """True if this member, as the leader, has further steps of a membership change to take."""
        self.links = {m.id: peer(self.routes.get(m.id, m.address)) for m in current.members}
        self.peers = tuple([member.id for member in current.members if member.id != self.node_id])

    def has_quorum(self, agrees: Callable[[int], bool]) -> bool:
        """Return whether the members for which `agrees` is true are a majority of the voters. A
        joint configuration needs a majority of both the old and the new voters."""
        voters, outgoing = self.voters, self.outgoing
        if outgoing and 2 * sum(map(agrees, outgoing)) <= len(outgoing):
            return False
        return 2 * sum(map(agrees, voters)) > len(voters)

    def quorum_index(self, value: Callable[[int], int]) -> int:
        """Return the largest number that a quorum of voters has reached, where `value(member)` is
        each voter's number, such as its match index. With three voters at 5, 7 and 9, that is 7.
        Return 0 if there are no voters."""
        voters, outgoing = self.voters, self.outgoing
        if not voters:
            return 0
        reached = sorted(map(value, voters))[(len(voters) - 1) // 2]
        if outgoing:
            return min(reached, sorted(map(value, outgoing))[(len(outgoing) - 1) // 2])
        return reached
