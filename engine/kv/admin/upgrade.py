"""Rolling restart of one group of replicas: followers first, the leader last.

A replica is restarted only while all members answer and have caught up, so at most one is down at
any time. No state is kept: an interrupted upgrade is simply run again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from time import monotonic
from typing import TYPE_CHECKING

from engine import __version__
from engine.errors import EngineError, RefusedError
from engine.kv.admin.cluster_control import current_leader, release_of, replica_pid, version_of
from engine.kv.admin.endpoints import AnyReplica, ClusterEndpoints
from engine.kv.admin.redis_clients import check_before_command, serves_any_account
from engine.kv.admin.restart_methods import Method, choose_method
from engine.kv.admin.startup_progress import ReplicaProgress, StartupProgress
from engine.kv.messages import RESTART_PENDING, STARTED_MS
from engine.raft.membership import LEARNER
from engine.record import Record
from engine.replica.client import AdminClient
from engine.waiting import Deadline

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

    Statuses = Mapping[int, Status]

STATUS_SECONDS = 2.0
MESSAGE_SECONDS = 3.0
"""Seconds between progress messages during a long wait."""
TRANSFER_SECONDS = 2.0
"""Time after which a transfer of leadership is requested again."""
SMALL_GROUPS = {
    1: "a single replica: requests wait while it restarts, and fail if that exceeds their timeout",
    2: "two replicas have no majority while one restarts: requests wait, and fail if that exceeds "
    "their timeout",
}
"""Warnings that an upgrade prints for a group too small to stay available, by its number of
voters."""


class Restarted(Record):
    """Report about a replica that was restarted and has caught up."""

    id: int
    pid: int
    previous_version: str | None
    version: str | None
    seconds: float


class GroupUpgrade:
    """Upgrade of the replicas of one group.

    `command` restarts a replica; without it the replicas restart themselves. `timeout` limits each
    wait, and `report` receives lines of progress. `neighbours` are other groups, by name, whose
    replicas the command may restart too; before each step, all their members must be up and caught
    up as well. With `is_patient`, the timeout starts over whenever a restarted replica makes
    progress in loading its data.
    """

    def __init__(
        self,
        endpoints: ClusterEndpoints,
        command: Sequence[str],
        timeout: float | None,
        report: Callable[[str], None],
        neighbours: Mapping[str, ClusterEndpoints] = {},
        *,
        is_patient: bool = False,
    ) -> None:
        self._endpoints, self._command, self._is_patient = endpoints, command, is_patient
        self._timeout, self._report, self._neighbours = timeout, report, neighbours

    def check_redis_clients(self, statuses: Statuses) -> None:
        """Raise RefusedError if a replica would no longer serve a Redis client that is connected to
        it now, or another EngineError. Nothing is restarted."""
        for replica in self._endpoints.replicas:
            if replica.id not in statuses or not serves_any_account(statuses[replica.id]):
                continue
            with _about(replica), self._method(replica, statuses):  # here the replica checks it
                if self._command:
                    is_local = replica.admin.startswith("ipc://")
                    check_before_command(statuses[replica.id], is_local=is_local)

    def run(self, earlier: Mapping[int, Status] = {}) -> Iterator[Restarted]:
        """Restart the replicas one by one, and yield each when it has caught up. A replica that has
        already restarted since its status in `earlier` is yielded without another restart.

        Raises RefusedError if a step would be unsafe, and another EngineError if a replica may be
        down.
        """
        statuses, pending = self._wait_until_ready(), []
        for replica in self._endpoints.replicas:
            before, after = earlier.get(replica.id), statuses[replica.id]
            if before is not None and has_restarted(before, after):
                yield Restarted(replica.id, after.pid, version_of(before), version_of(after), 0.0)
            else:
                pending.append(replica)
        for replica in pending:  # refuse before the first restart if a later one is impossible
            with _about(replica):
                self._method(replica, statuses)
        if (voters := _count_voters(statuses)) in SMALL_GROUPS:
            self._report(f"warning: {SMALL_GROUPS[voters]}")
        while pending:
            leader = current_leader(statuses)
            replica = next((one for one in pending if one.id != leader), pending[0])
            pending.remove(replica)
            before, began = self._restart(replica, statuses)
            statuses = self._wait_until_back(replica, before)
            after, seconds = statuses[replica.id], round(monotonic() - began, 3)
            yield Restarted(replica.id, after.pid, version_of(before), version_of(after), seconds)
            version = version_of(after)
            if version == version_of(before) and release_of(version) < release_of(__version__):
                raise RefusedError(
                    f"Replica {replica.id} still runs {version} after its restart: install "
                    f"{__version__} where it was started, or give a command after `--` that starts "
                    "it from another installation"
                )

    def _method(self, replica: AnyReplica, statuses: Statuses) -> Method:
        status = statuses[replica.id]
        return choose_method(self._endpoints, replica, status, self._command, self._timeout)

    def _restart(self, replica: AnyReplica, statuses: Statuses) -> tuple[Status, float]:
        """Restart one replica, after moving the leadership away from it. Return its last status
        before the restart, and the time at which the restart began."""
        with ExitStack() as stack:
            with _about(replica):
                restart = stack.enter_context(self._method(replica, statuses))
            statuses = self._wait_until_ready(replica.id)
            if current_leader(statuses) == replica.id and _count_voters(statuses) > 1:
                self._report(f"replica {replica.id}: transferring leadership")
                statuses = self._wait_until_ready(replica.id, self._resignation(replica))
            self._report(f"replica {replica.id}: restarting")
            began = monotonic()
            with _about(replica):
                restart()
        return statuses[replica.id], began

    def _resignation(self, replica: AnyReplica) -> Callable[[Statuses], str]:
        """Return a condition for `_wait` that holds once `replica` is no longer the leader. Until
        then, each check also requests a transfer of leadership, at most every `TRANSFER_SECONDS`.
        """
        next_request_at = 0.0

        def check(statuses: Statuses) -> str:
            nonlocal next_request_at
            if current_leader(statuses) != replica.id:
                return ""
            if monotonic() >= next_request_at:
                options = self._endpoints.connection_options
                with (
                    suppress(EngineError),  # the next statuses show the outcome
                    AdminClient(replica.admin, timeout=STATUS_SECONDS, **options) as client,
                ):
                    client.transfer_leadership()
                next_request_at = monotonic() + TRANSFER_SECONDS
            return f"replica {replica.id} is still the leader"

        return check

    # --- waiting ----------------------------------------------------------------------------------

    def _wait_until_ready(
        self, reserved: int = 0, condition: Callable[[Statuses], str] = lambda _: ""
    ) -> Statuses:
        """Wait until a replica can be restarted safely, and return the statuses: all members have
        caught up, no other upgrade is running, and `condition` reports no problem. `reserved` is
        the replica whose restart this upgrade has prepared. Raises RefusedError after the timeout.
        """
        statuses, problem = self._wait(
            lambda statuses: _other_upgrade(statuses, reserved) or condition(statuses)
        )
        if problem:
            raise RefusedError(
                f"A restart is not safe, because {problem} (waited {self._timeout:g} s). Correct "
                "that, or remove a replica that is lost for good, and run the upgrade again"
            )
        return statuses

    def _wait_until_back(self, replica: AnyReplica, before: Status) -> Statuses:
        """Wait until a replica has restarted since its status `before`, and all members have caught
        up. Return their statuses."""

        def check(statuses: Statuses) -> str:
            if replica.id in statuses and not has_restarted(before, statuses[replica.id]):
                return not_stopped
            return ""

        def has_advanced(statuses: Statuses) -> bool:
            return self._is_patient and progress.update(
                monotonic(), self._progress_of(replica, before, statuses.get(replica.id))
            )

        not_stopped = f"replica {replica.id} has not stopped"
        progress = StartupProgress(monotonic())
        statuses, problem = self._wait(check, has_advanced)
        if problem == not_stopped and self._command:
            raise EngineError(
                f"{self._timeout:g} s after {self._command[0]} has ended, {problem}: check that "
                "the command restarts this replica"
            )
        if problem:
            folder = self._endpoints.folder
            log = f"{folder}/{replica.id}.log" if folder else "its log"
            raise EngineError(
                f"{self._timeout:g} s after the restart of replica {replica.id}, {problem}. See "
                f"{log}, repair the installation and start the replica if needed, then run the "
                "upgrade again (with a longer --timeout if the replica is only slow)"
            )
        return statuses

    def _progress_of(
        self, replica: AnyReplica, before: Status, status: Status | None
    ) -> list[ReplicaProgress]:
        """Return a list with the progress of a restarted replica that is still loading its data. It
        is empty if the replica has reached its earlier state, or if its progress cannot be seen
        from this machine."""
        if status is not None:
            is_loading = status.applied < before.applied
            return [ReplicaProgress.of_status(replica.id, status)] if is_loading else []
        folder = self._endpoints.folder
        pid = replica_pid(folder, replica.client) if folder else 0
        return [ReplicaProgress.of_process(replica.id, pid)] if pid else []

    def _wait(
        self,
        condition: Callable[[Statuses], str],
        has_advanced: Callable[[Statuses], bool] = lambda _: False,
    ) -> tuple[Statuses, str]:
        """Poll the statuses until all members have caught up and `condition` reports no problem.
        Return the last statuses and "", or after a timeout the last statuses and the problem that
        remains. The timeout starts over whenever `has_advanced` returns True."""
        deadline, reported_at = Deadline(self._timeout), monotonic()
        catch_up = CatchUpCheck(self._endpoints.replicas)
        others = {name: CatchUpCheck(one.replicas) for name, one in self._neighbours.items()}
        while True:
            statuses = self._endpoints.statuses(STATUS_SECONDS)
            problem = condition(statuses) or catch_up.problem(statuses)
            problem, now = problem or self._neighbour_problem(others), monotonic()
            if problem and has_advanced(statuses):
                deadline.renew()
            if not problem or not deadline.wait():
                return statuses, problem
            if now > reported_at + MESSAGE_SECONDS:
                reported_at = now
                self._report(f"waiting: {problem}")

    def _neighbour_problem(self, checks: Mapping[str, CatchUpCheck]) -> str:
        for name, check in checks.items():
            if problem := check.problem(self._neighbours[name].statuses(STATUS_SECONDS)):
                return f"in {name}, {problem}"
        return ""


class CatchUpCheck:
    """Decides from successive statuses whether all members of a group have caught up.

    A member has caught up when it has applied the entries that the leader had at the first check.
    The target is fixed, because in a busy group there is never a moment at which all have applied
    the latest entry.
    """

    def __init__(self, replicas: Sequence[AnyReplica]) -> None:
        self._replicas = replicas
        self._term = self._index = 0

    def problem(self, statuses: Statuses) -> str:
        """Return why the group is not ready for a restart, or "" if it is. Raises RefusedError if
        the given replicas are not exactly the group's members."""
        for replica in self._replicas:
            if replica.id not in statuses:
                return f"replica {replica.id} does not answer at {replica.admin}"
        leader = statuses.get(current_leader(statuses))
        newest = leader or max(statuses.values(), key=lambda status: status.last)
        if newest.joint:
            return "a change of members is in progress"
        _check_members(newest, statuses)  # the leader may be a member that is not named
        if leader is None:
            return "there is no leader"
        if leader.term != self._term:  # entries of an earlier leader may have been replaced
            self._term, self._index = leader.term, leader.last
        for number, status in statuses.items():
            if status.full:
                return f"the disk of replica {number} is full"
            if status.lost:
                return f"replica {number} has not recovered a damaged part of its log"
            if (status.term, status.leader) != (leader.term, leader.member):
                return f"replica {number} does not follow the leader"
            if status.applied < self._index:
                return f"replica {number} has applied {status.applied} of {self._index} entries"
        return ""


def has_restarted(before: Status, after: Status) -> bool:
    """Return whether a replica has started again between two of its statuses."""
    started = [(status.pid, dict(status.figures).get(STARTED_MS)) for status in (before, after)]
    return started[0] != started[1] or after.up_ms < before.up_ms


def _check_members(newest: Status, statuses: Statuses) -> None:
    members = sorted(status.member for status in statuses.values())
    if members != sorted(seat.id for seat in newest.seats):
        raise RefusedError(
            f"--cluster must name each of the group's {len(newest.seats)} members once, and no "
            "other replica, because all are checked before each restart"
        )


def _other_upgrade(statuses: Statuses, reserved: int) -> str:
    """Return the reason to wait if another upgrade has reserved a replica for a restart, otherwise
    "". `reserved` is the replica that this upgrade has reserved, or 0. Raises RefusedError if both
    upgrades have a reservation, because each would wait for the other."""
    for number, status in statuses.items():
        if number != reserved and dict(status.figures).get(RESTART_PENDING):
            if reserved:
                raise RefusedError("Another upgrade is in progress: run only one at a time")
            return f"another upgrade is about to restart replica {number}"
    return ""


def _count_voters(statuses: Statuses) -> int:
    return sum(seat.role != LEARNER for seat in statuses[current_leader(statuses)].seats)


@contextmanager
def _about(replica: AnyReplica) -> Iterator[None]:
    """Put "Replica N" before the message of an EngineError in the block. The errors of
    `engine.kv.admin.restart_methods` are worded to follow it."""
    try:
        yield
    except EngineError as error:
        raise type(error)(f"Replica {replica.id} {error}") from None
