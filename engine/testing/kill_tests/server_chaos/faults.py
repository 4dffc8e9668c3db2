"""The faults of a server, and their order in a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

from engine.errors import UsageError
from engine.record import Record

PAUSE, KILL, POWER_LOSS, TORN_WRITE = "pause", "kill", "power-loss", "torn-write"
KINDS = {
    PAUSE: "SIGSTOP to all processes of the server, and later SIGCONT",
    KILL: "SIGKILL to all of them, and a restart",
    POWER_LOSS: "a kill that also undoes changes to files that were not synced",
    TORN_WRITE: "a power loss that keeps some parts of the writes that were not synced",
}
"""Descriptions by kind, from the mildest to the harshest."""
DISK_KINDS = frozenset((POWER_LOSS, TORN_WRITE))
"""Kinds for which the server is traced."""
MOMENTS = ("any", "sync", "write", "metadata", "recovery")
"""Moments at which a traced server is killed. A crash in the recovery follows one at any time."""
ANY_TIME, BEFORE_SYNC, AFTER_WRITE, AFTER_METADATA, IN_RECOVERY = MOMENTS
SERIES = 4
"""Number of crashes in a series."""
SKIPPED_MAX = 16


class ServerFault(Record):
    """A fault that follows `writes` acknowledged writes. A pause lasts for `seconds`.

    A crash is a series: for each number in `skips`, the server is killed at the file operation that
    fits the `moment` after that many others. The series ends if there is no such operation.
    """

    kind: str
    moment: str
    skips: Sequence[int]
    writes: int
    seconds: float
    seed: int


class FaultEvent(Record):
    """A fault that was injected `at` nanoseconds of the history's clock."""

    number: int
    kind: str
    at: int
    detail: str
    changed_files: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"fault {self.number} ({self.kind} {self.detail})"


def server_kinds(only: Sequence[str]) -> list[str]:
    """Return these kinds, or else all, with the mildest first. Raises UsageError."""
    for kind in only:
        if kind not in KINDS:
            raise UsageError(f"{kind!a} is no fault for a server: use {', '.join(KINDS)}.")
    return [kind for kind in KINDS if kind in only or not only]


def fault_round(
    seed: int, number: int, kinds: Sequence[str], pause_seconds: float
) -> Iterator[ServerFault]:
    """Yield a fault of each kind at each moment. Round 1 aims at the first operations that fit,
    and later ones reach further. The kinds keep their order, so that a failure tends to name the
    mildest fault that causes it."""
    rng, reach = Random(f"{seed} {number}"), range(min(number * SERIES, SKIPPED_MAX))
    moments = MOMENTS if DISK_KINDS.intersection(kinds) else [ANY_TIME] * len(MOMENTS)
    for kind in kinds:
        for moment in [ANY_TIME] * 2 if kind == PAUSE else moments:
            # Appends to a log are all alike, but each of them tears in another way.
            is_series = moment in (AFTER_METADATA, IN_RECOVERY) or kind == TORN_WRITE
            skips = sorted(rng.sample(reach, SERIES if is_series else 1))
            seconds = round(rng.uniform(0.1, 1) * pause_seconds, 3)
            yield ServerFault(
                kind, moment, skips, rng.randint(20, 60), seconds, rng.getrandbits(32)
            )
