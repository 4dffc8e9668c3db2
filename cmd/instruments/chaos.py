"""`engine chaos`: runs a store on real processes, injects faults, and checks its guarantees."""

from __future__ import annotations

import os
import shutil
from argparse import Namespace
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from engine.errors import RefusedError, UsageError
from engine.runtime.system import IS_LINUX, raise_descriptor_limit
from engine.terminal import Verbatim, print_lines, print_progress, quote, quote_path
from engine_cmd.flags import (
    Parser,
    int_between,
    non_negative_int,
    print_json,
)
from engine_cmd.instruments import chaos_command
from engine_cmd.instruments.reporting import patience_flag
from engine_cmd.instruments.verdicts import EXIT_CODES, StoppedBySignal, run_check, stop_on_signals

if TYPE_CHECKING:
    from engine.testing.chaos.fault_plan import Fault
    from engine.testing.chaos.runner import RunConfig

EXAMPLES = """\
examples:
  engine chaos --dir run --seconds 60
  engine chaos --dir run --seed 7 --only power-loss,pause:leader
  engine chaos --dir run --sharded
  engine chaos --dir run --only move,lost-disk
  engine chaos --dir again --plan run/plan.json
  engine chaos --dir broken --unsafe no-fsync --i-am-testing
  engine chaos --list
  engine chaos app.py:Counter
  engine chaos -- python app.py
  engine chaos --restart --check 'python audit.py' -- python app.py
  engine chaos --sharded --only kill,move --seed 7 -- pytest test_orders.py
  engine chaos --server -- python server.py --port {port} --dir {dir}

DIR must be new, and on a disk. It keeps everything needed to examine a failure: plan.json,
history.jsonl (engine verify DIR/history.jsonl --model store), and the replicas' stderr in
replicas/*.log. The exit code is 0 if the store kept its guarantees, 1 if it broke one, 5 if some
of them could not be checked, 70 if the run itself failed;
docs/instruments/chaos.md lists the guarantees.

A CLASS runs on 3 replicas for 20 seconds by default, and without DIR only a failure leaves a
folder; see docs/store/library.md.

With --server, COMMAND starts a server that has GET and SET, at {port} and with its files in {dir}.
It gets pauses, kills and power losses for at least 20 seconds; see docs/instruments/servers.md.
"""
SHOWN_MAX = 10
"""Maximum number of violations, or reasons for an undecided run, that are printed."""
REPLICAS = (3, 5, 7)
SECONDS_MAX = 86_400
WINDOW_SECONDS_MAX = (0.8, 3.0)
"""Maximum duration of a fault in a short run and in a long one: many faults, or long ones."""
WINDOWS_PER_RUN = 40


def main(argv: list[str]) -> int:
    """Do one run; the verdict is the exit code."""
    return run_check(_run, argv)


def _run(argv: list[str]) -> int:
    parser = _parser()
    end = argv.index("--") if "--" in argv else len(argv)  # the rest is a command of the user
    if argv[1:] and end == len(argv) and shutil.which(argv[0]):
        parser.error(f"put -- in front of a command: engine chaos -- {quote(argv[0])} …")
    flags = parser.parse_args(argv[:end])
    if flags.server:
        from engine_cmd.instruments import chaos_server

        return chaos_server.run(parser, flags, argv[end + 1 :])
    if (flags.name and end < len(argv)) or (flags.calls and not flags.name):
        parser.error("give either CLASS, which --calls needs, or -- COMMAND")
    if end < len(argv):
        return chaos_command.run(flags, argv[end + 1 :])
    chaos_command.refuse_flags(parser, flags)
    if flags.list:
        return _list(flags.json)
    if flags.name:
        from engine_cmd.instruments import chaos_class

        return chaos_class.run(flags, _config)
    if not flags.dir:
        parser.error("give --dir DIR, a new folder")
    settings = _config(flags)
    from engine.testing.chaos.runner import ChaosRun

    raise_descriptor_limit()  # its clients need more than the 256 that macOS grants at first
    chaos = ChaosRun(settings, print_progress)
    ended_by = stop_on_signals(chaos.stop)
    print_progress(f"seed {settings.seed}, {settings.replicas} replicas, in {settings.folder}")
    chaos.run()
    if ended_by and chaos.verdict != "failed":
        raise StoppedBySignal(ended_by[0])
    report = chaos.report()
    if flags.json:
        error = next(iter([*report["violations"], *report["undecided"]]), None)
        print_json({**report, "error": error})
    else:
        _print(report)
    return EXIT_CODES[chaos.verdict]


def _parser() -> Parser:
    parser = Parser(
        prog="engine chaos",
        description="Run a store under faults, and check its guarantees; or, with -- COMMAND at "
        "the end,\nrun any program against such a store.",
        epilog=f"{EXAMPLES}\n{chaos_command.HELP}",
    )
    help_text = "test this replicated class instead of the store: FILE.py:Class"
    parser.add_argument("name", metavar="CLASS", nargs="?", help=help_text)
    help_text = "with a CLASS: function of its file that makes a call from a `Random`"
    parser.option("--calls", "FUNCTION", help_text, default="")
    parser.option("--dir", "DIR", "a new folder, on a disk", default="")
    help_text = "duration of the faults (default: 60)"
    parser.option("--seconds", "S", help_text, type=int_between(1, SECONDS_MAX), default=0)
    parser.option("--seed", "N", "seed of the faults (default: random)", type=non_negative_int)
    help_text = "number of replicas: 3, 5 or 7 (default: 5)"
    parser.option("--replicas", "N", help_text, type=non_negative_int, default=0)
    parser.flag("--sharded", "test a sharded store, also with the faults of shards")
    help_text = "inject only these faults; those of shards imply --sharded"
    parser.option("--only", "KIND,…", help_text, default="")
    chaos_command.add_flags(parser)
    parser.flag("--server", "test the server that COMMAND starts; it speaks Redis' protocol")
    parser.option("--plan", "FILE", "replay the faults of another run", default="")
    parser.option("--unsafe", "SWITCH", "disable a safety mechanism of the store", default="")
    parser.flag("--i-am-testing", "required with --unsafe")
    patience_flag(parser)
    parser.flag("--list", "print all faults and unsafe switches")
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def _config(flags: Namespace) -> RunConfig:
    """Return the configuration for these flags. Raises UsageError, NotFoundError, RefusedError."""
    from engine.testing.chaos.fault_plan import LINUX_FAULTS, needs_shards
    from engine.testing.chaos.runner import RunConfig

    if flags.unsafe:
        from engine.testing.chaos.mutants import check_mutant

        check_mutant(flags.unsafe)
        if not flags.i_am_testing:
            raise RefusedError(
                f"--unsafe {flags.unsafe} breaks the store that it starts: add --i-am-testing."
            )
    replicas, seed, faults, names, seconds, sharded = _fault_plan(flags)
    if not IS_LINUX and (refused := sorted(names.intersection(LINUX_FAULTS))):
        raise UsageError(f"The fault {refused[0]} needs Linux: choose others with --only.")
    if replicas not in REPLICAS:
        raise UsageError(f"A run has 3, 5 or 7 replicas, not {replicas}.")
    return RunConfig(
        flags.dir,
        seconds,
        seed,
        replicas,
        faults,
        len(names),
        flags.unsafe,
        flags.patience,
        sharded or needs_shards(names),
    )


def _fault_plan(flags: Namespace) -> tuple[int, int, Iterable[Fault], set[str], float, bool]:
    """Return the number of replicas, the seed, the faults, the names of their kinds, the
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
    seconds = flags.seconds or 60
    only = flags.only.split(",") if flags.only else ()
    kinds = [check_kind(kind, target_required=False) for kind in only]
    kinds = kinds or fault_kinds_for("kv", sharded=flags.sharded)
    if not (IS_LINUX or only):
        kinds = [kind for kind in kinds if kind not in LINUX_FAULTS]
        print_progress(f"these faults need Linux, and are left out: {', '.join(LINUX_FAULTS)}")
    seed = flags.seed if flags.seed is not None else secrets.randbelow(1_000_000)
    shortest, longest = WINDOW_SECONDS_MAX
    window = min(longest, max(shortest, seconds / WINDOWS_PER_RUN))
    names = {kind.partition(":")[0] for kind in kinds}
    return flags.replicas or 5, seed, schedule(seed, kinds, window), names, seconds, flags.sharded


# --- output --------------------------------------------------------------------------------------


def _list(as_json: bool) -> int:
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


def _print(report: dict[str, Any]) -> None:
    """Print the report as a table."""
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
        print_lines(f"{name:13}{text}")
    _print_verdict(report)


def _print_verdict(report: dict[str, Any]) -> None:
    """Print the verdict, and the commands that help to examine a failure."""
    folder, verdict = report["dir"], report["verdict"]
    if verdict == "ok":
        print_lines("the store kept its guarantees")
    elif verdict == "failed":
        print_lines("the store broke its guarantees:")
        for text in report["violations"][:SHOWN_MAX]:
            print_lines(f"  {text}")
        command = f"engine verify {quote_path(folder)}/history.jsonl --model store"
        print_lines(Verbatim(f"examine {folder}: {command}"))
        print_lines(
            Verbatim(f"replay it: engine chaos --plan {quote_path(folder)}/plan.json --dir NEW")
        )
    else:
        print_lines("undecided: no guarantee was broken, but some could not be checked:")
        for text in report["undecided"][:SHOWN_MAX]:
            print_lines(f"  {text}")
        path = f"{folder}/undecided.jsonl"
        if os.path.exists(path):
            command = f"engine verify {quote_path(path)} --model store --timeout never"
            print_lines(Verbatim(f"search longer: {command}"))
