"""The report of a finished run: its lines, and its keys for `--json`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from time import monotonic_ns
from typing import Any

from engine.terminal import Verbatim
from engine.testing.kill_tests.server_chaos.faults import DISK_KINDS, FaultEvent, story_line
from engine.testing.kill_tests.server_chaos.job_load import JobLoad
from engine.testing.kill_tests.server_chaos.jobs import cause_of_lost_jobs
from engine.testing.kill_tests.server_chaos.key_load import KeyLoad
from engine.testing.kill_tests.server_chaos.losses import cause_of_losses
from engine.testing.kill_tests.server_chaos.runner import ServerRun
from engine.testing.kill_tests.server_chaos.violations import RESENDING, likely_cause
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE

KEYS_SHOWN_MAX, JOBS_SHOWN_MAX = 10, 3


def describe_run(run: ServerRun) -> tuple[str, list[str], dict[str, Any]]:
    """Return the reason for the verdict, the lines before it, and the keys for JSON."""
    result: dict[str, Any] = {
        "nodes": len(run.nodes.names),
        "seconds": round((monotonic_ns() - run.nodes.started_at) / 1e9, 1),
        "faults": [*map(_fault_keys, run.faults)],
        "outages": run.injector.outages,
        "left_out": "; ".join(run.left_out) or None,
        "cause": None,
        "other_cause": None,
        "log": run.log_end,
    }
    if run.verdict == "failed" and run.has_broken_down:
        folder = f"{run.exited}/" if run.exited and len(run.nodes.names) > 1 else ""
        losses = [loss for fault in run.faults[-1:] for loss in fault.losses]
        result["cause"] = (
            cause_of_losses([one for one in losses if one.path.startswith(folder)]) or None
        )
    lines = [f"faults   {_count_faults(run)}"]
    if isinstance(run.load, KeyLoad):
        reason = "the history is linearizable"
        lines += _describe_keys(run, run.load, result)
    else:
        reason = "no accepted job was lost"
        lines += _describe_jobs(run, run.load, result)
    if run.settings.keep_names and DISK_KINDS.intersection(run.settings.kinds):
        reason += ", if a power loss keeps all names"
    if run.log_end:
        lines += ["the end of its log:", *(f"  {line}" for line in run.log_end)]
    if result["cause"]:
        lines.append(f"likely cause: {result['cause']}")
    if result["other_cause"]:
        lines.append(f"possible cause: {result['other_cause']}")
    return run.reason or reason, lines, result


def _fault_keys(fault: FaultEvent) -> dict[str, Any]:
    losses = [loss._asdict() for loss in fault.losses]
    changed = [*dict.fromkeys(loss.path for loss in fault.losses)]
    return fault._asdict() | {"losses": losses, "changed_files": changed}


def _count_faults(run: ServerRun) -> str:
    kinds = Counter(fault.kind for fault in run.faults)
    counts = ", ".join(f"{count} {kind}" for kind, count in kinds.items())
    if DISK_KINDS.intersection(kinds):
        counts += f"; {sum(bool(fault.losses) for fault in run.faults)} lost unsynced changes"
    if run.injector.outages:
        counts += f"; during {len(run.injector.outages)} the other nodes wrote nothing"
    return counts or "none"


def _describe_keys(run: ServerRun, load: KeyLoad, result: dict[str, Any]) -> Iterator[str]:
    """Yield the lines about the workload of keys, and add its figures to `result`."""
    counts, keys = load.workload.counts, len(load.workload.history)
    result |= {
        "writes": counts[WRITE],
        "reads": counts[READ],
        "unknown": counts["unknown"],
        "keys": keys,
        "wrong_keys": len(load.violations),
        "violations": [one._asdict() for one in load.violations[:KEYS_SHOWN_MAX]],
    }
    yield (
        f"checked  {counts[WRITE]} acknowledged writes, {counts['unknown']} of unknown outcome "
        f"and {counts[READ]} reads, on {keys} keys"
    )
    if len(load.violations) > 1:
        yield f"wrong    {len(load.violations)} keys"
    for first in load.violations[:1]:
        result["cause"] = likely_cause(first, run.faults, len(run.nodes.names))
        result["other_cause"] = RESENDING if first.may_be_resent else None
        yield from map(Verbatim, first.story)


def _describe_jobs(run: ServerRun, load: JobLoad, result: dict[str, Any]) -> Iterator[str]:
    """Yield the lines about the workload of jobs, and add its figures to `result`."""
    jobs, missing = load.jobs, load.jobs.by_fault()
    listed = [{"job": job, "fault": fault} for fault in missing for job in missing[fault]]
    result |= {
        "accepted": len(jobs.accepted),
        "unknown": len(jobs.submitted) - len(jobs.accepted),
        "repeated": sum(jobs.runs(job) > 1 for job in jobs.submitted),
        "lost": listed if load.is_lost else [],
        "missing": listed,
        "waited": round(load.waited, 1),
        "restarts": load.restarts,
        "exits": len(run.nodes.exits),
    }
    yield (
        f"checked  {result['accepted']} accepted jobs, and {result['unknown']} of unknown outcome; "
        f"{result['repeated']} ran more than once"
    )
    if exits := Counter(one.node for one in run.nodes.exits):
        counts = ", ".join(f"{count} of {node}" for node, count in exits.items())
        yield f"exits    {counts}, each followed by a restart"
    restarts = f"; restarts of the workers meanwhile: {load.restarts}" if load.restarts else ""
    yield f"waited   {load.waited:.0f} s for missing jobs{restarts}"
    if listed:
        yield f"{'lost' if load.is_lost else 'missing':9}{len(listed)} of the accepted jobs"
    for number, names in missing.items():
        yield from map(Verbatim, _story(run, load, run.faults[number - 1], names))
    if load.is_lost:
        fault = run.faults[next(iter(missing)) - 1]
        result["cause"] = cause_of_lost_jobs(fault, run.nodes.cluster.workers)
    if load.is_lost and run.nodes.cluster.workers:
        result["other_cause"] = (
            f"the jobs return after more than {load.wait_seconds:.0f} s; shorten that time in the "
            "system's settings, or raise --wait"
        )


def _story(run: ServerRun, load: JobLoad, fault: FaultEvent, names: list[str]) -> list[str]:
    """Return the lines about a fault and the first jobs that it has met, in the order of time."""
    start, submitted = run.nodes.started_at, load.jobs.submitted
    lines = [(fault.at, f"{fault.line(start)}; missing since then: {len(names)}")]
    for job in names[:JOBS_SHOWN_MAX]:
        lines.append((submitted[job], story_line(submitted[job] - start, f"{job} is accepted")))
    return [line for _, line in sorted(lines)]
