"""Benchmark of the linearizability checker, against Porcupine and a plain search in Python.

`histories.py` generates the histories, each valid and invalid. In each round every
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

import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from harness.system_info import ROOT, describe
from harness.targets import Target, target_values
from harness.workload import engine_command, make_parser, print_computer, save_report, warm_bytecode

from checker.histories import shapes, valid_history, wrong_read
from engine.bench.stopwatch import rotated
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
"""Maximum number of operations in a history that counts as short."""
SHORT_RUNS = 3
"""Number of times that a short history is checked. The fastest run counts, so that no competitor is
measured with cold caches."""
SECONDS_MAX = 10.0
PYTHON_CONFIGURATIONS_MAX = 50_000
"""Maximum number of search states for one key, for the competitors written in Python. One that
needs more gives up."""
VERDICTS = {LINEARIZABLE: True, NOT_LINEARIZABLE: False}
VERDICTS |= {"ok": True, "wrong": False, "linearizable": True, "not linearizable": False}
"""Maps the verdicts of `check`, of Porcupine and of `engine verify` to whether the history is
linearizable. Any other verdict means undecided."""


class Label(NamedTuple):
    """The columns that identify a history in the result tables."""

    history: str
    operations: int
    clients: int
    keys: int


class Case(NamedTuple):
    """A history that all competitors check, its file, and the correct verdict."""

    label: Label
    model: str
    operations: list[Operation]
    path: Path
    linearizable: bool

    @property
    def is_short(self) -> bool:
        return len(self.operations) <= SHORT


class Times(NamedTuple):
    """Seconds of the check alone, and of the whole command if the competitor has one."""

    check: float
    command: float = 0.0


Competitor = Callable[[Case], Times | None]
"""A checker under test: a function that checks a history and returns its times, or None if it gave
up."""
Medians = dict[str, Times | None]
Table = dict[Label, dict[str, float | None]]
"""A result table: for each history, the median seconds of each competitor, or None if it gave
up."""


class CallbackModel:
    """Wrapper that hides a built-in model from the compiled checker, which then has to call the
    model's Python code for each step."""

    def __init__(self, model: Model) -> None:
        self.initial, self.step = model.initial, model.step


def main() -> int:
    parser = make_parser(__doc__, rounds=3)
    parser.add_argument("--operations", type=int, default=100_000, help="of a long history")
    parser.add_argument("--porcupine", metavar="PROGRAM", help="check with Porcupine as well")
    parser.add_argument("--quick", action="store_true", help="one round of a few short histories")
    flags = parser.parse_args()
    print_computer()
    print(f"Porcupine: {flags.porcupine or 'not installed; benchmarks/checker/speed.py says how'}")
    if not flags.quick:
        warm_bytecode()
    commands: dict[str, Competitor] = {"engine": run_engine}
    if flags.porcupine:
        commands["Porcupine"] = partial(run_porcupine, flags.porcupine)
    in_python = {"model in Python": run_callback, "plain search": run_plain}
    rows = {}
    with tempfile.TemporaryDirectory(prefix="checker-") as folder:
        for case in cases(Path(folder) / "history.jsonl", flags.operations, flags.quick):
            competitors = commands | in_python if case.is_short else commands
            rows[case.label] = measure(case, competitors, 1 if flags.quick else flags.rounds)
    tables = {
        "The check alone": select(rows, list(commands), "check"),
        "The whole command": select(rows, list(commands), "command"),
        "Python": select(rows, ["engine", *in_python], "check"),
    }
    for title, table in tables.items():
        print_table(title, table)
    report = [
        {"table": title, **label._asdict(), "seconds": seconds}
        for title, table in tables.items()
        for label, seconds in table.items()
    ]
    results = {"rows": report, "goals": target_values(checker_targets(report))}
    flags.folder.mkdir(parents=True, exist_ok=True)
    save_report(flags.folder / "checker.json", describe(flags.folder), results)
    return 0


def checker_targets(rows: list[dict[str, Any]]) -> Iterator[Target]:
    """Yield the performance targets for the saved rows: engine's time relative to Porcupine's, on
    the history where that is worst.

    A history that only Porcupine decides misses the target. One on which Porcupine gives up is
    ignored.
    """
    for table in ("The check alone", "The whole command"):
        times = [row["seconds"] for row in rows if row["table"] == table]
        decided = [one for one in times if one.get("Porcupine")]
        ratios = [(one["engine"] or math.inf) / one["Porcupine"] for one in decided]
        text = f"checker, {table.lower()}, worst time relative to Porcupine"
        yield Target(text, max(ratios, default=None), 1, "x")


def cases(path: Path, long: int, quick: bool) -> Iterator[Case]:
    """Write each history to `path` and yield it as it is read from there."""
    selected = shapes(200)[1:5:3] if quick else shapes(long)
    for shape in selected:
        valid = valid_history(shape)
        lines = list(history_lines(valid))
        for is_valid in (True, False):
            if not is_valid:
                index, read = wrong_read(shape, valid)
                (lines[index],) = history_lines([read])
            path.write_text("".join(lines), "utf-8")
            with path.open("rb") as file:
                operations = read_history(file, str(path))
            name = f"{shape.name}, {'valid' if is_valid else 'invalid'}"
            label = Label(name, shape.operations, shape.clients, shape.keys)
            yield Case(label, shape.model, operations, path, is_valid)


# --- competitors ----------------------------------------------------------------------------------


def is_decided(competitor: str, case: Case, verdict: bool | None) -> bool:
    """Return whether a checker reached a verdict on a history. Exit if the verdict is wrong."""
    if verdict not in (None, case.linearizable):
        history, operations, clients, _ = case.label
        sizes = f"{operations:,} operations of {clients} clients"
        raise SystemExit(f"Wrong verdict of {competitor} on: {history}, {sizes}")
    return verdict is not None


def run_engine(case: Case) -> Times | None:
    limits, runs = Limits(None, None, SECONDS_MAX), SHORT_RUNS if case.is_short else 1
    checks = [timed_check(case, MODELS[case.model], limits) for _ in range(runs)]
    verdict, seconds = min(checks, key=lambda one: one[1])
    command = [*engine_command(), "verify", str(case.path), "--model", case.model]
    output, whole = timed_process([*command, "--timeout", str(SECONDS_MAX)])
    printed = VERDICTS.get(output.partition(":")[0])
    decided = is_decided("engine", case, verdict) and is_decided("engine verify", case, printed)
    return Times(seconds, whole) if decided else None


def run_porcupine(program: str, case: Case) -> Times | None:
    command = [program, case.model, str(case.path)]
    output, whole = timed_process([*command, "1"])
    if not is_decided("Porcupine", case, VERDICTS.get(output.split()[0])):
        return None
    if case.is_short:
        output, _ = timed_process([*command, str(SHORT_RUNS)])
    return Times(int(output.split()[1]) / 1e9, whole)


def run_callback(case: Case) -> Times | None:
    limits = Limits(None, PYTHON_CONFIGURATIONS_MAX)
    verdict, seconds = timed_check(case, CallbackModel(MODELS[case.model]), limits)
    return Times(seconds) if is_decided("the model in Python", case, verdict) else None


def run_plain(case: Case) -> Times | None:
    begun, verdict = time.perf_counter(), True
    for operations in group_by_key(case.operations).values():
        found = search_orders(operations, MODELS[case.model], PYTHON_CONFIGURATIONS_MAX)
        if found is None:
            return None
        verdict &= found
    seconds = time.perf_counter() - begun
    return Times(seconds) if is_decided("the plain search", case, verdict) else None


def timed_check(case: Case, model: Model, limits: Limits) -> tuple[bool | None, float]:
    begun = time.perf_counter()
    verdict = overall_verdict(check(case.operations, model, limits))
    return VERDICTS.get(verdict), time.perf_counter() - begun


def timed_process(command: list[str]) -> tuple[str, float]:
    """Return the output of a command and its wall time. Exit if it prints nothing."""
    begun = time.perf_counter()
    completed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    seconds = time.perf_counter() - begun
    if not completed.stdout:
        raise SystemExit(f"{command[0]} ended with code {completed.returncode} and no verdict.")
    return completed.stdout, seconds


# --- rounds and tables ---------------------------------------------------------------------------


def measure(case: Case, competitors: dict[str, Competitor], rounds: int) -> Medians:
    """Return the median times of each competitor, or None if it gave up."""
    measured: dict[str, list[Times]] = {name: [] for name in competitors}
    for turn in range(rounds):
        for name in rotated(list(competitors), turn):
            if name in measured and (times := competitors[name](case)):
                measured[name].append(times)
            else:
                measured.pop(name, None)
    medians: Medians = dict.fromkeys(competitors)
    for name, runs in measured.items():
        medians[name] = Times(*map(statistics.median, zip(*runs, strict=True)))
    return medians


def select(rows: dict[Label, Medians], names: list[str], field: str) -> Table:
    """Return one field of these competitors' times, for the histories that they all checked."""
    return {
        label: {name: getattr(medians[name], field, None) for name in names}
        for label, medians in rows.items()
        if medians.keys() >= set(names)
    }


def print_table(title: str, table: Table) -> None:
    """Print the times, and their ratios to that of the first competitor."""
    names = list(next(iter(table.values())))
    columns = [*Label._fields, *(f"{name}, ms" for name in names)]
    columns += [f"{name} / {names[0]}" for name in names[1:]]
    print(f"\n### {title}\n\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for (history, *sizes), seconds in table.items():
        cells = [history, *(f"{size:,}" for size in sizes)]
        cells += ["gave up" if one is None else f"{one * 1000:,.2f}" for one in seconds.values()]
        ours, *others = seconds.values()
        cells += [f"{other / ours:,.2f} ×" if other and ours else "" for other in others]
        print(f"| {' | '.join(cells)} |")
