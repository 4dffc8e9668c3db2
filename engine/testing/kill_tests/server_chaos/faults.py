"""The faults of a server or a cluster, and their order in a run."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import cycle, product
from random import Random

from engine.errors import UsageError
from engine.record import Record
from engine.testing.kill_tests.server_chaos.losses import Loss, describe_losses

PARTITION, PAUSE, TERMINATE, KILL = "partition", "pause", "terminate", "kill"
POWER_LOSS, TORN_WRITE = "power-loss", "torn-write"
KINDS = {
    PARTITION: "all packets between some nodes of a cluster and the others are dropped",
    PAUSE: "SIGSTOP to all processes of a node, and later SIGCONT",
    TERMINATE: "SIGTERM to the main process of a node, SIGKILL 10 s later, and a restart",
    KILL: "SIGKILL to all processes of a node, and a restart",
    POWER_LOSS: "a kill that also undoes changes to files that were not synced",
    TORN_WRITE: "a power loss that keeps some parts of the writes that were not synced",
}
"""Description of each kind of fault, ordered from the mildest to the harshest."""
DISK_KINDS = frozenset((POWER_LOSS, TORN_WRITE))
"""Kinds of faults that need a recording of the nodes' file operations."""
CRASH_KINDS = DISK_KINDS | {TERMINATE, KILL}
"""Kinds of faults that end a node."""
MOMENTS = ("any", "sync", "write", "metadata", "recovery")
"""Moments at which a traced server can be killed: at any time, before a sync, after a write, after
a change of metadata, or during its recovery from a first kill."""
ANY_TIME, BEFORE_SYNC, AFTER_WRITE, AFTER_METADATA, IN_RECOVERY = MOMENTS
SERIES = 4
"""Number of crashes in one fault that kills a server repeatedly, each time at a different file
operation."""
SKIPPED_MAX = 16
ROTATION_STEPS = 12


class ServerFault(Record):
    """A planned fault of some nodes, which begins after `writes` acknowledged writes. `victims` has
    the groups of nodes that it hits.

    It lasts until the other nodes have acknowledged `writes` more writes, but at most `seconds`. A
    partition with several groups of victims cuts them off one after another, and moves on as soon
    as the other nodes acknowledge a write.

    For a crash, each number N in `skips` stands for one kill. The first victim may make N file
    operations of the kind `moment`, such as "sync", and is killed at the next one. The kills end if
    no such operation comes.
    """

    kind: str
    victims: Sequence[tuple[str, ...]]
    moment: str
    skips: Sequence[int]
    writes: int
    seconds: float
    seed: int


class FaultEvent(Record):
    """A fault that was injected into `nodes`. It lasted from `at` to `until`, in nanoseconds of the
    history's clock. `requests` counts the requests that were open when it began or were sent during
    it, or in a system of workers the jobs that it found unfinished."""

    number: int
    kind: str
    at: int
    detail: str
    losses: tuple[Loss, ...] = ()
    nodes: tuple[str, ...] = ()
    until: int = 0
    requests: int = 0

    def __str__(self) -> str:
        return f"fault {self.number} ({self.kind} {self.detail})"

    def line(self, started_at: int) -> str:
        """Return the fault's line in the story of a failure."""
        text = f"fault {self.number}: {self.kind} {self.detail}"
        if self.nodes and (seconds := (self.until - self.at) / 1e9) >= 0.005:
            text += f", for {seconds:.2f} s"
        if self.losses:
            text += f"; {describe_losses(self.losses)}"
        return story_line(self.at - started_at, text)


def story_line(nanoseconds: int, text: str) -> str:
    return f"{nanoseconds / 1e9:7.2f} s  {text}"


def server_kinds(only: Sequence[str], node_count: int, unusual: Collection[str] = ()) -> list[str]:
    """Return the kinds of faults named in `only`, with the mildest first. If it is empty, return
    all that suit the number of nodes and are not `unusual`. Raises UsageError."""
    if PARTITION in only and node_count == 1:
        raise UsageError("A partition needs several nodes: give a cluster file, and --nodes.")
    kinds = [kind for kind in KINDS if kind != PARTITION or node_count > 1]
    for kind in only:
        if kind not in kinds:
            raise UsageError(f"{kind!a} is no fault for a server: use {', '.join(kinds)}.")
    return [kind for kind in kinds if (kind in only if only else kind not in unusual)]


def fault_round(
    seed: int, number: int, kinds: Sequence[str], nodes: Sequence[str], seconds: float
) -> Iterator[ServerFault]:
    """Yield the faults for one round of a server test. A round has every one of `kinds`, and
    `number` counts the rounds from 1.

    In round 1, a server is killed at one of the first syncs, writes or other targeted file
    operations; later rounds let more of them pass. The kinds are not shuffled, so that a failure
    tends to be blamed on the mildest fault that causes it.
    """
    rng, reach = Random(f"{seed} {number}"), range(min(number * SERIES, SKIPPED_MAX))
    moments = MOMENTS if DISK_KINDS.intersection(kinds) else [ANY_TIME] * len(MOMENTS)

    def fault(
        kind: str, victims: Sequence[tuple[str, ...]], moment: str = ANY_TIME, crashes: int = 1
    ) -> ServerFault:
        skips = sorted(rng.sample(reach, crashes))
        moment = ANY_TIME if kind == TERMINATE else moment
        if len(nodes) == 1:
            limit, writes = round(rng.uniform(0.1, 1) * seconds, 3), rng.randint(20, 60)
        else:
            limit, writes = seconds, rng.randint(10, 25)
        return ServerFault(kind, victims, moment, skips, writes, limit, rng.getrandbits(32))

    # A cluster takes seconds to recover, so each crash has only one moment.
    everyone, moment_of_round = [tuple(nodes)], moments[(number - 1) % len(moments)]
    crash_kinds = [kind for kind in kinds if kind in CRASH_KINDS]
    turns = cycle(rng.sample(moments, len(moments)))
    for kind in kinds:
        if len(nodes) == 1:
            for moment in [ANY_TIME] * 2 if kind in (PAUSE, TERMINATE) else moments:
                # Appends to a log are all alike, but each of them tears in another way.
                is_series = moment in (AFTER_METADATA, IN_RECOVERY) or kind == TORN_WRITE
                yield fault(kind, everyone, moment, SERIES if is_series else 1)
        elif kind in CRASH_KINDS:
            # The first kind gives each node a turn, so it hits the leader, if there is one.
            alone = (
                [(node,) for node in rng.sample(nodes, len(nodes))]
                if kind == crash_kinds[0]
                else []
            )
            for group in dict.fromkeys([*alone, _minorities(nodes, rng)[0]]):
                yield fault(kind, [group], BEFORE_SYNC if kind == TORN_WRITE else next(turns))
            yield fault(kind, everyone, BEFORE_SYNC if kind == TORN_WRITE else moment_of_round)
        else:
            groups = _minorities(nodes, rng)
            for group in groups:  # one of them has the leader, if there is one
                yield fault(kind, [group])
            if kind == PARTITION:
                yield fault(kind, _rotation(groups, rng))


def role_round(
    seed: int, number: int, kinds: Sequence[str], roles: Iterable[Sequence[str]], seconds: float
) -> Iterator[ServerFault]:
    """Yield the faults for one round of a system of workers. `roles` has the nodes of each role
    that may be hit.

    Each kind hits each node alone, and then all nodes of its role. Only that last fault is sure to
    meet a worker that holds a job, since the test cannot see which worker does.
    """
    rng = Random(f"{seed} {number}")
    for kind, nodes in product(kinds, roles):
        alone = [(node,) for node in rng.sample(nodes, len(nodes))]
        for group in dict.fromkeys([*alone, tuple(nodes)]):
            limit = round(rng.uniform(0.1, 1) * seconds, 3)
            yield ServerFault(kind, [group], ANY_TIME, [0], 1, limit, rng.getrandbits(32))


def _minorities(nodes: Sequence[str], rng: Random) -> list[tuple[str, ...]]:
    """Return groups of nodes in random order, each as large as a minority can be. Every node is in
    at least one group."""
    size, order = max(1, (len(nodes) - 1) // 2), rng.sample(nodes, len(nodes))
    return [tuple(sorted((order * 2)[at : at + size])) for at in range(0, len(nodes), size)]


def _rotation(groups: Sequence[tuple[str, ...]], rng: Random) -> list[tuple[str, ...]]:
    """Return a random sequence of `ROTATION_STEPS` groups, in which no group occurs twice in a
    row."""
    steps = [rng.choice(groups)]
    while len(steps) < ROTATION_STEPS:
        steps.append(rng.choice([group for group in groups if group != steps[-1]]))
    return steps
