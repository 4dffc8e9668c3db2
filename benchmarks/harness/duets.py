"""Comparison of this build of engine with another, using the method and the statistics of `engine
bench`.

In a *duet* both builds run at the same time on one core, each in a session of its own, so that both
see the same speed of the machine. A duet compares CPU time, and cannot see waiting or parallelism.
These functions are for processes that outlive a measurement; `rounds.run_duet` is for whole
commands.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from engine.bench.compare import Change, compare_cases
from engine.bench.results import Case, Metric
from engine.bench.stopwatch import duet_core, pin_processes, rotated
from engine.runtime.system import CAN_PIN
from engine.web.plots import format_number
from harness.targets import Target

Costs = Sequence[Sequence[float]]
"""Measured costs, with one row for each round: the cost with this build, followed by that with the
other build if there is one."""
THRESHOLD = 0.05


def add_against(parser: argparse.ArgumentParser) -> None:
    """Add the flag that names the other build."""

    def interpreter(path: str) -> str:
        if not shutil.which(path):
            raise argparse.ArgumentTypeError(f"there is no program {path}")
        return path

    help_text = "compare with the build of engine that this interpreter has"
    parser.add_argument("--against", type=interpreter, metavar="PYTHON", help=help_text)


def pin(pids: Iterable[int], turn: int) -> None:
    """Pin all threads of these processes to the core that is used in round `turn`."""
    pin_processes(pids, duet_core(turn))


def duet[T](measure: Callable[[T], float], sides: Sequence[T], turn: int) -> list[float]:
    """Call `measure` for all `sides`, the builds to compare, at the same time, and return the
    results in their order. On a system that cannot pin them to one core, measure one after the
    other."""
    with ThreadPoolExecutor(len(sides) if CAN_PIN else 1) as pool:
        return rotated(list(pool.map(measure, rotated(sides, turn))), -turn)


def compare_costs(costs: Mapping[str, Costs]) -> list[Change]:
    """Compare this build with the other for each named cost. Costs are divided by the other build's
    cost in the same round, so `Change.after` is the ratio of the two."""

    def cases(side: int) -> list[Case]:
        return [
            Case(name, [Metric("cost", "", [one[side] / one[1] for one in rounds], "lower")])
            for name, rounds in costs.items()
        ]

    return compare_cases(cases(1), cases(0), THRESHOLD, paired=True)


def cost_target(text: str, rounds: Costs, unit: str, *, in_duets: bool = False) -> Target:
    """Return a `Target` for a cost relative to that of the other build, or for the cost itself if
    there is no other. Only duets are exact enough for the bound that the cost has not risen."""
    ours, *theirs = map(median, zip(*rounds, strict=True))
    if not theirs:
        return Target(text, ours, None, unit)
    (change,) = compare_costs({text: rounds})
    text += f" ({format_number(ours)} {unit}) ÷ the other's ({format_number(theirs[0])} {unit})"
    noise = "" if change.noise is None else f", noise ±{change.noise:.1%}"
    return Target(text + noise, change.after, 1 + THRESHOLD if in_duets else None, "x")
