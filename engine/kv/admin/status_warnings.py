"""Warnings about what is about to go wrong, found in the status of replicas.

The `status` commands, the metrics and the dashboard all show these. A check is skipped for a
replica that does not report the values that it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from engine.kv.class_data import HALTED, NO_SNAPSHOTS
from engine.kv.quota import DISK_QUOTA_MIN, format_size, is_near, quota_of
from engine.kv.sharding import UNSHARDED
from engine.kv.store_parts import part_name
from engine.record import Record

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

SNAPSHOT_FAILURES_MAX = 2
"""A warning is given only if more than this many snapshots have failed in a row. Replicas that
share a disk can cause a few failures by taking each other's space."""
SNAPSHOT_OVERDUE_MS_MAX = 30_000

Figures = Mapping[str, int]


class Problem(Record):
    """Texts from which a warning is built. They appear in the form "`what` on replica 1
    (`details`): `advice`". If `what` contains `{}`, the replicas are named there instead."""

    what: str
    details: str
    advice: str


class StatusWarning(Record):
    """Warning about a `problem` that these `replicas` of one group share. In a sharded store,
    `part` is the number of that group, or 0 for the controller."""

    kind: str
    replicas: tuple[int, ...]
    problem: Problem
    part: int | None = None

    @property
    def message(self) -> str:
        what, details, advice = self.problem
        group = "" if self.part is None else f" of {part_name(self.part)}"
        details = f" ({details})" if details else ""
        names = replica_names(self.replicas) + group
        text = what.replace("{}", names) if "{}" in what else f"{what} on {names}"
        return f"{text[0].upper()}{text[1:]}{details}: {advice}."

    def as_json(self) -> dict[str, object]:
        group = {} if self.part is None else {"group": self.part or "controller"}
        return {"kind": self.kind, **group, "replicas": self.replicas, "message": self.message}


def replica_names(numbers: Iterable[int]) -> str:
    """Format replica numbers for a message: `replica 3`, `replicas 1 and 3`, `replicas 1, 2 and
    3`."""
    *others, last = map(str, sorted(numbers))
    return f"replicas {', '.join(others)} and {last}" if others else f"replica {last}"


def _halt(figures: Figures) -> Problem | None:
    if not figures[HALTED]:
        return None
    advice = "see the log for the command at which they differ, and correct the class"
    return Problem("The class has halted", "the replicas differ", advice)


def _disk(figures: Figures) -> Problem | None:
    advice = "free some space, enlarge the disk, or delete data"
    if figures["disk_full"]:
        return Problem("The disk is full", "new entries are refused", advice)
    free, snapshot = figures["disk_free_bytes"], figures["next_snapshot_bytes"]
    if free >= figures["disk_needed_bytes"]:
        if figures.get("quota_by_disk") and figures["quota_bytes"] <= DISK_QUOTA_MIN:
            advice = "give each replica at least 16 MiB"
            return Problem("The disk is too small", "the log alone can fill it", advice)
        return None
    what = "The disk has no room for a snapshot" if free < snapshot else "The disk is nearly full"
    details = f"{format_size(free)} free, and a snapshot needs about {format_size(snapshot)}"
    return Problem(what, details, advice)


def _snapshots(figures: Figures) -> Problem | None:
    what = "No snapshots are taken"
    if figures.get(NO_SNAPSHOTS):
        advice = "see the replica's log for the variable, and correct the class"
        return Problem(what, "the class has state that a snapshot would lose", advice)
    if (failures := figures["snapshot_failures"]) > SNAPSHOT_FAILURES_MAX:
        advice = "free some space on the disk, or check the disk if it has enough"
        return Problem(what, f"the last {failures:,} have failed, and the log grows", advice)
    if (overdue_ms := figures["snapshot_overdue_ms"]) > SNAPSHOT_OVERDUE_MS_MAX:
        details = f"none for {overdue_ms // 1000:,} s, although the log is far beyond its limit"
        return Problem(what, details, "check the replica's log and its disk, and end a slow backup")
    return None


def _quota(figures: Figures) -> Problem | None:
    quota = quota_of(figures)
    if quota is None or quota.state == "ok":
        return None
    what = "The quota is used up" if quota.quota_full else "The quota is nearly used up"
    if quota.quota_by_memory:
        remedy = "give the replicas more memory"
    elif quota.quota_by_disk:
        remedy = "give the replicas more disk space"
    else:
        remedy = "raise it with `engine kv quota`"
    details = f"{format_size(quota.quota_used_bytes)} of {format_size(quota.quota_bytes)}"
    return Problem(what, details, f"delete data, or {remedy}")


def _leases(figures: Figures) -> Problem | None:
    advice = "revoke unused leases, or raise the limit `leases` with `operations.configure`"
    return _table_problem(figures, "leases", advice)


def _sessions(figures: Figures) -> Problem | None:
    advice = "reuse clients, or change `session_timeout` or `sessions` with `operations.configure`"
    return _table_problem(figures, "sessions", advice)


def _table_problem(figures: Figures, name: str, advice: str) -> Problem | None:
    used, limit = figures[f"{name}_used"], figures[f"{name}_limit"]
    if not is_near(used, limit):
        return None
    shard = figures.get(f"{name}_shard", UNSHARDED)
    place = "" if shard == UNSHARDED else f" in shard {shard}"
    return Problem(_limit_text(name, used, limit), f"{used:,} of {limit:,}{place}", advice)


def _descriptors(figures: Figures) -> Problem | None:
    used, limit = figures["descriptors_used"], figures["descriptors_limit"]
    if not is_near(used, limit):
        return None
    details = f"{used:,} of {limit:,}, besides those reserved for files and peers"
    advice = "close unused clients, or restart the replica with a higher `ulimit -Hn`"
    return Problem(_limit_text("file descriptors", used, limit), details, advice)


def _connections(figures: Figures) -> Problem | None:
    used, limit = figures["connections_used"], figures["connections_limit"]
    if not is_near(used, limit):
        return None
    advice = "close unused clients, or raise `ulimit -Hn` if it is low and restart the replica"
    details = f"{used:,} of {limit:,} at one port"
    return Problem(_limit_text("connections", used, limit), details, advice)


def _limit_text(name: str, used: int, limit: int) -> str:
    return f"The limit of {name} is {'reached' if used >= limit else 'nearly reached'}"


class WarningCheck(Record):
    """Check for one kind of warning. It runs only if a replica's status has the value named
    `figure`.

    `is_replicated` marks a check of the group's shared state. The replicas then share one warning,
    even if their numbers differ slightly because some lag behind.
    """

    figure: str
    find: Callable[[Figures], Problem | None]
    is_replicated: bool = False


CHECKS = {
    "halted": WarningCheck(HALTED, _halt, is_replicated=True),
    "disk": WarningCheck("disk_free_bytes", _disk),
    "snapshots": WarningCheck("snapshot_failures", _snapshots),
    "quota": WarningCheck("quota_bytes", _quota, is_replicated=True),
    "leases": WarningCheck("leases_limit", _leases, is_replicated=True),
    "sessions": WarningCheck("sessions_limit", _sessions, is_replicated=True),
    "descriptors": WarningCheck("descriptors_limit", _descriptors),
    "connections": WarningCheck("connections_limit", _connections),
}
"""All checks by the kind of their warning, the most urgent first. Scripts and alerts depend on
these names."""


def check_replica(status: Status) -> dict[str, Problem | None]:
    """Run all checks on a replica's status. Return the `Problem` or None for each kind of warning,
    leaving out checks whose values the replica does not report."""
    figures = {**dict(status.figures), "disk_full": status.full}
    return {
        kind: check.find(figures)
        for kind, check in CHECKS.items()
        if check.figure in figures or (kind == "disk" and status.full)
    }


def find_warnings(statuses: Mapping[int, Status], part: int | None = None) -> list[StatusWarning]:
    """Return the warnings of a group, given the status of its replicas by id. Replicas with the
    same problem share one warning, which shows the numbers of the replica that has applied the most
    entries."""
    by_progress = sorted(statuses, key=lambda number: (-statuses[number].applied, number))
    results = {number: check_replica(statuses[number]) for number in by_progress}
    warnings = []
    for kind, check in CHECKS.items():
        replicas_of: dict[Problem, list[int]] = {}
        for number, result in results.items():
            if problem := result.get(kind):
                shown = next(iter(replicas_of), problem) if check.is_replicated else problem
                replicas_of.setdefault(shown, []).append(number)
        for problem, replicas in replicas_of.items():
            warnings.append(StatusWarning(kind, tuple(sorted(replicas)), problem, part))
    return warnings
