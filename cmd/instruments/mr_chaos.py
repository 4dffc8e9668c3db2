"""`engine mr chaos`: runs a job under kills and pauses, and compares its outputs."""

from __future__ import annotations

import os
import sys
from collections import Counter
from typing import Any

from engine.errors import UsageError
from engine.terminal import print_lines, print_progress, terminal_width
from engine_cmd.flags import Parser, int_between, non_negative_int, print_json
from engine_cmd.instruments.chaos import patience_flag
from engine_cmd.instruments.verdicts import EXIT_CODES, run_check
from engine_cmd.layout import blank_line, table_lines
from engine_cmd.mr.flags import fix_hash_seed, job_arguments, make_request

DESCRIPTION = """\
Run a job undisturbed, then with kills and pauses of its workers and its coordinator in every phase,
then in experiments that find methods which are not deterministic, not associative, or keep state.
All runs must give the same bytes and counters."""
EXAMPLES = """\
examples:
  engine mr chaos my_job.py sample/
  engine mr chaos my_job.py sample/ --seed 7 --dir run  # keeps the outputs
  engine mr chaos wordcount texts --seeds 20 --json

The job runs 15 to 30 times, so a sample of its input is best. The exit code is 0 if all results
were equal, 1 if one differed, 5 if nothing could be shown or the job wrote twice to a file of its
own, 70 if the job fails without faults.
"""


def main(argv: list[str]) -> int:
    """Test one job; the verdict is the exit code."""
    return run_check(_run, argv)


def _parser() -> Parser:
    parser = Parser(prog="engine mr chaos", description=DESCRIPTION, epilog=EXAMPLES)
    parser.option("--seed", "N", "seed of the faults (default: random)", type=non_negative_int)
    help_text = "number of seeds, from --seed upwards (default: 1)"
    parser.option("--seeds", "N", help_text, type=int_between(1, 100_000), default=1)
    help_text = "a new folder, which keeps the outputs that differ (default: a temporary one)"
    parser.option("--dir", "DIR", help_text)
    help_text = "worker processes (default: number of cores, at least 2)"
    parser.option("--workers", "N", help_text, type=int_between(1, 512))
    parser.flag("--no-experiments", "only inject faults")
    help_text = "a file, folder or glob beside the output to which the job may write twice"
    parser.repeatable("--may-repeat", "PATH", help_text)
    patience_flag(parser)
    job_arguments(parser, repeated=True)
    return parser


def _run(argv: list[str]) -> int:
    flags = _parser().parse_args(argv)
    fix_hash_seed(flags)  # so that coordinators can be forked
    import secrets

    from engine.runtime.termination import Hangup, Termination
    from engine.storage.files import remove_tree
    from engine.testing.kill_tests.job_chaos.runner import JobChaos, check_request

    request = make_request(flags)
    check_request(request, flags.dir)
    seed = secrets.randbelow(1_000_000) if flags.seed is None else flags.seed
    with Termination(), Hangup():
        folder = _create_folder(flags.dir, flags.scratch)
        try:
            print_progress(f"seed {seed}")
            chaos = JobChaos(request, folder, flags.patience, print_progress)
            seeds = range(seed, seed + flags.seeds)
            report = chaos.run(
                seeds, with_experiments=not flags.no_experiments, may_repeat=flags.may_repeat
            )
        finally:
            if flags.dir is None or not os.path.isdir(os.path.join(folder, "undisturbed", "out")):
                remove_tree(folder)
    report = {"app": flags.app, "seed": seed, "dir": flags.dir and folder, **report}
    if flags.json:
        error = (
            report["cause"]["text"] if report["cause"] else next(iter(report["undecided"]), None)
        )
        print_json({**report, "error": error})
    else:
        print_lines(*blank_line())
        if report["verdict"] == "ok" and terminal_width(sys.stdout):
            _print_fault_counts(report)
        else:
            _print_faults(report)
        print_lines(*blank_line())
        _print_verdict(report)
    return EXIT_CODES[report["verdict"]]


def _create_folder(path: str | None, scratch: str | None) -> str:
    from engine.mapreduce.outputs.output_committer import make_temporary_output

    try:
        if path is None:
            return os.path.abspath(make_temporary_output(scratch))
        os.makedirs(path)
    except OSError as error:
        where = error.filename or "A temporary folder"
        raise UsageError(
            f"{where} cannot be created ({error.strerror}): name another --dir."
        ) from None
    return os.path.abspath(path)


# --- output --------------------------------------------------------------------------------------


def _print_fault_counts(report: dict[str, Any]) -> None:
    """Print how many faults have hit in each phase. Their order matters only after a failure."""
    from engine.testing.kill_tests.job_chaos.fault_plan import POINTS

    hits = [fault for run in report["runs"] for fault in run["faults"] if fault["hit"]]
    counts = Counter((one["phase"], one["target"], one["kind"]) for one in hits)
    phases = [*dict.fromkeys(phase for phase, _ in POINTS)]
    rows = [["", *phases, ""]]
    for target in ("worker", "coordinator"):
        for kind in ("kill", "pause"):
            cells = (str(counts[phase, target, kind]) for phase in phases)
            rows.append([f"{target} {kind}s", *cells, ""])
    print_lines(*table_lines(rows, [False, *[True] * len(phases), False]))


def _print_faults(report: dict[str, Any]) -> None:
    """Print the faults of the last seed, which is the one that has failed, if any has."""
    for run in report["runs"]:
        if run["seed"] != report["runs"][-1]["seed"]:
            continue
        print_lines(f"{run['name']}, over {run['transport']}:")
        for fault in run["faults"]:
            phase = f"step {fault['step']} " * (report["steps"] > 1) + fault["phase"].ljust(7)
            when = f"{fault['seconds']:7.2f} s" if fault["hit"] else "   missed"
            action = f"paused for {fault['pause_ms']} ms" if fault["kind"] == "pause" else "killed"
            what = f"{fault['process'] or fault['target']} {action}"
            print_lines(f"{when}  {phase}  {what:31}at: {fault['point']} ({fault['count']})")


def _print_verdict(report: dict[str, Any]) -> None:
    from engine.mapreduce.units import format_bytes, plural

    faults = [fault for run in report["runs"] for fault in run["faults"]]
    hits = [fault["kind"] for fault in faults if fault["hit"]]
    sizes = (plural(report["records"], "record"), plural(report["keys"], "key"))
    others = (plural(len(report["experiments"]), "experiment"), plural(report["workers"], "worker"))
    rows = {
        "job": f"{report['app']}: {format_bytes(report['bytes'])}, {', '.join(sizes)}",
        "runs": f"seed {report['seed']}, {len(report['runs'])} with faults, {', '.join(others)}",
        "faults": f"{len(hits)} of {len(faults)} hit: {plural(hits.count('kill'), 'kill')}, "
        f"{plural(hits.count('pause'), 'pause')}",
    }
    for name, text in rows.items():
        print_lines(f"{name:8}{text}")
    for entry in report["side_files"]:
        print_lines(f"{'files':8}{entry['text']}")
    if report["verdict"] == "ok":
        print_lines("all runs gave the same bytes and counters")
    elif report["verdict"] == "undecided":
        print_lines("undecided: no result differed, but the job has not passed:")
        for text in report["undecided"]:
            print_lines(f"  {text}")
    else:
        _print_difference(report["difference"])
        cause = report["cause"]
        print_lines(f"likely cause: {cause['text']}")
        for text in (*cause["evidence"], cause["advice"]):
            print_lines(f"  {text}")
        if report["dir"]:
            print_lines(f"outputs and logs of the runs are in {report['dir']}")
        else:
            print_lines(f"to keep the outputs, add --seed {report['runs'][-1]['seed']:d} --dir NEW")


def _print_difference(difference: dict[str, Any]) -> None:
    first, second = difference["runs"]
    if difference["error"]:
        print_lines(f"the job succeeds in the run {first}, but fails in {second}:")
        print_lines(f"  {difference['error']}")
        return
    if difference["counter"]:
        print_lines(f"the counter {difference['counter']!r} differs:")
    elif difference["row"]:
        place = f"{difference['file']}, row {difference['row']}"
        print_lines(f"the outputs differ, first at the key {difference['key']} ({place}):")
    else:
        print_lines(
            f"{difference['file']} has the same rows in {first} and {second}, but other bytes"
        )
        return
    width = max(len(first), len(second)) + 2
    for run, value in ((first, difference["expected"]), (second, difference["found"])):
        print_lines(f"  {run:{width}}{'(none)' if value is None else value}")
