"""Experiments that find out whether a job is nondeterministic, and why.

Kills alone reveal little with a small input: it is a single split, so a kill does not change which
records a worker sees together. All workers also share one hash seed. Experiments change such
conditions on purpose.

The *control* run has one worker, fixed seeds and a virtual clock. Every other run differs from it
in one condition, so if its output differs, that condition is the cause. Only outputs are compared,
so a cache is not reported, nor is a set whose order is lost in the shuffle.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from engine.record import Record
from engine.testing.kill_tests.job_chaos import variation
from engine.testing.kill_tests.job_chaos.call_trace import CLOCK, HAS_COMBINE, Call
from engine.testing.kill_tests.job_chaos.fault_plan import KILL, WORKER, Fault

DAY_NS = 86_400 * 10**9
CLOCK_SHIFT_DAYS = {"ahead": 400.5636, "behind": -9000.2718}
"""Numbers of days by which two experiments shift the job's clock. Each shift changes every field of
a date and the weekday. The shift back leads to a date before the timestamps in most data."""
EXACT_NS = 10**9 // 512
"""Unit to which a shift of the clock is rounded. A float represents it exactly in seconds, so the
shift does not change how differences of `time.time()` are rounded."""
FAST_CLOCK_FACTOR = 7.654321
SHORT_TICK_NS = 1_003
"""Smaller advance of the virtual clock per reading. It is used for a job that reads the clock so
often that the usual advance makes it hit a time limit of its own."""
COMBINE_SHARES = (0.34, 0.5, 0.75, 0.1)
"""Fractions at which experiments split a key's values, to combine the two parts separately. Several
are tried, because a sum of floats may happen to be equal for two groupings."""
SEEDS = 8
"""Number of other hash and random seeds that are tried. Each has a 50% chance of changing the order
of a set with two items."""
CONFIRMATIONS = 3
"""Number of times that an experiment with a different output, and the control run, are repeated to
confirm the cause."""
RESTARTS_MAX = 8
"""Number of workers that the experiment "new-workers" kills and replaces in each phase. It must be
small, because a job fails after 20 workers have died without a task."""


class Cause(Record):
    """A reason why a job's output varies between runs, with advice for its author. In `claim`,
    {method} is replaced by the name of the faulty method."""

    name: str
    claim: str
    advice: str
    method: str = ""
    """Name of the faulty method, if the experiment itself identifies it. If it is empty, the method
    is looked up in the trace."""


NOT_DETERMINISTIC = Cause(
    "not-deterministic",
    "{method} is not deterministic",
    "Look for random numbers, UUIDs, clocks, process IDs, addresses of objects and changing files.",
)
READS_CLOCK = Cause(
    "clock",
    "{method} is not deterministic: it depends on the clock",
    "Take the time from the record, or pass it as an option with --set.",
)
ELAPSED_TIME = Cause(
    "elapsed-time",
    "{method} is not deterministic: it depends on elapsed time",
    "A worker may be slow or paused: keep durations out of the output, and limit the number of "
    "steps, or raise an error when time runs out.",
)
RANDOM = Cause(
    "random",
    "{method} is not deterministic: it depends on random numbers",
    "Seed a generator with the record or the key, as in random.Random(line).",
)
SET_ORDER = Cause(
    "set-order",
    "{method} is not deterministic: it depends on the order of a set, or on hash()",
    "Use sorted() on the set, and zlib.crc32 for a hash.",
)
KEEPS_STATE = Cause(
    "state",
    "{method} keeps state between records",
    "Workers share records differently in each run: count, compare or collect them in reduce.",
    "map",
)
COMMAND_KEEPS_STATE = KEEPS_STATE._replace(
    advice="The command starts anew for each block of lines, so it must treat each line by itself: "
    "no line numbers (NR in awk), no head and no uniq."
)
REDUCE_KEEPS_STATE = Cause(
    "state",
    "{method} keeps state between keys",
    "Workers share keys differently in each run: give values that belong together one key.",
    "reduce",
)
KEEPS_STATE_OF_TASKS = Cause(
    "state",
    "{method} uses state that an earlier task has left in its worker",
    "Load shared data in __init__ (see shipped_files), or use a JoinJob. "
    "Reset what end_split yields in start_split.",
)
NOT_ASSOCIATIVE = Cause(
    "combine",
    "{method} is not associative",
    "Yield values that can be combined again in any grouping, such as sums and counts.",
    "combine",
)
NEEDS_COMBINE = Cause(
    "combine",
    "{method} changes the result: it is not associative, or reduce relies on it",
    "It may run on any part of the values or not at all: yield values like those of map.",
    "combine",
)


class Experiment(Record):
    """A run of the job that differs from the control run (one worker, fixed seeds, virtual clock)
    in one condition."""

    name: str
    condition: str
    """Description of the changed condition, worded to complete the sentence "The output changes
    …"."""
    cause: Cause
    changes: dict[str, Any] = {}  # noqa: RUF012
    """Fields of `Variation` in which this run differs from the control run."""
    faults: tuple[Fault, ...] = ()

    def again(self, number: int) -> Experiment:
        """Return a copy of this experiment for running it again. `number` counts the repetitions,
        and only repetition 1 records the calls of the job's methods."""
        changes = self.changes | {"is_traced": number == 1}
        return self._replace(name=f"{self.name}-again-{number}", changes=changes)


REPEAT = Experiment(
    "repeat",
    "from one run to the next, with nothing changed",
    NOT_DETERMINISTIC,
    {"is_traced": True},
)
CONTROL = REPEAT._replace(name="control")
SLOW_CONTROL = CONTROL._replace(
    name="control-slow-clock", changes=CONTROL.changes | {"tick_ns": SHORT_TICK_NS}
)


def experiments(
    control: list[Call], tick_ns: int, steps: int, *, is_stream: bool
) -> Iterator[Experiment]:
    """Yield the experiments that apply to a job, given the trace of its `control` run.

    The order matters: each experiment identifies its cause only if the earlier ones found no
    difference.
    """

    def changing(change: str, condition: str, cause: Cause) -> Experiment:
        return Experiment(change, condition, cause, {"change": change})

    yield REPEAT
    if is_stream:  # a command has a new process for each block, with its own seeds and clock
        yield from (REPEAT._replace(name=f"repeat-{number}") for number in range(2, SEEDS + 1))
        if any(call.method == HAS_COMBINE for call in control):
            yield changing(variation.SKIP_COMBINE, "without the combine command", NEEDS_COMBINE)
        condition = "when the map command gets fewer lines at a time"
        yield changing(variation.REORDER_MAP, condition, COMMAND_KEEPS_STATE)
        return
    if any(call.method == CLOCK for call in control):
        yield _other_date("ahead")
        faster = {"tick_ns": int(tick_ns * FAST_CLOCK_FACTOR)}
        condition = "when more time passes between two readings of the clock"
        yield Experiment("clock-fast", condition, ELAPSED_TIME, faster)
        yield _other_date("behind")  # last, since smaller floats round durations differently
    for seed in range(1, SEEDS + 1):
        seeds = {"hash_seed": seed, "random_seed": seed}
        yield Experiment(f"seeds-{seed}", "with another seed of `random`", RANDOM, seeds)
    condition = "when map is called twice for each record, from the last to the first"
    yield changing(variation.REORDER_MAP, condition, KEEPS_STATE)
    condition = "when reduce is called twice for each key"
    yield changing(variation.REPEAT_REDUCE, condition, REDUCE_KEEPS_STATE)
    if any(call.method == HAS_COMBINE for call in control):
        condition = "when combine gets parts of the values, and then its own results"
        for number, share in enumerate(COMBINE_SHARES, 1):
            nested = {"change": variation.NEST_COMBINE, "share": share}
            yield Experiment(f"nest-combine-{number}", condition, NOT_ASSOCIATIVE, nested)
        yield changing(variation.SKIP_COMBINE, "when combine is not called", NEEDS_COMBINE)
    restarts = tuple(
        Fault(step, phase, point, first + 2 * number, WORKER, KILL)
        for step in range(1, steps + 1)
        for phase, point, first in (("map", "split received", 2), ("shuffle", "runs opened", 1))
        for number in range(RESTARTS_MAX)
    )
    fresh = changing(
        variation.COMMIT_SPLITS, "with a new worker for each task", KEEPS_STATE_OF_TASKS
    )
    yield fresh._replace(faults=restarts)


def _other_date(direction: str) -> Experiment:
    days = CLOCK_SHIFT_DAYS[direction]
    shifted = {"shift_ns": int(days * DAY_NS) // EXACT_NS * EXACT_NS}
    condition = f"when the clock is {abs(int(days)):,} days {direction}"
    return Experiment(f"clock-{direction}", condition, READS_CLOCK, shifted)


def hash_seed_alone(experiment: Experiment) -> Experiment | None:
    """Return a variant of an experiment that changes only PYTHONHASHSEED, to tell that cause from
    the seed of `random`. Return None if the experiment leaves the hash seed alone."""
    if (seed := experiment.changes.get("hash_seed")) is None:
        return None
    return Experiment("hash-seed", f"with PYTHONHASHSEED={seed}", SET_ORDER, {"hash_seed": seed})
