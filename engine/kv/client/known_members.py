"""Members of a store as a client knows them, and the addresses at which it reaches them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from engine.record import Record
from engine.replica.address_messages import Members


class KnownMembers(Record):
    """What a client knows about the members of its store. It is immutable, so that threads can
    share it; each update returns a new record."""

    commit: int = -1
    """Commit index of the replica that sent the newest member list. A list with a lower index is
    outdated."""
    endpoints: Mapping[int, str] = {}
    """Client endpoint of each member, "" if it is unknown. Empty for a sharded store."""
    detours: Mapping[str, tuple[int, str]] = {}
    """Addresses at which a member has answered although they differ from its own endpoint, such as
    a proxy, a forwarded port or another host name. Each maps to (member ID, that member's
    endpoint)."""
    retired: frozenset[str] = frozenset()
    """Addresses that the client was created with, but no longer uses because their members have
    left or moved."""
    keys: Mapping[str, str] = {}
    """Public keys of the replicas (`Members.keys`), by the address of the replica that has sent
    them."""

    def addresses(self) -> list[str]:
        """Return the address to use for each member. If a member has answered through a proxy or
        under another name, that address is used, since its own endpoint may be unreachable from
        here."""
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
        """Return whether `report` lists a member that is already known. If so, it comes from the
        same store, since member IDs are random and never reused."""
        return any(member in self.endpoints for member, _ in report.endpoints)

    def with_report(self, server: str, report: Members, given: Sequence[str]) -> KnownMembers:
        """Return a copy that is updated with the member list `report`, which came from `server`. An
        outdated list only fills in missing endpoints. `given` are the addresses that the client was
        created with."""
        # Ignore endpoints of another scheme: a socket path sent by a remote replica could lead to
        # any local socket, which no key authenticates.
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
        """Return a copy which records that `member` has answered at `server`, one of the addresses
        that the client was created with."""
        detours = {**self.detours, server: (member, self.endpoints[member])}
        if server == self.endpoints[member]:
            del detours[server]
        return self._replace(detours=detours)
