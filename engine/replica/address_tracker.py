"""Finds members that have moved to a new address, and records the new addresses in the Raft log.

A member that may have moved announces its addresses to the other members. It contacts them at the
addresses given by its log, by `--initial` and by other members' replies. The receiver probes the
announced addresses and the one that it has used so far, and chooses by these rules:

* The address in use is kept as long as the member replies there. So outdated parameters and copies
  of a data directory displace no running member, and no address changes back and forth.
* The address in use can be replaced only by one that the member itself has announced.
* A member that replies at the address in its own log has not moved. If the group has recorded
  another address since, this is an old copy, or a member that the operator is about to move.

The chosen address is a local override (`Membership.set_route`) until the leader has recorded it
with an ordinary membership change. Raft's messages name their receiver, so a message that arrives
at the wrong member is simply dropped. A group that has a leader and no moved member sends none of
these messages.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from engine.errors import RefusedError
from engine.raft.leader import Leader
from engine.raft.membership import LEARNER
from engine.record import Record
from engine.replica.address_messages import FindMember, MemberFound
from engine.sansio import PEER, SECOND, Link, Nanos, Send, peer
from engine.terminal import quote

if TYPE_CHECKING:
    from engine.raft.node import Raft

PROBE_INTERVAL: Nanos = SECOND // 8
SILENCE: Nanos = 3 * SECOND // 4
REPLIES_MIN = 3
"""Number of replies needed from a member's new address before its old address is given up. The old
address must also have been silent for `SILENCE`. A member that is merely slow does not meet both
conditions, since it is equally slow at both addresses."""
FORGET_AFTER: Nanos = 3 * SECOND
"""Time after which an announced address is forgotten, unless the member announces it again."""
LEADERLESS_DELAY: Nanos = SECOND
"""Time without a leader after which a member announces its addresses to the other members, even if
it has not moved."""
ADDRESSES_MAX = 8
"""Maximum number of announced addresses that are probed for one member."""


class AddressSettings(Record):
    """Start parameters of a replica that concern the addresses for peers."""

    listening: str
    """Address that this member advertises or listens on; "" for a wildcard."""
    expected: Mapping[int, str]
    """Addresses of the members according to `--initial`, which may be outdated."""
    pinned: Collection[str]
    """Addresses that `--via` maps to a proxy or tunnel. They are never replaced by an address that
    a member announces."""
    process: int
    """Random number that identifies this process, to distinguish it from one that runs on a copy of
    the same data directory."""


class Notice(Record):
    """Line for the operator's log."""

    text: str
    is_warning: bool = False


class _Search:
    """State of the search for the current address of one member, which has announced that it may
    have moved."""

    def __init__(self) -> None:
        self.announced: dict[str, Nanos] = {}
        """Time of the last announcement of each address, the preferred address first."""
        self.reached = ""
        """Address that this replica uses for the member, once the member has replied there; ""
        until then."""
        self.replies: dict[str, list[MemberFound]] = {}
        """Replies that the member has sent from addresses other than the one that this replica uses
        for it, by address. A reply from the address in use clears them."""
        self.first_reply_at: Nanos = 0


class AddressTracker:
    """Keeps the addresses of a group's members current; logic without I/O."""

    def __init__(self, raft: Raft, settings: AddressSettings) -> None:
        self._raft, self._settings = raft, settings
        self.notices: list[Notice] = []
        """Lines that the caller has yet to log."""
        self.due_at: Nanos = 0
        """Time at which the caller should next call `probes` and `change`."""
        self._searches: dict[int, _Search] = {}
        self._hints: dict[int, str] = {}
        """Addresses of the members according to the last reply of another member."""
        self._leader_seen_at: Nanos | None = None
        self._reached_at: dict[int, str] = {}
        """Address at which each follower reaches this member, while it is the leader."""
        self._reached_in = (0, "")
        """Raft term, and this member's address in the log, for which the followers have reported
        where they reach it (`_reached_at`). If either changes, those reports are dropped."""
        self._warnings: dict[int, str] = {}

    # --- this member -----------------------------------------------------------------------------

    def _recorded(self, member: int) -> str:
        """Return the address of a member in the log; "" if it is not a member."""
        found = self._raft.membership.current.member(member)
        return "" if found is None else found.address

    def _new_addresses(self) -> tuple[str, ...]:
        """Return the addresses at which the others should look for this member, the preferred one
        first. They come from its start parameters, and differ from its address in the Raft log.
        Return () if it has not moved."""
        settings, node_id = self._settings, self._raft.node_id
        recorded = self._recorded(node_id)
        if recorded == settings.listening or recorded in settings.pinned:
            return ()
        # `--initial` comes first because it may have a host name, which outlasts an IP address.
        addresses = dict.fromkeys((settings.expected.get(node_id, ""), settings.listening))
        return tuple([address for address in addresses if address not in ("", recorded)])

    def _note_leader(self, now: Nanos) -> None:
        """Record whether there is a leader, and discard the addresses reported by other members if
        they may be outdated."""
        raft = self._raft
        if raft.leader or self._leader_seen_at is None:
            self._leader_seen_at, self._hints = now, {}
        state = raft.term, self._recorded(raft.node_id)
        if self._reached_in != state or raft.leader != raft.node_id:
            self._reached_in, self._reached_at = state, {}

    def _must_announce(self, now: Nanos) -> bool:
        raft = self._raft
        recorded = self._recorded(raft.node_id)
        if raft.leader not in (0, raft.node_id):
            return False
        if not recorded:  # it may have moved after it was added, and before its first entry
            return not raft.membership.links and raft.node_id in self._settings.expected
        if self._new_addresses():
            return recorded not in self._reached_at.values()
        return now - (self._leader_seen_at or 0) >= LEADERLESS_DELAY

    def _announcements(self) -> list[Send]:
        settings, node_id = self._settings, self._raft.node_id
        own = tuple(filter(None, (*self._new_addresses(), self._recorded(node_id))))
        expected = {member: peer(one) for member, one in settings.expected.items()}
        sends = []
        for member, link in (self._raft.membership.links or expected).items():
            addresses = {link.principal}
            if link.principal not in settings.pinned:
                addresses.add(self._hints.get(member, ""))
                if member != node_id:
                    addresses.add(settings.expected.get(member, ""))
            addresses -= {"", settings.listening}
            # A message addressed to this member itself detects a running copy of it.
            message = FindMember(node_id, member, own if member != node_id else ())
            sends += [Send(peer(one), message) for one in sorted(addresses)]
        return sends

    # --- messages --------------------------------------------------------------------------------

    def probes(self, now: Nanos) -> list[Send]:
        """Return the `FindMember` messages to send now. Some announce this member's own addresses,
        if the others may be unable to reach it. The others check at which address each member that
        may have moved replies."""
        self.due_at = now + PROBE_INTERVAL
        self._note_leader(now)
        sends = self._announcements() if self._must_announce(now) else []
        links = self._raft.membership.links
        for member, search in list(self._searches.items()):
            recent = [item for item in search.announced.items() if now - item[1] < FORGET_AFTER]
            search.announced = dict(recent)
            if not recent or member not in links:
                del self._searches[member]
                continue
            addresses = (links[member].principal, self._recorded(member), *search.announced)
            probe = FindMember(self._raft.node_id, member)
            sends += [Send(peer(address), probe) for address in dict.fromkeys(addresses)]
        return sends

    def on_find(self, request: FindMember, now: Nanos) -> MemberFound | None:
        """Handle a `FindMember` message and return the reply, or None if it is addressed to another
        member."""
        raft, membership = self._raft, self._raft.membership
        if request.to != raft.node_id:
            return None
        recorded = self._recorded(request.sender)
        if request.addresses and recorded and recorded not in self._settings.pinned:
            announced = self._searches.setdefault(request.sender, _Search()).announced
            for address in request.addresses:
                if address in announced or len(announced) < ADDRESSES_MAX:
                    announced[address] = now
        search = self._searches.get(request.sender)
        reached = "" if search is None else search.reached
        index = max(membership.index, raft.log.base)
        return MemberFound(
            raft.node_id,
            request.sender,
            self._settings.process,
            self._recorded(raft.node_id),
            index,
            raft.log.term(index),
            *raft.log.end,
            raft.missing_until is not None,
            raft.leader,
            tuple([(member, link.principal) for member, link in membership.links.items()]),
            recorded if recorded in self._settings.pinned else reached,
        )

    def on_found(self, link: Link, reply: MemberFound, now: Nanos) -> None:
        """Handle the reply to a `FindMember` message. Raises RefusedError if the reply shows that
        another process already runs as this member."""
        raft, member = self._raft, reply.sender
        if reply.to != raft.node_id or link.role != PEER or member not in raft.membership.links:
            return
        if member == raft.node_id:
            if reply.process != self._settings.process:
                raise RefusedError(
                    f"Member {member} is already running at {link.principal}, so this data "
                    "directory is a copy: stop that process if the member is to move here, and "
                    "otherwise do not start the copy again."
                )
            return
        for other, address in reply.members:
            # Only the leader's view may end this process, so that two copies do not end each other.
            if other in raft.membership.links and (other != raft.node_id or reply.leader == member):
                self._hints[other] = address
        if reply.reaches and raft.leader == raft.node_id:
            self._reached_at[member] = reply.reaches
        if (search := self._searches.get(member)) is not None:
            self._on_search_reply(search, link.principal, reply, now)

    # --- other members ---------------------------------------------------------------------------

    def _on_search_reply(
        self, search: _Search, address: str, reply: MemberFound, now: Nanos
    ) -> None:
        member, membership = reply.sender, self._raft.membership
        if address == membership.links[member].principal:
            search.reached, search.replies = address, {}
            return
        if not search.replies:
            search.first_reply_at = now
        replies = search.replies.setdefault(address, [])
        replies.append(reply)
        if now - search.first_reply_at < SILENCE or len(replies) < REPLIES_MIN:
            return
        latest = {address: replies[-1] for address, replies in search.replies.items()}
        search.reached, search.replies = "", {}
        if chosen := self._choose(member, latest, tuple(search.announced)):
            old = membership.links[member].principal
            self.notices.append(Notice(f"member moved: {member} is at {chosen}, not at {old}"))
            self._warnings.pop(member, None)
            membership.set_route(member, chosen)
            search.reached = chosen

    def _choose(
        self, member: int, replies: Mapping[str, MemberFound], announced: Sequence[str]
    ) -> str:
        """Choose a new address for a member that no longer replies at the address in use, from its
        `replies` at other addresses. Return "" if none is acceptable."""
        recorded, reply = self._recorded(member), next(iter(replies.values()))
        places = " and ".join(replies)
        if len({one.process for one in replies.values()}) > 1:
            return self._reject(member, f"copies of it run at {places}; stop all but one")
        if recorded in replies:
            return recorded
        if self._lacks_acknowledged_entries(reply):
            return self._reject(member, f"the data directory at {places} is an outdated copy")
        if reply.recorded not in replies:
            return next((address for address in announced if address in replies), "")
        if self._is_superseded(reply):
            return self._reject(
                member,
                f"it was moved to {recorded}, but runs at its former address; unless that is an "
                "outdated copy, run `engine raft member move "
                f"{quote(member)}={quote(reply.recorded)}`",
            )
        return reply.recorded

    def _lacks_acknowledged_entries(self, reply: MemberFound) -> bool:
        role = self._raft.role
        if type(role) is not Leader or reply.is_damaged:
            return False
        return reply.last_index < role.match_index(reply.sender)

    def _is_superseded(self, reply: MemberFound) -> bool:
        """Return whether this member's log already has the membership entry from which the sender
        of `reply` takes its addresses. If so, this member's view of the addresses is at least as
        new as the sender's."""
        log = self._raft.log
        index = reply.recorded_index
        return index < log.base or (index <= log.last and log.term(index) == reply.recorded_term)

    def _reject(self, member: int, reason: str) -> str:
        if self._warnings.get(member) != reason:
            self._warnings[member] = reason
            self.notices.append(Notice(f"member not moved: {member}: {reason}", is_warning=True))
        return ""

    # --- the log ---------------------------------------------------------------------------------

    def change(self) -> tuple[tuple[int, str, bool], ...] | None:
        """Return the member list for a membership change that records the addresses of moved
        members. Return None if no member has moved, or if this member is not the leader."""
        raft, leader = self._raft, self._raft.role
        if type(leader) is not Leader:
            return None
        routes = raft.membership.routes
        moved = {member: routes[member] for member in routes if self._has_replied(leader, member)}
        # Only followers can tell where the leader is reached: it may not reach its own public
        # address, and does reach a private one.
        reached = self._reached_at.values()
        if reached and self._recorded(raft.node_id) not in reached:
            for address in reversed(self._new_addresses()):
                if address in reached:
                    moved[raft.node_id] = address
        if not moved:
            return None
        members = raft.membership.current.members
        return tuple([(m.id, moved.get(m.id, m.address), m.role != LEARNER) for m in members])

    def _has_replied(self, leader: Leader, member: int) -> bool:
        """Return whether a member is alive and has acknowledged entries of this leader, which
        proves that the address used for it is current."""
        return leader.match_index(member) > 0 and leader.is_alive(member)
