"""Records which jobs were accepted, which have finished, and which fault met the others. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence

from engine.testing.kill_tests.server_chaos.faults import (
    CRASH_KINDS,
    KILL,
    TERMINATE,
    FaultEvent,
)
from engine.testing.kill_tests.server_chaos.losses import cause_of_losses
from engine.testing.kill_tests.server_chaos.violations import CAUSE_IN_FAILOVER, CAUSE_IN_KILL

CAUSES = {
    KILL: "a job is acknowledged before it has finished, or a dead worker's jobs do not return",
    TERMINATE: "a worker that gets SIGTERM neither finishes nor returns the jobs that it holds",
}
CAUSE_IN_DELAY = "a job is dropped when a connection fails or a call times out"
CAUSE_IN_BROKER = "the broker accepts a job before it has stored it, or the results are not stored"


class Jobs:
    """The jobs of a run, whose names begin with `prefix`.

    With workers, a job has finished once any of `nodes` has listed it. Without them it is an item
    of a set, which must be in the latest listing of each node.
    """

    def __init__(self, prefix: str, nodes: Collection[str], *, has_workers: bool) -> None:
        self._prefix, self._has_workers = prefix, has_workers
        self.has_forgotten = False
        """True if a listing has lacked a job that an earlier one had."""
        self.submitted: dict[str, int] = {}
        """The time at which each job was sent."""
        self.accepted: set[str] = set()
        self.missing: set[str] = set()
        """The accepted jobs that have not finished."""
        self.met: dict[str, int] = {}
        """The number of the first fault after which each missing job was missing."""
        self.listings = {node: Counter[str]() for node in nodes}
        self.listed_at = dict.fromkeys(nodes, 0)
        """The time at which the latest listing of each node was requested."""

    def new_job(self, now: int) -> str:
        self.submitted[job := f"{self._prefix}job{len(self.submitted) + 1}"] = now
        return job

    def accept(self, job: str) -> None:
        self.accepted.add(job)
        found = [job in listing for listing in self.listings.values()]
        if not (any(found) if self._has_workers else all(found)):
            self.missing.add(job)

    def record_listing(self, node: str, jobs: Sequence[str], requested_at: int) -> None:
        listing, earlier = Counter(jobs), self.listings[node]
        if self._has_workers and not earlier.keys() <= listing.keys():
            listing, self.has_forgotten = listing | earlier, True
        self.listings[node], self.listed_at[node] = listing, requested_at
        lacking = [self.accepted.difference(one) for one in self.listings.values()]
        self.missing = set.intersection(*lacking) if self._has_workers else set.union(*lacking)
        self.met = {job: fault for job, fault in self.met.items() if job in self.missing}

    def blame(self, fault: int) -> None:
        """Attribute the missing jobs to this fault, unless an earlier one has met them. The number
        0 stands for no fault."""
        if fault:
            self.met = dict.fromkeys(self.missing, fault) | self.met

    def count_finished(self) -> int:
        return len(self.accepted) - len(self.missing)

    def runs(self, job: str) -> int:
        return max(listing[job] for listing in self.listings.values())

    def by_fault(self) -> dict[int, list[str]]:
        """Return the missing jobs that each fault has met, in the order of time."""
        jobs = defaultdict(list)
        for job in sorted(self.met, key=self.submitted.__getitem__):
            jobs[self.met[job]].append(job)
        return dict(sorted(jobs.items()))

    def rows(self) -> Iterator[dict[str, object]]:
        """Yield what is known of each job."""
        for job, at in self.submitted.items():
            row = {"job": job, "submitted": at, "accepted": job in self.accepted}
            yield row | {"runs": self.runs(job), "fault": self.met.get(job)}


def cause_of_lost_jobs(fault: FaultEvent, workers: Collection[str]) -> str:
    """Return a sentence on the likely bug if `fault` has met a job that is lost."""
    if fault.losses:
        return cause_of_losses(fault.losses)
    if not workers:
        return CAUSE_IN_KILL if fault.kind in CRASH_KINDS else CAUSE_IN_FAILOVER
    if fault.kind not in CRASH_KINDS:
        return CAUSE_IN_DELAY
    if fault.nodes[0] not in workers:
        return CAUSE_IN_BROKER
    return CAUSES.get(fault.kind, CAUSES[KILL])
