"""Members of a store as a client knows them, and the addresses at which it reaches them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from engine.record import Record
from engine.replica.address_messages import Members


class KnownMembers(Record):
    """Knowledge of one moment. It is never changed, so that threads can pass it to each other."""

    commit: int = -1
    """Commit index of the replica whose list this is."""
    endpoints: Mapping[int, str] = {}
    """Client endpoint of each member, "" if it is unknown. Empty for a sharded store."""
    detours: Mapping[str, tuple[int, str]] = {}
    """Member and its endpoint, by a different address at which it has answered: that of a proxy or
    a forwarded port, or another name of its host."""
    retired: frozenset[str] = frozenset()
    """Given addresses that were the endpoints of members which have left or moved."""
    keys: Mapping[str, str] = {}
    """Keys of replicas (`Members.keys`), by the address of the replica that has listed them."""

    def addresses(self) -> list[str]:
        """Return the addresses of the members. A detour takes the place of an endpoint, which the
        client may be unable to reach."""
        detours = {
            address: (member, endpoint)
            for address, (member, endpoint) in self.detours.items()
            if self.endpoints.get(member) == endpoint
        }
        direct = [
            one[1] for one in self.endpoints.items() if one[1] and one not in detours.values()
        ]
        return [*detours, *direct]

    def shares_member(self, report: Members) -> bool:
        """Return whether a list is one of this store. Member IDs are random, and never reused."""
        return any(member in self.endpoints for member, _ in report.endpoints)

    def with_report(self, server: str, report: Members, given: Sequence[str]) -> KnownMembers:
        """Return the knowledge after a list from a replica of this store. An outdated list only
        adds endpoints that were missing."""
        # A path from another machine may lead to any local socket, which no key authenticates.
        scheme = server.partition(":")[0]
        listed = {member: one if one.startswith(scheme) else "" for member, one in report.endpoints}
        if report.commit >= self.commit:
            endpoints = {
                member: listed[member] or self.endpoints.get(member, "") for member in listed
            }
        else:
            endpoints = {
                member: one or listed.get(member, "") for member, one in self.endpoints.items()
            }
        if report.sender in endpoints and listed.get(report.sender):
            endpoints[report.sender] = listed[report.sender]
        retired = {*self.retired, *self.endpoints.values()} - {*endpoints.values()}
        return self._replace(
            commit=max(self.commit, report.commit),
            endpoints=endpoints,
            retired=frozenset(retired.intersection(given)),
        )

    def with_answer(self, server: str, member: int) -> KnownMembers:
        """Return the knowledge after a known member has answered at a given address."""
        detours = {**self.detours, server: (member, self.endpoints[member])}
        if server == self.endpoints[member]:
            del detours[server]
        return self._replace(detours=detours)
