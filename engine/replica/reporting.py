"""Readiness of a replica process, and its reports to the outside: HTTP probes and systemd."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from engine.raft.follower import Follower
from engine.raft.leader import Leader
from engine.raft.node import LONG_AGO, Raft
from engine.record import Record
from engine.replica.config import ReplicaConfig
from engine.runtime.health import Health
from engine.runtime.probe_server import ProbeServer
from engine.runtime.systemd import SystemdNotifier
from engine.sansio import SECOND, Nanos

LAG_MAX: Nanos = SECOND
"""A replica is ready if it has applied all entries that were committed at least this long ago. Some
lag must be allowed, since under load a replica is always slightly behind."""


class Readiness:
    """Readiness check: decides from regular samples whether a replica can serve."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._sample = (0, LONG_AGO)
        """The commit index seen at an earlier check, and the time of that check. A new sample is
        taken once this index has been applied."""
        self._current_as_of = LONG_AGO
        """Time of the latest check whose commit index has since been applied: the replica has all
        entries that were committed by then."""

    def check(self, applied: int, now: Nanos) -> tuple[bool, str]:
        """Return whether the replica is ready, and one line with its role or the reason why not."""
        raft, role = self._raft, self._raft.role
        if raft.membership.current.member(raft.node_id) is None:
            return False, "not a member of a group"
        if raft.missing_until is not None:
            return False, "log damaged: waiting for entries from the leader"
        # A leader without a quorum steps down, and a follower without contact forgets its leader.
        if isinstance(role, Leader):
            commit, name = max(raft.commit_index, role.term_start_index), "leader"
        elif isinstance(role, Follower) and raft.leader and role.leader_commit is not None:
            commit, name = max(raft.commit_index, role.leader_commit), "follower"
        else:
            return False, "no leader"
        if applied >= self._sample[0]:
            self._current_as_of, self._sample = self._sample[1], (commit, now)
        if applied < commit and now - self._current_as_of > LAG_MAX:
            return False, "catching up: committed entries are not applied yet"
        return True, f"ready: {name}"


class Reporting(Record):
    """The `Health` of a replica process, and the two ways in which it is reported: to systemd, and
    to HTTP probes at `probe_address`, which is "" if there is no probe server."""

    health: Health
    systemd: SystemdNotifier
    probe_address: str


@contextmanager
def reporting(config: ReplicaConfig, status: str) -> Iterator[Reporting]:
    """Serve HTTP health probes and notify systemd while the block runs. The process starts out as
    alive but not ready, with `status` as the reason. Raises RefusedError if the port cannot be
    used."""
    health, address = Health(status), ""
    with ExitStack() as resources:
        if config.health is not None:
            probes = ProbeServer(config.health, health, reuse_port=config.health_is_reserved)
            address = resources.enter_context(closing(probes)).address
        yield Reporting(health, resources.enter_context(SystemdNotifier(health)), address)
