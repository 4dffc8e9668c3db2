"""A client's list of the groups of a sharded store, and the requests that keep the list current. It
does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.kv.client.known_members import KnownMembers
from engine.kv.messages import GetConfiguration, GetGroups, GetTime, Groups
from engine.kv.sharding import NO_GROUP, ShardConfiguration, number_for
from engine.replica.client import LeaderCache
from engine.sansio import SECOND, Nanos, Send, peer

CONFIGURATION_INTERVAL: Nanos = SECOND // 10
"""Minimum time between two requests for the configuration, and between two searches for a shard."""
_SEARCH_COUNTER = (1 << 46) - 1


def search_number(shard: int) -> int:
    """Return the request number that marks a `GetTime` message as a search for the group that
    serves `shard`."""
    return number_for(_SEARCH_COUNTER, shard)


class KnownStore:
    """What a client has learned about its store: its identity, members and shard configuration. All
    connections of the client share it."""

    identity = ""
    """Identity of a sharded store, "" until it is known."""
    members = KnownMembers()
    configuration: ShardConfiguration | None = None
    """Latest members and shard configuration that any connection has learned. A connection that is
    new, or has lost all its replicas, starts from these."""


class GroupReplicas(LeaderCache):
    """Client endpoints of the replicas of one group of a sharded store, and which of them is
    believed to lead."""

    def __init__(self, group: int, servers: Sequence[str], connected: set[str]) -> None:
        super().__init__(servers)
        self.group, self.connected = group, connected


class GroupDirectory:
    """Client endpoints of all groups of a sharded store, including groups that have left it.
    `seeds` are the addresses that the client was created with."""

    def __init__(
        self, seeds: Sequence[str], connected: set[str], contacted: set[str], store: KnownStore
    ) -> None:
        self.connected, self._contacted, self._store = connected, contacted, store
        self.seeds = GroupReplicas(NO_GROUP, seeds, connected)
        self.configuration: ShardConfiguration | None = None
        self.groups: dict[int, GroupReplicas] = {}
        self.sends: list[Send] = []
        """Messages to send. They must go out before the requests of the same step, so that a
        replica checks the store's identity first."""
        self.refresh_at: Nanos = 0
        """Earliest time at which the shard configuration may be requested again."""
        self._turn = 0

    def _send(self, server: str, message: Any) -> None:
        self._contacted.add(server)
        self.sends.append(Send(peer(server), message))

    # --- endpoints --------------------------------------------------------------------------------

    def adopt(self, configuration: ShardConfiguration) -> bool:
        """Switch to a shard configuration if it is newer than the current one, and return whether
        it was newer."""
        if self.configuration is None:
            self._greet_all()
        elif configuration.number <= self.configuration.number:
            return False
        self.configuration = configuration
        for group, endpoints in configuration.groups.items():
            self._set_endpoints(group, endpoints.clients)
        return True

    def add_former_group(self, group: int, endpoints: tuple[str, ...]) -> None:
        """Remember the client endpoints of a group that has left the store. Do nothing if the
        current configuration lists the group."""
        if self.configuration is None or group not in self.configuration.groups:
            self._set_endpoints(group, endpoints)

    def _set_endpoints(self, group: int, endpoints: tuple[str, ...]) -> None:
        known = self.groups.get(group)
        if endpoints and (known is None or known.servers != endpoints):
            self.groups[group] = GroupReplicas(group, endpoints, self.connected)

    def group_at(self, server: str) -> GroupReplicas | None:
        """Return the group that has a replica at the address `server`, or None."""
        return next((group for group in self.groups.values() if server in group.servers), None)

    # --- identity ---------------------------------------------------------------------------------

    def greet(self, server: str) -> None:
        """Send the expected identity of the store to a newly connected server, so that a replica of
        another store refuses this client's requests."""
        self._send(server, GetGroups(self._store.identity))

    def _greet_all(self) -> None:
        for server in sorted(self.connected):
            self.greet(server)

    def on_groups(self, message: Groups) -> None:
        """Learn the store's identity, and the endpoints of groups that have left it, from a
        `Groups` response.

        Ignore a response that may come from another store. If both the client and the response have
        an identity, the two must be equal. Otherwise the response must list the groups of the known
        shard configuration, with the same endpoints.
        """
        current = self.configuration.groups if self.configuration is not None else {}
        if message.store != self._store.identity or not message.store:
            agrees = all(message.endpoints.get(n) == one.clients for n, one in current.items())
            if not agrees or (self._store.identity and message.store):
                return
            if message.store:
                self._store.identity = message.store
                if self.configuration is not None:
                    self._greet_all()
        for group, endpoints in message.endpoints.items():
            self.add_former_group(group, endpoints)

    # --- requests ---------------------------------------------------------------------------------

    def refresh(self, now: Nanos, servers: Sequence[str] = ()) -> None:
        """Request the shard configuration from one of `servers` (by default all known ones), taking
        them in turn. Do nothing if the last request was sent less than `CONFIGURATION_INTERVAL`
        ago."""
        if now < self.refresh_at:
            return
        self.refresh_at = now + CONFIGURATION_INTERVAL
        if not servers:
            known = [server for group in self.groups.values() for server in group.servers]
            servers = list(dict.fromkeys([*self.seeds.servers, *known]))
        targets = [server for server in servers if server in self.connected] or servers
        self.request_configuration(targets[self._turn % len(targets)])
        self._turn += 1

    def request_configuration(self, server: str) -> None:
        """Ask a server for all groups and for the configuration."""
        self.greet(server)
        self._send(server, GetConfiguration(0, -1))

    def search(self, shard: int, current: LeaderCache) -> None:
        """Find out which group serves a shard: send a `GetTime` for it to the replicas of every
        group except `current`. Only replicas of the serving group answer with the time."""
        for group in self.groups.values():
            if group is not current:
                for server in group.servers:
                    self._send(server, GetTime(search_number(shard)))
