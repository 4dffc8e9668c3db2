"""`engine chaos CLASS`: runs a replicated class under faults, and checks its answers against a
single, unreplicated object of the class."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Iterator
from itertools import chain
from typing import Any

from engine.errors import UsageError
from engine.terminal import print_progress
from engine.testing.fault_report import EvidenceFolder
from engine_cmd.flags import Parser
from engine_cmd.instruments import chaos_store
from engine_cmd.instruments.stopped import print_outcome

DESCRIPTION = """\
Run a replicated class under faults, with random calls. Its replicas must agree, and must answer
as a single, unreplicated object would."""
EXAMPLES = """\
examples:
  engine chaos app.py:Counter
  engine chaos app.py:Bank --calls random_call --seed 7

The replicas keep their files in the evidence folder, which must be on a disk, not in memory. The
exit code is 0 if the class passed, 1 if it failed, and 5 if the calls or the faults tested nothing;
see docs/store/library.md.
"""
SECONDS, REPLICAS = 20, 3
FIRST_FAULTS = ("snapshot:all", "kill:leader")
"""Faults with which every run begins. They restart a replica from a snapshot, which reveals state
that the class keeps outside its object and so loses."""
UNFIT_FAULTS = ("slow-links",)
"""Faults that put and get keys, which a class does not have."""


def parser() -> Parser:
    usage = "%(prog)s [OPTION …]"
    parser = Parser(
        prog="engine chaos CLASS", usage=usage, description=DESCRIPTION, epilog=EXAMPLES
    )
    parser.positional("name", "CLASS", "the replicated class: FILE.py:Class")
    help_text = (
        "function in the class's file that takes a `Random` and returns a call to make (default: "
        "generate calls from the methods' annotations)"
    )
    parser.option("--calls", "FUNCTION", help_text, default="")
    chaos_store.add_flags(parser, SECONDS, REPLICAS)
    parser.set_defaults(sharded=False)
    return parser


def run(parser: Parser, flags: Namespace, argv: list[str]) -> int:
    """Test a class, print the report, and return its exit code."""
    if flags.list:
        return chaos_store.print_list(flags.json)
    if flags.name.endswith(".py"):
        parser.error("name a class as FILE.py:Class, or add --server for the file of a cluster")
    from engine.replicated.definition import load_class
    from engine.replicated.fingerprint import ReachedCode
    from engine.testing.chaos.fault_plan import Fault
    from engine.testing.kill_tests.class_calls import calls_of_function, generated_calls
    from engine.testing.kill_tests.class_chaos import ClassChaosRun
    from engine_cmd.raft.replicated import export_class

    config = chaos_store.configure(flags, SECONDS, REPLICAS, UNFIT_FAULTS)
    if config.sharded:
        raise UsageError("A class is not sharded: leave out the faults of shards.")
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
    with EvidenceFolder(flags.evidence, f"{definition.name}.chaos") as evidence:
        config = config._replace(folder=evidence.create())
        chaos = ClassChaosRun(config, print_progress, definition, name, calls)
        stopped_by = chaos_store.run_until_signal(chaos)
        folder = evidence.keep(chaos.verdict != "ok" or bool(stopped_by))
    passed = f"{definition.name} passed: its replicas agree, and its history is linearizable"
    summary = passed if chaos.verdict == "ok" else ""
    report = chaos_store.make_report(parser, argv, chaos, folder, summary, _details(chaos.report()))
    return print_outcome(report, stopped_by, as_json=flags.json)


def _details(report: dict[str, Any]) -> Iterator[str]:
    yield f"{'run':9}seed {report['seed']}, {report['replicas']} replicas, {report['seconds']} s"
    for row in ("faults", "calls", "raised"):
        counts = "  ".join(f"{name} {count}" for name, count in report[row].items())
        total = f"{row:9}{sum(report[row].values())}"
        yield f"{total}: {counts}" if counts else total
    for text in report["warnings"]:
        yield f"{'warning':9}{text}"
    if report["cause"]:
        yield f"cause: {report['cause']}"
