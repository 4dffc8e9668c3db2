"""Warnings about replicas that do not answer: what is happening to each, where its log is, and the
command that helps. The `status` commands and the dashboard show them, for every kind of store.

For a store on this machine the facts come from the records of its supervisors
(`engine.kv.admin.supervisor_record`). The state of any other replica is unknown.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from engine.kv.admin.cluster_control import current_leader
from engine.kv.admin.endpoints import AnyReplica, ClusterEndpoints
from engine.kv.admin.log_rotation import SUPERVISOR_LOG
from engine.kv.admin.status_warnings import Problem, StatusWarning
from engine.kv.admin.supervisor import data_loss, replace_advice
from engine.kv.admin.supervisor_record import FAILING, RESTARTING, STOPPED, read_record
from engine.kv.class_folder import class_folders
from engine.kv.cluster_config import ReplicaInfo
from engine.kv.socket_directory import has_listener
from engine.kv.store_parts import CONTROLLER
from engine.raft.membership import LEAVING, VOTER
from engine.record import Record
from engine.shards.deployments.store_folders import locate_part, supervisor_folder
from engine.terminal import command_line, quote, quote_path
from engine.wire.addresses import tcp_host

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

SILENT, UNKNOWN = "silent", "unknown"
"""States of a replica besides those of a supervisor's record: its process runs but does not answer,
or nothing is known about its process."""
SUMMARIES = {
    RESTARTING: "being restarted",
    FAILING: "fails at each start",
    STOPPED: "stays down",
    SILENT: "runs, no answer",
    UNKNOWN: "does not answer",
}


class Outage(Record):
    """Explanation of why a replica does not answer. `log` is the path of the log that shows more,
    or None if it is not on this machine."""

    state: str
    log: str | None
    problem: Problem

    def as_json(self) -> dict[str, object]:
        return {"state": self.state, "log": self.log, "advice": self.problem.advice}


class GroupOutages(Record):
    """Outages of a group's replicas by id, and the advice for a majority that does not answer."""

    replicas: Mapping[int, Outage] = {}
    majority: Problem | None = None

    def warnings(self, part: int | None = None) -> list[StatusWarning]:
        """Return the warnings, with one for all replicas that have the same problem."""
        replicas_of: dict[Problem, list[int]] = {}
        for number, outage in self.replicas.items():
            replicas_of.setdefault(outage.problem, []).append(number)
        found = [StatusWarning("down", tuple(ids), one, part) for one, ids in replicas_of.items()]
        if self.majority:
            found.append(StatusWarning("majority", tuple(self.replicas), self.majority, part))
        return found


def find_outages(cluster: ClusterEndpoints, statuses: Mapping[int, Status]) -> GroupOutages:
    """Explain the replicas of a group that have no status in `statuses`."""
    silent = [replica for replica in cluster.replicas if replica.id not in statuses]
    if not silent:
        return GroupOutages()
    has_majority = _has_majority(cluster, statuses)
    if not cluster.folder:
        found = {one.id: _remote_outage(cluster, one, has_majority=has_majority) for one in silent}
        if leader := cluster.hidden_leader(statuses):
            advice = f"check the network between this machine and {leader.admin}"
            found[leader.id] = Outage(
                SILENT, None, Problem("{} runs, but does not answer", "", advice)
            )
    elif not (statuses or _listens(cluster)) and (outage := supervisor_outage(cluster.folder)):
        return GroupOutages({replica.id: outage for replica in silent})
    else:
        found = {
            one.id: _local_outage(cluster.folder, one, has_majority=has_majority)
            for one in silent
            if isinstance(one, ReplicaInfo)
        }
    if has_majority:
        return GroupOutages(found)
    advice = f"bring a majority back; only if its data is lost, {_recovery(cluster)}"
    return GroupOutages(found, Problem("Without {}, no majority answers", "", advice))


def _has_majority(cluster: ClusterEndpoints, statuses: Mapping[int, Status]) -> bool:
    """Return whether a majority of the voters answers, to this process or to the leader."""
    newest = max(statuses.values(), key=lambda status: status.commit, default=None)
    if newest is None or not newest.seats:
        return 2 * len(statuses) > len(cluster.replicas)
    if not cluster.folder and current_leader(statuses):
        return True  # the others may be unreachable only from here
    voters = {seat.id for seat in newest.seats if seat.role in (VOTER, LEAVING)}
    return 2 * len(voters & {status.member for status in statuses.values()}) > len(voters)


# --- on this machine ------------------------------------------------------------------------------


def supervisor_outage(folder: str) -> Outage | None:
    """Explain why no supervisor runs the replicas in a folder; return None if one does."""
    record = read_record(folder)
    if record and record.is_running(folder):
        return None
    log, (store, part) = os.path.join(folder, SUPERVISOR_LOG), locate_part(folder) or (folder, None)
    above = read_record(own := supervisor_folder(store))
    if record and record.arguments and part is not None and above and above.is_running(store):
        child = above.children.get(part)
        if child is None or child.state != FAILING:
            advice = "wait a few seconds"
            return _outage(RESTARTING, "The supervisor of {} is being restarted", "", log, advice)
        log = os.path.join(own, SUPERVISOR_LOG)
        advice = "correct the cause, and the next start succeeds"
        return _outage(
            FAILING, "The supervisor of {} fails at each start", child.reason, log, advice
        )
    reason = "it has ended without `down`" if record else ""
    advice = f"run {_up_command(folder)} with its usual flags, such as --redis"
    return _outage(STOPPED, "No supervisor runs {}", reason, log, advice)


def _listens(cluster: ClusterEndpoints) -> bool:
    """Return whether a replica's process listens, which shows that its supervisor runs too."""
    return any(has_listener(replica.admin) for replica in cluster.replicas)


def _local_outage(folder: str, replica: ReplicaInfo, *, has_majority: bool) -> Outage:
    log, record = os.path.join(folder, f"{replica.id}.log"), read_record(folder)
    child = record.children.get(replica.id) if record and record.is_running(folder) else None
    replace = replace_advice(folder, replica.id)
    if_lost = f"; if its data is lost, {replace}" if has_majority else ""
    if child is None:  # the supervisor is of an earlier release, or its disk is full
        return _outage(UNKNOWN, "{} does not answer", "", log, f"read its log{if_lost}")
    state, reason = child.state, child.reason
    if state not in (RESTARTING, FAILING, STOPPED):
        advice = (
            "it may be loading its data, or be paused or overloaded; if it hangs, end it with "
            f"`kill -9 {child.pid:d}`"
        )
        return _outage(SILENT, "{} runs, but does not answer", "", log, advice)
    if state != STOPPED and not child.pid and (loss := data_loss(folder, replica)):
        advice = f"put it back, or {replace}" if has_majority else "put it back"
        return _outage(FAILING, "{} fails at each start", loss, log, advice)
    if state == RESTARTING:
        return _outage(state, "{} is being restarted", reason, log, "wait a few seconds")
    if state == FAILING:
        advice = f"correct the cause, and the next start succeeds{if_lost}"
        return _outage(state, "{} fails at each start", reason, log, advice)
    advice = f"run {_down_command(folder)} and {_up_command(folder)}{if_lost}"
    return _outage(state, "{} stays down", reason, log, advice)


def _outage(state: str, what: str, reason: str, log: str, advice: str) -> Outage:
    path = log if os.path.exists(log) else None  # `up` in a terminal has no log file
    details = "; ".join(filter(None, (reason.rstrip("."), path and f"log: {path}")))
    return Outage(state, path, Problem(what, details, advice))


def _down_command(folder: str) -> str:
    store, _ = locate_part(folder) or (folder, None)
    return f"`engine kv down --cluster {quote_path(store)}`"


def _up_command(folder: str, *flags: str) -> str:
    found = locate_part(folder)
    verb = "shards up" if found else "raft up CLASS" if class_folders(folder) else "kv up"
    words = [*verb.split(), *flags]
    return f"`engine {command_line(words)} --dir {quote_path(found[0] if found else folder)}`"


# --- elsewhere ------------------------------------------------------------------------------------


def _remote_outage(cluster: ClusterEndpoints, replica: AnyReplica, *, has_majority: bool) -> Outage:
    host = tcp_host(replica.admin) or "this machine"
    advice = f"on {host}, read the log of `engine kv serve`, and start it unless it runs"
    if has_majority and cluster.file is not None:
        advice += (
            f"; if its data is lost, run `engine kv member replace {replica.id:d} {quote(host)} "
            f"--cluster {quote_path(cluster.file.folder)}`"
        )
    return Outage(UNKNOWN, None, Problem("{} does not answer", "", advice))


def _recovery(cluster: ClusterEndpoints) -> str:
    """Return the advice for a group of which a majority has lost its data."""
    store, part = cluster.file.folder if cluster.file else cluster.folder, cluster.part
    if cluster.folder and (found := locate_part(cluster.folder)):
        store, part = found
    if part == CONTROLLER:
        return f"run `engine shards rebuild-controller --cluster {quote_path(store)}`"
    if part is not None:
        return f"run `engine shards restore FILE --group {part:d} --cluster {quote_path(store)}`"
    if not cluster.folder:
        return "restart one survivor with `--force-new-cluster`, which may lose writes"
    if class_folders(store):
        return "restore a backup with `engine kv restore`"
    force = _up_command(store, "--force-new-cluster")
    return f"run {_down_command(store)} and {force}, which may lose writes"
