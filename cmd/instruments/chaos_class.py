"""`engine chaos CLASS`: runs a replicated class under faults, with the class as its model."""

from __future__ import annotations

import os
import shutil
import tempfile
from argparse import Namespace
from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING, Any

from engine.errors import UsageError
from engine.terminal import Verbatim, print_lines, print_progress, quote_path
from engine_cmd.flags import print_json
from engine_cmd.instruments.verdicts import EXIT_CODES, StoppedBySignal, stop_on_signals
from engine_cmd.raft.replicated import export_class

if TYPE_CHECKING:
    from engine.testing.chaos.runner import RunConfig

SECONDS, REPLICAS = 20, 3
FIRST_FAULTS = ("snapshot:all", "kill:leader")
"""Faults with which a run begins: a replica that starts from a snapshot lacks all state that is
kept outside of the object."""


def run(flags: Namespace, configure: Callable[[Namespace], RunConfig]) -> int:
    """Run a class under the faults that `configure` makes of the flags, print the verdict, and
    return its exit code."""
    from engine.replicated.definition import load_class
    from engine.replicated.fingerprint import ReachedCode
    from engine.testing.chaos.fault_plan import Fault
    from engine.testing.chaos.invariants import WrongData
    from engine.testing.kill_tests.class_calls import calls_of_function, generated_calls
    from engine.testing.kill_tests.class_chaos import ClassChaosRun

    if not flags.plan:
        flags.seconds, flags.replicas = flags.seconds or SECONDS, flags.replicas or REPLICAS
    config = configure(flags)
    if config.sharded:
        raise UsageError("A class is not sharded: leave out --sharded and the faults of shards.")
    if not flags.plan and not flags.only:
        first = [Fault(kind, 0.1, config.seed) for kind in FIRST_FAULTS]
        config = config._replace(faults=chain(first, config.faults))
    definition = load_class(flags.name)
    definition.create()
    ReachedCode(definition)  # replicas need the source
    name = export_class(definition)
    calls = (
        calls_of_function(definition, flags.calls) if flags.calls else generated_calls(definition)
    )
    os.environ.pop("PYTHONHASHSEED", None)  # each replica needs its own
    folder, is_kept = flags.dir or _new_folder(definition.name), bool(flags.dir)
    try:
        config = config._replace(folder=folder)
        chaos = ClassChaosRun(config, print_progress, definition, name, calls)
        ended_by = stop_on_signals(chaos.stop)
        print_progress(f"seed {config.seed}, {config.replicas} replicas, in {folder}")
        chaos.run()
        # Ctrl-C also ends replicas, which is no failure of the class.
        if ended_by and not any(isinstance(one, WrongData) for one in chaos.shared.violations):
            raise StoppedBySignal(ended_by[0])
        is_kept = is_kept or chaos.verdict != "ok"
    finally:
        if not is_kept:
            shutil.rmtree(folder, ignore_errors=True)
    report = chaos.report()
    report["dir"] = report["dir"] if is_kept else None
    if flags.json:
        print_json(
            {**report, "error": next(chain(report["violations"], report["undecided"]), None)}
        )
    else:
        _print(report, flags)
    return EXIT_CODES[chaos.verdict]


def _new_folder(name: str) -> str:
    """Create a folder in the working directory, since that for temporary files may be in memory."""
    try:
        return os.path.basename(tempfile.mkdtemp(prefix=f"{name}.chaos-", dir="."))
    except OSError as error:
        raise UsageError(f"No folder can be created here ({error.strerror}): give --dir.") from None


def _print(report: dict[str, Any], flags: Namespace) -> None:
    print_lines(
        f"{'run':9}seed {report['seed']}, {report['replicas']} replicas, {report['seconds']} s"
    )
    for row in ("faults", "calls", "raised"):
        counts = "  ".join(f"{name} {count}" for name, count in report[row].items())
        print_lines(f"{row:9}{sum(report[row].values())}{counts and ': '}{counts}")
    for text in report["warnings"]:
        print_lines(f"{'warning':9}{text}")
    if report["verdict"] == "ok":
        print_lines(
            f"{report['class']} passed: its replicas agree, and its history is linearizable"
        )
        return
    print_lines(f"{report['class']} failed:" if report["verdict"] == "failed" else "undecided:")
    for text in report["violations"] or report["undecided"]:
        print_lines(f"  {text}")
    if report["cause"]:
        print_lines(f"cause: {report['cause']}")
    plan = f"--plan {quote_path(report['dir'])}/plan.json"
    options = plan if report["faults"] else f"--seed {report['seed']:d}"
    options += f" --calls {quote_path(flags.calls)}" if flags.calls else ""
    print_lines(f"history and logs are in {report['dir']}")
    print_lines(Verbatim(f"replay it: engine chaos {quote_path(flags.name)} " + options))
