"""Real replicas whose leader stays under any schedule: see `engine.replica.fixed_leader`.

The functions take the admin addresses of those replicas of one group that run and reach each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress

from support import WATCHDOG, eventually

from engine.errors import RefusedError
from engine.replica.client import AdminClient
from engine.testing import TemporaryStore

FIXED_TIMING = ("--timing", "fixed")


def fix_leader(admins: Sequence[str], wanted: str = "") -> str:
    """Return the leader's address once all these replicas follow it; from then on it stays.

    A leader that is not among them is replaced, and leadership is transferred to `wanted`.
    """

    def followed_leader() -> str:
        statuses = {address: client.status() for address, client in clients.items()}
        addresses = {status.member: address for address, status in statuses.items()}
        views = {(status.term, status.leader) for status in statuses.values()}
        member = max(views)[1]
        if member in addresses and len(views) == 1:
            if wanted in ("", addresses[member]):
                return addresses[member]
            transfer(addresses[member], statuses[wanted].member)
        elif member and member not in addresses:
            voters = [status for status in statuses.values() if not status.lost]
            best = max(voters, key=lambda status: status.last).member
            transfer(addresses[best], best)  # fires its timer
        return ""

    def transfer(address: str, member: int) -> None:
        with suppress(RefusedError):  # it is in progress, or done
            clients[address].transfer_leadership(member)

    with ExitStack() as stack:
        clients = {one: stack.enter_context(AdminClient(one, timeout=WATCHDOG)) for one in admins}
        return eventually(followed_leader, f"all to follow {wanted or 'one leader'}")


class FixedLeaderStore(TemporaryStore):
    """A `TemporaryStore` whose leaders stay; `leader` replaces one that is paused or cut off."""

    _replica_flags = FIXED_TIMING

    def leader(self, group: int = 1) -> int:
        return self._fix_leader(group, 0) if self._majority(group) else super().leader(group)

    def elect(self, replica: int) -> int:
        """Make a replica of the majority the leader of its group, and return its number."""
        group = next(number for number in self.groups if replica in self.replicas(number))
        return self._fix_leader(group, replica)

    def _fix_leader(self, group: int, wanted: int) -> int:
        members = self.groups[group]
        numbers = [one for one in self._majority(group) if str(one) not in members.lost_disks]
        admins = {members.admin_address(str(number)): number for number in numbers}
        return admins[fix_leader([*admins], members.admin_address(str(wanted)) if wanted else "")]
