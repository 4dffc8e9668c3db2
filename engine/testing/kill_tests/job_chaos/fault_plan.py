"""Named points in a job's progress, and the choice, from a seed, of the kills and pauses to inject
there."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from random import Random

from engine.record import Record

WORKER, COORDINATOR = "worker", "coordinator"
KILL, PAUSE = "kill", "pause"
ZEROMQ, SOCKET_PAIRS = TRANSPORTS = "ZeroMQ", "socket pairs"
"""The two ways in which a coordinator connects to its workers. Of a seed's two runs under faults,
one uses ZeroMQ and the other socket pairs. All other runs use ZeroMQ."""
PAUSE_MS = {WORKER: (120, 250), COORDINATOR: (10, 60)}
"""Range of the duration of a pause, by target. A worker's pause exceeds the roughly 80 ms after
which the scheduler starts a backup copy of its task."""

PUBLISH_POINTS = tuple(
    f"publish {name}" for name in ("verified", "synced", "renamed", "placed", "complete")
)
"""The crash points of `OutputDirectory.publish_parts`."""
POINTS = {
    ("plan", WORKER): ("worker started",),
    ("plan", COORDINATOR): ("plan journaled",),
    ("map", WORKER): ("split received", "split read"),
    ("map", COORDINATOR): ("split reported",),
    ("commit", WORKER): ("run written",),
    ("commit", COORDINATOR): ("run journaled",),
    ("shuffle", WORKER): ("runs opened",),
    ("shuffle", COORDINATOR): ("partition assigned",),
    ("reduce", WORKER): ("part written",),
    ("reduce", COORDINATOR): ("part journaled",),
    ("publish", WORKER): PUBLISH_POINTS[:1],
    ("publish", COORDINATOR): PUBLISH_POINTS[1:],
}
"""Points at which a fault can be injected, by phase of the job and by the process that it hits.
Each point has one target, so two faults never compete for a point."""
_UNITS = {"map": "splits", "commit": "splits", "shuffle": "partitions", "reduce": "partitions"}


class Fault(Record):
    """A kill or pause of a worker or the coordinator, which is injected once `point` has been
    passed `count` times."""

    step: int
    """Step of a pipeline, from 1."""
    phase: str
    point: str
    count: int  # type: ignore[assignment]
    target: str
    kind: str
    pause_ms: int = 0


def plan_faults(seed: int, steps: Sequence[Mapping[str, int]]) -> tuple[list[Fault], list[Fault]]:
    """Return the faults for two runs of a job. Between them, the runs kill and pause the
    coordinator or a worker in each phase that `POINTS` lists for it.

    `steps` has the numbers of "splits" and "partitions" of each step of the pipeline.
    """
    rng = Random(seed)

    def pairs() -> Iterator[list[Fault]]:
        for step, sizes in enumerate(steps, 1):
            for phase, target in POINTS:
                total = sizes[_UNITS[phase]] if phase in _UNITS else 1
                yield [
                    Fault(
                        step,
                        phase,
                        rng.choice(POINTS[phase, target]),
                        1 + int(rng.random() * total),
                        target,
                        kind,
                        rng.randint(*PAUSE_MS[target]) if kind == PAUSE else 0,
                    )
                    for kind in rng.sample((KILL, PAUSE), 2)
                ]

    first, second = zip(*pairs(), strict=True)
    return list(first), list(second)
