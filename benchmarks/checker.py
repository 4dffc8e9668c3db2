"""Benchmark of the linearizability checker, against Porcupine and a plain search in Python.

    python benchmarks/checker.py [--rounds 3] [--operations 100000] [--porcupine PROGRAM] [--quick]

`checker_histories.py` generates the histories, each valid and invalid. In each round every
competitor checks the same history, in an order that rotates; ratios are of medians. The exit code
is 1 if a verdict is wrong. There are three tables:

* the check alone: from operations in memory to the verdict, which includes grouping them by key;
* the whole command: it also starts a process and reads the file, and `engine verify` explains a
  violation;
* short histories with a model in Python, as for a service of your own, and with the plain search
  of the tests (`tests/verify/oracles.py`).

Porcupine is optional. It is a library for Go (github.com/anishathalye/porcupine), so it needs a
program of yours around it. `PROGRAM MODEL FILE RUNS` reads a history file of `engine verify`,
checks it RUNS times with the model `register` or `append`, and prints `ok`, `wrong` or `unknown`
and the nanoseconds of the fastest check. For a fair comparison, its models have `Partition` by key
and `Hash`, and it leaves out reads that never returned. Porcupine checks keys on all cores and
stops at the first violation; engine uses one core and checks every key.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from checker_histories import invalid_history, shapes, valid_history
from harness import ROOT, engine_command, print_computer, rotated, warm_bytecode

from engine.verify.history import Operation, history_lines, read_history
from engine.verify.linearizable import (
    LINEARIZABLE,
    NOT_LINEARIZABLE,
    Limits,
    Model,
    check,
    group_by_key,
    overall_verdict,
)
from engine.verify.models import MODELS

sys.path.append(str(ROOT / "tests/verify"))
from oracles import search_orders

SHORT = 2000
"""Most operations of a short history."""
SHORT_RUNS = 3
"""A measurement of a short check is the fastest of this many, so that no competitor is cold."""
SECONDS_MAX = 10.0
PYTHON_CONFIGURATIONS_MAX = 50_000
"""Limit for one key in Python; a competitor that needs more gives up."""
VERDICTS = {LINEARIZABLE: True, NOT_LINEARIZABLE: False, "ok": True, "wrong": False}


class Case(NamedTuple):
    """A history that all competitors check, its file, and the correct verdict."""

    name: str
    model: str
    operations: list[Operation]
    path: Path
    linearizable: bool

    @property
    def runs(self) -> int:
        return SHORT_RUNS if len(self.operations) <= SHORT else 1


Outcome = tuple[bool | None, float]
"""(verdict, seconds). The verdict is None if the competitor gave up."""
Competitors = dict[str, Callable[[Case], Outcome]]


class CallbackModel:
    """Model that is unknown to the kernel, which therefore calls it back."""

    def __init__(self, model: Model) -> None:
        self.initial, self.step = model.initial, model.step


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure the checker.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--operations", type=int, default=100_000, help="of a long history")
    parser.add_argument("--porcupine", metavar="PROGRAM", help="check with Porcupine as well")
    parser.add_argument("--quick", action="store_true", help="one round of a few short histories")
    flags = parser.parse_args()
    tables = make_tables(flags.porcupine)
    rows: dict[str, list[str]] = {title: [] for title in tables}
    print_computer()
    print(f"Porcupine: {flags.porcupine or 'not installed; benchmarks/checker.py says how'}")
    if not flags.quick:
        warm_bytecode()
    with tempfile.TemporaryDirectory(prefix="checker-") as folder:
        for case in cases(Path(folder) / "history.jsonl", flags.operations, flags.quick):
            for title, competitors in tables.items():
                if "plain search" not in competitors or len(case.operations) <= SHORT:
                    medians = measure(case, competitors, 1 if flags.quick else flags.rounds)
                    rows[title].append(format_row(case, medians))
    for title, competitors in tables.items():
        print_table(title, competitors, rows[title])
    return 0


def cases(path: Path, long: int, quick: bool) -> Iterator[Case]:
    """Write each history to `path` and yield it as it is read from there."""
    selected = shapes(200)[1::3] if quick else shapes(long)
    for shape in selected:
        valid = valid_history(shape)
        sizes = f"{shape.operations:,} | {shape.clients} | {shape.keys:,}"
        for is_valid, history in ((True, valid), (False, invalid_history(shape, valid))):
            path.write_text("".join(history_lines(history)), "utf-8")
            with path.open("rb") as file:
                operations = read_history(file, str(path))
            name = f"{shape.name}, {'valid' if is_valid else 'invalid'} | {sizes}"
            yield Case(name, shape.model, operations, path, is_valid)


# --- competitors ----------------------------------------------------------------------------------


def make_tables(porcupine: str | None) -> dict[str, Competitors]:
    """Return the competitors of each table; ratios are relative to the first."""
    alone: Competitors = {"engine": run_check}
    whole: Competitors = {"engine": run_command}
    if porcupine:
        alone["Porcupine"] = partial(run_porcupine_check, porcupine)
        whole["Porcupine"] = partial(run_porcupine_command, porcupine)
    python = {"engine": run_check, "model in Python": run_callback, "plain search": run_plain}
    return {"The check alone": alone, "The whole command": whole, "Python": python}


def run_check(case: Case) -> Outcome:
    limits = Limits(None, None, SECONDS_MAX)
    outcomes = [timed_check(case, MODELS[case.model], limits) for _ in range(case.runs)]
    return min(outcomes, key=lambda outcome: outcome[1])


def run_callback(case: Case) -> Outcome:
    limits = Limits(None, PYTHON_CONFIGURATIONS_MAX)
    return timed_check(case, CallbackModel(MODELS[case.model]), limits)


def timed_check(case: Case, model: Model, limits: Limits) -> Outcome:
    begun = time.perf_counter()
    verdict = overall_verdict(check(case.operations, model, limits))
    return VERDICTS.get(verdict), time.perf_counter() - begun


def run_plain(case: Case) -> Outcome:
    begun = time.perf_counter()
    verdicts = [
        search_orders(operations, MODELS[case.model], PYTHON_CONFIGURATIONS_MAX)
        for operations in group_by_key(case.operations).values()
    ]
    return None if None in verdicts else all(verdicts), time.perf_counter() - begun


def run_command(case: Case) -> Outcome:
    command = [*engine_command(), "verify", str(case.path), "--model", case.model]
    output, seconds = timed_process([*command, "--timeout", str(SECONDS_MAX)])
    verdicts = {"linearizable": True, "not linearizable": False, "undecided": None}
    return verdicts[output.partition(":")[0]], seconds


def run_porcupine_check(program: str, case: Case) -> Outcome:
    output, _ = timed_process([program, case.model, str(case.path), str(case.runs)])
    verdict, nanoseconds = output.split()
    return VERDICTS.get(verdict), int(nanoseconds) / 1e9


def run_porcupine_command(program: str, case: Case) -> Outcome:
    output, seconds = timed_process([program, case.model, str(case.path), "1"])
    return VERDICTS.get(output.split()[0]), seconds


def timed_process(command: list[str]) -> tuple[str, float]:
    """Return the output of a command and its wall time. Exit if it prints nothing."""
    begun = time.perf_counter()
    completed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    seconds = time.perf_counter() - begun
    if not completed.stdout:
        raise SystemExit(f"{command[0]} ended with code {completed.returncode} and no verdict.")
    return completed.stdout, seconds


# --- rounds and tables ---------------------------------------------------------------------------


def measure(case: Case, competitors: Competitors, rounds: int) -> list[float | None]:
    """Return the median seconds of each competitor, or None if it gave up.

    Exits at a wrong verdict.
    """
    seconds: dict[str, list[float]] = {name: [] for name in competitors}
    for turn in range(rounds):
        for name in rotated(list(seconds), turn) if seconds else ():
            verdict, took = competitors[name](case)
            if verdict is None:
                del seconds[name]
            elif verdict == case.linearizable:
                seconds[name].append(took)
            else:
                raise SystemExit(f"Wrong verdict of {name} on: {case.name}")
    return [statistics.median(seconds[name]) if name in seconds else None for name in competitors]


def format_row(case: Case, medians: list[float | None]) -> str:
    times = ["gave up" if median is None else f"{median * 1000:,.2f}" for median in medians]
    ours, *others = medians
    ratios = [f"{other / ours:,.2f} ×" if other and ours else "" for other in others]
    return f"| {' | '.join([case.name, *times, *ratios])} |"


def print_table(title: str, competitors: Iterable[str], rows: list[str]) -> None:
    ours, *others = competitors
    columns = ["history", "operations", "clients", "keys"]
    columns += [f"{name}, ms" for name in (ours, *others)] + [f"{name} / {ours}" for name in others]
    print(f"\n### {title}\n\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|", *rows, sep="\n")


if __name__ == "__main__":
    raise SystemExit(main())
