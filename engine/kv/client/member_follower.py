"""Tracks the membership of a store for a client. It sits between the client's sockets and its core,
and does no I/O.

The client subscribes to the member list on each connection (`engine.replica.address_publisher`).
From these lists it learns the endpoints and keys of new replicas, and forgets removed ones.

Once the members are known, a new connection is hidden from the core until its replica has
identified itself as one of them. So a different store at a reused address gets no request. The
exception is a *successor*, such as a store restored from a backup: a store with new members, all at
addresses of the old one, is accepted while no old member answers.

A replica that answers requests but never sends its member list runs an unsupported release
(`engine.kv.upgrade_rule`). Its answers are dropped, so the client sends it no write.

A sharded store lists its endpoints and its identity in its configuration (`GroupDirectory`). There,
the member lists only supply keys, and signal that the configuration has changed.
"""

from __future__ import annotations

from collections.abc import Sequence

from engine.errors import EngineError
from engine.kv.client.group_directory import KnownStore
from engine.kv.client.known_members import KnownMembers
from engine.kv.client.routing_core import RoutingCore
from engine.kv.messages import GetTime, Time
from engine.kv.sharding import StoreEndpoints
from engine.kv.upgrade_rule import UNANSWERED_PROBES, mixture_error
from engine.replica.address_messages import GetMembers, Members
from engine.sansio import NEVER, SECOND, Event, LinkChanged, Nanos, Received, Send, peer

RENEW_INTERVAL: Nanos = 30 * SECOND
"""Interval at which the client repeats its subscriptions to the member list. This also keeps idle
connections open."""
RETRY_INTERVAL: Nanos = SECOND // 4
GRACE: Nanos = SECOND
"""Time that the client waits before it turns to other replicas or addresses. It waits this long for
an answer at the addresses that it was created with, before it also uses the members' own endpoints.
It also waits this long for a known member, before it accepts a restored store at the same
addresses."""
PROBE = 1
"""Number of the `GetTime` requests that follow a request for the member list."""
WATCHED_GROUPS = 2
"""Number of the groups of a sharded store to which an idle client stays connected."""


class MemberFollower:
    """Keeps a client core's list of servers in step with the store's membership. `given` are the
    addresses that the client was created with.

    The caller passes all events through `step`, and also calls it at `due_at`. Afterwards it sends
    the messages in `sends`, and closes the connections in `unused`.
    """

    def __init__(self, core: RoutingCore, given: Sequence[str], store: KnownStore) -> None:
        self._core, self._given, self._store = core, tuple(given), store
        self.known = KnownMembers()
        self.due_at: Nanos = 0
        self.sends: list[Send] = []
        self.unused: list[str] = []
        """Addresses whose connections are to be closed."""
        self._may_be_pinned = len(given) == 1 and not isinstance(given, StoreEndpoints)
        self._senders: dict[str, int] = {}
        """ID of the member at each connected address; 0 until it has answered."""
        self._probes: dict[str, int] = {}
        """Number of probes that each connected replica has answered without its member list."""
        self.refusals: dict[str, EngineError] = {}
        """Error for each connected address whose replica runs an unsupported release."""
        self._held: dict[str, Members | None] = {}
        """Connections that may not be used for requests yet, because their replica is not known to
        be a member, each with the last member list that it has sent."""
        self._held_since: Nanos = NEVER
        """Time since which all open connections have been to replicas that are not known
        members."""
        self._learns_from: Nanos = 0
        self._renew_at: Nanos = NEVER

    @property
    def _is_sharded(self) -> bool:
        return self._core.configuration is not None or self._core.plain.store_is_sharded

    def step(self, now: Nanos, events: list[Event]) -> list[Event]:
        """Handle member lists and connection changes, and return the events to pass on to the core.
        Events of connections to unverified replicas are withheld."""
        if now < self.due_at and not self._held and not self._probes:
            for event in events:
                if type(event) is not Received or type(event.message) is Members:
                    break
            else:
                return events
        passed: list[Event] = []
        for event in events:
            if type(event) is LinkChanged:
                self._on_link_change(now, event, passed)
            elif type(event) is Received:
                self._on_message(now, event, passed)
        if self._held:
            self._check_held(now, passed)
        if not self._senders:
            self._catch_up(now)
        if now >= self.due_at:
            self._update_servers(now, passed)
            self._subscribe(now)
            self._share()
        return passed

    # --- input ------------------------------------------------------------------------------------

    def _on_link_change(self, now: Nanos, event: LinkChanged, passed: list[Event]) -> None:
        server, self._held_since = event.link.principal, NEVER
        self._forget_probes(server)
        if event.up:
            self._senders[server] = self._probes[server] = 0
            if self.known.endpoints and not self._is_sharded:
                self._held[server] = None
            self._ask(server)
            self._renew_at = min(self._renew_at, now + RENEW_INTERVAL)
            wait_until = now + RETRY_INTERVAL if self._held else NEVER
            self.due_at = min(self.due_at, self._renew_at, wait_until)
        elif self._senders.pop(server, None) is None:
            return
        if server not in self._held:
            passed.append(event)
        elif not event.up:
            del self._held[server]

    def _on_message(self, now: Nanos, event: Received, passed: list[Event]) -> None:
        server, message = event.link.principal, event.message
        if server not in self._senders:
            return
        if type(message) is Members:
            self._senders[server] = message.sender
            self._forget_probes(server)
            if server in self._held:
                self._held[server] = message
            self._on_members(now, server, message, passed)
        elif server in self._probes:
            if type(message) is Time and message.number == PROBE:
                self._probes[server] += 1
            if self._probes[server] < UNANSWERED_PROBES:
                self._probe(server)
            else:
                self.refusals[server] = mixture_error(f"The replica at {server}")
        elif server not in self._held:
            passed.append(event)

    def _probe(self, server: str) -> None:
        self._ask(server)
        self.sends.append(Send(peer(server), GetTime(PROBE)))

    def _forget_probes(self, server: str) -> None:
        self._probes.pop(server, None)
        self.refusals.pop(server, None)

    def _on_members(self, now: Nanos, server: str, report: Members, passed: list[Event]) -> None:
        before = self.known
        is_ours = before.shares_member(report)
        if self._is_sharded or (report.configuration >= 0 and (is_ours or not before.endpoints)):
            self._core.on_configuration_number(server, report.configuration)
            self._learn_keys(server, report.keys, self._core.group_servers())
            self._share()
            self.due_at = min(self.due_at, now + RETRY_INTERVAL)  # after the configuration arrives
            return
        is_first = not before.endpoints and report.sender in dict(report.endpoints)
        if not is_ours and (not is_first or (self._may_be_pinned and report.endpoints[1:])):
            return
        self.known = before.with_report(server, report, self._given)
        if report.sender in self.known.endpoints:
            self._note_answer(server, report.sender)
            self._learn_keys(server, report.keys, self.known.addresses())
        if is_first and self.known.detours:
            self._learns_from = now + GRACE
        for address, member in self._senders.items():
            was_removed = member in before.endpoints and member not in self.known.endpoints
            if was_removed and address not in self._held:
                self._held[address] = None
                passed.append(LinkChanged(peer(address), False))
        self.due_at = now

    def _note_answer(self, server: str, member: int) -> None:
        self._core.plain.leader_cache.addresses[member] = server
        if server in self._given:
            self.known = self.known.with_answer(server, member)

    def _learn_keys(self, server: str, keys: str, current: Sequence[str]) -> None:
        """Trust the public keys of replicas that `server` has sent. If `server` is among the
        `current` addresses, also forget the keys that came from servers which no longer are."""
        lists = self.known.keys
        if server in current:
            lists = {address: lists[address] for address in lists if address in current}
        self.known = self.known._replace(keys={**lists, server: keys})

    # --- other connections of the client ----------------------------------------------------------

    def _share(self) -> None:
        if any(self._senders.values()):
            self._store.members = self.known
            self._store.configuration = self._core.configuration or self._store.configuration

    def _catch_up(self, now: Nanos) -> None:
        """Adopt the member list and the shard configuration that the client's other connections
        have learned. This is needed while this connection reaches no replica."""
        members, configuration = self._store.members, self._store.configuration
        if members is not self.known and members.commit >= self.known.commit:
            self.known, self.due_at = members, now
        if configuration is not None:
            self._core.adopt(configuration)

    # --- connections ------------------------------------------------------------------------------

    def _check_held(self, now: Nanos, passed: list[Event]) -> None:
        """Release the new connections whose replicas have turned out to be members of the store, by
        appending their "connected" events to `passed`. Until then a connection is hidden from the
        client, so that it sends no request to another store.

        If no member has answered for `GRACE`, accept a store with new members at the old addresses,
        such as one restored from a backup.
        """
        if len(self._held) < len(self._senders):
            self._held_since = NEVER
        elif now - (since := min(self._held_since, now)) < GRACE:
            self._held_since = since
        elif server := next(filter(self._is_successor, self._held), ""):
            self.known, self.due_at = KnownMembers(keys=self.known.keys), now
            if (report := self._held[server]) is not None:
                self._on_members(now, server, report, passed)
        for server in [*self._held]:
            if (member := self._senders[server]) in self.known.endpoints:
                self._note_answer(server, member)
            elif self.known.endpoints and not self._is_sharded:
                continue
            del self._held[server]
            self._held_since, self.due_at = NEVER, now
            passed.append(LinkChanged(peer(server), True))

    def _is_successor(self, server: str) -> bool:
        report, addresses = self._held[server], self.known.addresses()
        if report is None or server not in addresses:
            return False
        endpoints = dict(report.endpoints)
        ours = {"", *addresses, *self.known.endpoints.values()}
        is_new = report.sender in endpoints and not self.known.shares_member(report)
        return is_new and ours.issuperset(endpoints.values())

    def _update_servers(self, now: Nanos, passed: list[Event]) -> None:
        """Give the client core the current addresses of the members, and mark the connections to
        all other addresses for closing. Do nothing in a sharded store."""
        if self._is_sharded:
            return
        servers = [server for server in self._given if server not in self.known.retired]
        if now >= self._learns_from:
            servers += self.known.addresses()
        for server in self._core.use_servers(tuple(dict.fromkeys(servers)) or self._given):
            self.unused.append(server)
            if self._senders.pop(server, None) is not None and server not in self._held:
                passed.append(LinkChanged(peer(server), False))
            self._held.pop(server, None)
            self._forget_probes(server)

    def _subscribe(self, now: Nanos) -> None:
        """Connect to the members that are not connected yet, and repeat the subscriptions to the
        member list that are due."""
        if self._is_sharded:
            watched = self._core.group_servers(WATCHED_GROUPS)
        else:
            watched = self.known.addresses() if now >= self._learns_from else []
        if now >= self._renew_at:
            self._renew_at = now + RENEW_INTERVAL
            servers = watched or [*self._given]
        else:
            servers = [server for server in watched if server not in self._senders]
        silent = [server for server in self._held if not self._senders[server]]
        for server in dict.fromkeys(servers):
            self._ask(server)
        for server in silent:
            self._probe(server)
        self.due_at = min(self._renew_at, self._learns_from if now < self._learns_from else NEVER)
        if silent:
            self.due_at = now + RETRY_INTERVAL

    def _ask(self, server: str) -> None:
        """Ask `server` for its member list and for all later changes of it. Sending this opens a
        connection if there is none."""
        self._core.contacted.add(server)
        self.sends.append(Send(peer(server), GetMembers()))
