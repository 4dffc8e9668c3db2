"""`engine chaos`: runs a store on real processes, injects faults, and checks its guarantees."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from engine.errors import RefusedError, UsageError
from engine.runtime.system import IS_LINUX, raise_descriptor_limit
from engine.terminal import Verbatim, print_lines, print_progress, quote_path
from engine.testing.fault_report import EvidenceFolder, FaultReport
from engine_cmd.flags import Parser, int_between, non_negative_int, print_json
from engine_cmd.instruments.reporting import (
    evidence_flag,
    patience_flag,
    repeat_command,
)
from engine_cmd.instruments.stopped import print_outcome
from engine_cmd.instruments.verdicts import stop_on_signals

if TYPE_CHECKING:
    from engine.testing.chaos.fault_plan import Fault
    from engine.testing.chaos.runner import ChaosRun, RunConfig

DESCRIPTION = """\
Run engine's store under faults, and check its guarantees.

To test your own code, see the other three modes:
  engine chaos --help -- COMMAND   a program that uses the store
  engine chaos CLASS --help        a replicated class
  engine chaos --server --help     a server or a cluster"""
EXAMPLES = """\
examples:
  engine chaos --evidence run --seconds 60
  engine chaos --seed 7 --only power-loss,pause:leader
  engine chaos --sharded
  engine chaos --only move,lost-disk
  engine chaos --plan run/plan.json
  engine chaos --unsafe no-fsync --i-am-testing
  engine chaos --list

The store keeps its files in the evidence folder, which must be on a disk, not in memory. The exit
code is 0 if the store kept its guarantees, 1 if it broke one, 5 if some of them could not be
checked, and 70 if the run itself failed; docs/instruments/chaos.md lists the guarantees.
"""
SECONDS, REPLICAS = 60, 5
SHOWN_MAX = 10
"""Maximum number of violations, or of reasons for an undecided verdict, that are printed after the
first."""
REPLICA_COUNTS = (3, 5, 7)
SECONDS_MAX = 86_400
WINDOW_SECONDS_MAX = (0.8, 3.0)
"""Lower and upper bound for the maximum duration of one fault, which grows with the length of the
run. A short run thus still has many faults, and a long run has long ones."""
WINDOWS_PER_RUN = 40


def parser() -> Parser:
    parser = Parser(prog="engine chaos", description=DESCRIPTION, epilog=EXAMPLES)
    parser.flag(
        "--sharded", "test a sharded store; implied by faults that need shards, such as move"
    )
    add_flags(parser, SECONDS, REPLICAS)
    return parser


def add_flags(parser: Parser, seconds: int, replicas: int) -> None:
    """Add the flags that the tests of the store and of a replicated class share. `seconds` and
    `replicas` are the defaults that the help shows; `configure` applies them."""
    add_common_flags(parser, str(seconds), replicas, "the history, the plan and the logs")
    parser.option(
        "--plan", "FILE", "replay the faults of another run, from its plan.json", default=""
    )
    parser.option(
        "--unsafe",
        "SWITCH",
        "disable a safety mechanism of the store, to see that the test notices (see --list)",
        default="",
    )
    parser.flag("--i-am-testing", "required with --unsafe")
    parser.flag("--list", "print all faults and unsafe switches")


def add_common_flags(parser: Parser, duration: str, replicas: int, evidence: str) -> None:
    """Add the flags that all modes of `engine chaos` which start engine's own replicas have in
    common, such as `--seconds` and `--seed`."""
    help_text = f"how long to inject faults (default: {duration})"
    parser.option("--seconds", "S", help_text, type=int_between(1, SECONDS_MAX), default=0)
    parser.option("--seed", "N", "seed of the faults (default: random)", type=non_negative_int)
    help_text = f"number of replicas: 3, 5 or 7 (default: {replicas})"
    parser.option("--replicas", "N", help_text, type=non_negative_int, default=0)
    parser.option("--only", "KIND,…", "inject only these faults", default="")
    patience_flag(parser)
    evidence_flag(parser, evidence)
    parser.flag("--json", "print one JSON object, also for errors")


def check_replicas(count: int) -> None:
    if count not in REPLICA_COUNTS:
        raise UsageError(f"A run has 3, 5 or 7 replicas, not {count}.")


def run(parser: Parser, flags: Namespace, argv: list[str]) -> int:
    """Test the store, print the report, and return its exit code."""
    if flags.list:
        return print_list(flags.json)
    config = configure(flags, SECONDS, REPLICAS)
    from engine.testing.chaos.runner import ChaosRun

    raise_descriptor_limit()  # its clients need more than the 256 that macOS grants at first
    with EvidenceFolder(flags.evidence, "store.chaos") as evidence:
        chaos = ChaosRun(config._replace(folder=evidence.create()), print_progress)
        stopped_by = run_until_signal(chaos)
        folder = evidence.keep(chaos.verdict != "ok" or bool(stopped_by))
    reasons = {
        "ok": "the store kept its guarantees",
        "failed": "the store broke its guarantees",
        "undecided": "no guarantee was broken, but some could not be checked",
    }
    details = _details(chaos.report(), folder)
    report = make_report(parser, argv, chaos, folder, reasons[chaos.verdict], details)
    return print_outcome(report, stopped_by, as_json=flags.json)


def run_until_signal(chaos: ChaosRun) -> int | None:
    """Run a fault test until it ends or SIGINT or SIGTERM stops it. Return that signal, if one
    arrived."""
    ended_by, config = stop_on_signals(chaos.stop), chaos.config
    print_progress(f"seed {config.seed}, {config.replicas} replicas, in {config.folder}")
    chaos.run()
    return ended_by[0] if ended_by else None


def make_report(
    parser: Parser,
    argv: list[str],
    chaos: ChaosRun,
    folder: str,
    summary: str,
    details: Iterable[str],
) -> FaultReport:
    """Build the report of a fault test of the store or of a class. Its headline is `summary`,
    followed by the first problem found, if any."""
    result, seed, is_replay = chaos.report(), chaos.config.seed, not chaos.config.seconds
    error, *others = dict.fromkeys(result["violations"] or result["undecided"] or [None])
    result |= {"error": error, "dir": result["dir"] if folder else None}
    lines = [*details, *(f"also: {text}" for text in others[:SHOWN_MAX])]
    if folder and chaos.injected_faults:
        planned = dict.fromkeys(("seconds", "seed", "replicas", "only"))
        repeat = repeat_command(parser, argv, plan=os.path.join(folder, "plan.json"), **planned)
    else:
        repeat = repeat_command(parser, argv, seed=None if is_replay else seed)
    reason = ": ".join(filter(None, (summary, error)))
    return FaultReport(chaos.verdict, reason, seed, lines, folder, repeat, result)


def configure(
    flags: Namespace, seconds: int, replicas: int, unfit: Collection[str] = ()
) -> RunConfig:
    """Return the configuration for these flags and defaults, without the `unfit` kinds of faults.
    Raises EngineError."""
    from engine.testing.chaos.fault_plan import LINUX_FAULTS, needs_shards
    from engine.testing.chaos.runner import RunConfig

    if flags.unsafe:
        from engine.testing.chaos.mutants import check_mutant

        check_mutant(flags.unsafe)
        if not flags.i_am_testing:
            raise RefusedError(
                f"--unsafe {flags.unsafe} breaks the store that it starts: add --i-am-testing."
            )
    replicas, seed, faults, kinds, seconds, sharded = _fault_plan(flags, seconds, replicas, unfit)
    names = {kind.partition(":")[0] for kind in kinds}
    # --seconds alone asks for as many kinds as fit into that time.
    is_sample = flags.plan or (flags.seconds and not flags.only)
    if not IS_LINUX and (refused := sorted(names.intersection(LINUX_FAULTS))):
        raise UsageError(f"The fault {refused[0]} needs Linux: choose others with --only.")
    if refused := sorted(names.intersection(unfit)):
        raise UsageError(f"The fault {refused[0]} needs a store, not a class: choose others.")
    check_replicas(replicas)
    return RunConfig(
        flags.evidence,
        seconds,
        seed,
        replicas,
        faults,
        len(names),
        flags.unsafe,
        flags.patience,
        sharded or needs_shards(names),
        () if is_sample else tuple(kinds),
    )


def _fault_plan(
    flags: Namespace, seconds: int, replicas: int, unfit: Collection[str]
) -> tuple[int, int, Iterable[Fault], set[str], int, bool]:
    """Return the number of replicas, the seed, the faults, their kinds, the
    duration, and whether a sharded store was requested."""
    import secrets

    from engine.testing.chaos.fault_plan import (
        LINUX_FAULTS,
        check_kind,
        fault_kinds_for,
        read_plan,
        schedule,
    )

    if flags.plan:
        if flags.seconds or flags.only or flags.replicas or flags.seed is not None:
            raise UsageError(
                "--plan has all faults of a run, and cannot be combined with --seconds, --seed, "
                "--replicas or --only."
            )
        plan = read_plan(flags.plan)
        names = {fault.name for fault in plan.faults}
        return plan.replicas, plan.seed, plan.faults, names, 0, plan.sharded or flags.sharded
    seconds = flags.seconds or seconds
    only = flags.only.split(",") if flags.only else ()
    kinds = [check_kind(kind, target_required=False) for kind in only]
    kinds = kinds or [
        one for one in fault_kinds_for("kv", sharded=flags.sharded) if one not in unfit
    ]
    if not (IS_LINUX or only):
        kinds = [kind for kind in kinds if kind not in LINUX_FAULTS]
        print_progress(f"these faults need Linux, and are left out: {', '.join(LINUX_FAULTS)}")
    seed = flags.seed if flags.seed is not None else secrets.randbelow(1_000_000)
    shortest, longest = WINDOW_SECONDS_MAX
    window = min(longest, max(shortest, seconds / WINDOWS_PER_RUN))
    replicas = flags.replicas or replicas
    return replicas, seed, schedule(seed, kinds, window), set(kinds), seconds, flags.sharded


# --- output --------------------------------------------------------------------------------------


def print_list(as_json: bool) -> int:
    from engine.testing.chaos.fault_plan import FAULT_KINDS
    from engine.testing.chaos.mutants import MUTANTS

    if as_json:
        faults = [
            {"kind": name, "what": kind.description, "aims": list(kind.targets)}
            for name, kind in FAULT_KINDS.items()
        ]
        unsafe = [
            {"switch": name, "what": one.description, "accident": one.fault}
            for name, one in MUTANTS.items()
        ]
        print_json({"accidents": faults, "unsafe": unsafe, "error": None})
        return 0
    print_lines("faults, and their targets (KIND:TARGET):")
    for name, kind in FAULT_KINDS.items():
        targets = f" ({', '.join(kind.targets)})" if kind.targets else ""
        print_lines(f"  {name:19}{kind.description}{targets}")
    print_lines("unsafe switches, and the fault that reveals each:")
    for name, one in MUTANTS.items():
        print_lines(f"  {name:19}{one.description} ({one.fault})")
    return 0


def _details(report: dict[str, Any], folder: str) -> Iterator[str]:
    """Yield the report's lines with the figures of a fault test. After a failure, add a command
    that examines the recorded history."""
    times = report["recovery_seconds"]
    operations, checked = report["operations"], report["judged"]
    disks, missed = report["disks"], sum(report["without_effect"].values())
    fault_count = sum(report["accidents"].values())
    faults = "  ".join(f"{name} {count}" for name, count in report["accidents"].items())
    kinds = "  ".join(f"{name} {count}" for name, count in operations["acknowledged"].items())
    rows = {
        "run": f"seed {report['seed']}, {report['replicas']} replicas, {report['seconds']} s",
        "faults": f"{fault_count}: {faults}",
        "disks": f"{disks['full_replicas']} times full, {disks['starts_on_full_disk']} starts "
        f"without space, {disks['refused_writes']} writes refused; {disks['slow_replicas']} times "
        f"slow, {disks['slow_syncs']} slow syncs; {missed} faults without effect",
        "acknowledged": f"{sum(operations['acknowledged'].values())}: {kinds}",
        "others": f"{operations['unknown']} of unknown outcome, {operations['refused']} refused",
        "reads": f"{report['reads']}, {report['reads_while_cut']} of them in partitions",
        "checked": f"{checked['operations']} operations on {checked['sets']} key sets, "
        f"{report['watched']} watch events",
        "recovery": f"{times['median']} s (median), {times['p99']} s (p99), {times['max']} s",
        "lost": f"{report['unsynced_bytes_lost']} bytes that were not synced",
        "versions": ", ".join(f"{name} {text}" for name, text in report["versions"].items()),
    }
    for name, text in rows.items():
        yield f"{name:13}{text}"
    verify = f"engine verify {quote_path(folder)}"
    if report["verdict"] == "failed":
        yield Verbatim(f"examine it: {verify}/history.jsonl --model store")
    elif folder and os.path.exists(f"{folder}/undecided.jsonl"):
        yield Verbatim(f"search longer: {verify}/undecided.jsonl --model store --timeout never")
