"""`engine mr chaos`: runs a job while its processes are killed and paused, and compares the output
with that of an undisturbed run."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

from engine.terminal import print_progress, terminal_width
from engine.testing.fault_report import EvidenceFolder, FaultReport
from engine_cmd.flags import Parser, int_between, non_negative_int
from engine_cmd.instruments.reporting import (
    evidence_flag,
    patience_flag,
    repeat_command,
)
from engine_cmd.instruments.stopped import print_outcome
from engine_cmd.instruments.verdicts import run_check
from engine_cmd.layout import blank_line, table_lines
from engine_cmd.mr.flags import fix_hash_seed, job_arguments, make_request

DESCRIPTION = """\
Run a job once without faults, and then with its workers and its coordinator killed and paused in
every phase. Further runs, the experiments, find methods of the job that are not deterministic, are
not associative, or keep state. All runs must give the same output bytes and counters."""
EXAMPLES = """\
examples:
  engine mr chaos my_job.py sample/
  engine mr chaos my_job.py sample/ --seed 7 --evidence run
  engine mr chaos wordcount texts --seeds 20 --json

The job runs 15 to 30 times, so give it a small sample of its input. The exit code is 0 if all
results were equal, 1 if one differed, and 70 if the job fails even without faults. It is 5 if the
test was inconclusive, if a repeated task wrote twice to a file or a database outside the job's
output, or if the job connected to a server.
"""


def main(argv: list[str]) -> int:
    """Test one job; the verdict is the exit code."""
    return run_check(_run, argv)


def _parser() -> Parser:
    parser = Parser(prog="engine mr chaos", description=DESCRIPTION, epilog=EXAMPLES)
    parser.option("--seed", "N", "seed of the faults (default: random)", type=non_negative_int)
    help_text = "repeat the test with N seeds, counting up from --seed (default: 1)"
    parser.option("--seeds", "N", help_text, type=int_between(1, 100_000), default=1)
    evidence_flag(parser, "the outputs that differ")
    help_text = "number of worker processes (default: number of cores, at least 2)"
    parser.option("--workers", "N", help_text, type=int_between(1, 512))
    parser.flag("--no-experiments", "only inject faults; skip the experiments on the job's methods")
    help_text = (
        "a file, folder or glob outside the output, or a server as HOST:PORT, for which a "
        "repeated task's duplicate writes are acceptable; repeatable"
    )
    parser.repeatable("--may-repeat", "PATH", help_text)
    patience_flag(parser)
    job_arguments(parser, repeated=True)
    return parser


def _run(argv: list[str]) -> int:
    parser = _parser()
    flags = parser.parse_args(argv)
    fix_hash_seed(flags)  # so that coordinators can be forked
    import secrets

    from engine.runtime.termination import Hangup, Termination
    from engine.storage.files import remove_tree
    from engine.testing.kill_tests.job_chaos.runner import JobChaos, check_request

    request = make_request(flags)
    check_request(request, flags.evidence)
    seed = secrets.randbelow(1_000_000) if flags.seed is None else flags.seed
    # The working directory may be an input of the job.
    evidence = EvidenceFolder(flags.evidence, "job.chaos", flags.scratch)
    with Termination(), Hangup(), evidence:
        folder = os.path.abspath(evidence.create())
        try:
            print_progress(f"seed {seed}")
            chaos = JobChaos(request, folder, flags.patience, print_progress)
            seeds = range(seed, seed + flags.seeds)
            result = chaos.run(
                seeds, with_experiments=not flags.no_experiments, may_repeat=flags.may_repeat
            )
        finally:
            if not os.path.isdir(os.path.join(folder, "undisturbed", "out")):
                remove_tree(os.path.join(folder, "undisturbed"))
        kept = evidence.keep(result["verdict"] == "failed" or bool(chaos.stopped_by))
    result = {"app": flags.app, "seed": seed, "dir": folder if kept else None, **result}
    if result["cause"] and not chaos.stopped_by:
        result["error"] = result["cause"]["text"]
    repeat = repeat_command(parser, argv, seed=seed)
    if result["verdict"] == "failed" and flags.seeds > 1:  # the last seed is enough
        repeat = repeat_command(parser, argv, seed=result["runs"][-1]["seed"], seeds=None)
    details = [*_details(result, is_stopped=bool(chaos.stopped_by))]
    report = FaultReport(result["verdict"], _reason(result), seed, details, kept, repeat, result)
    return print_outcome(report, chaos.stopped_by, as_json=flags.json)


# --- output --------------------------------------------------------------------------------------


def _fault_counts(report: dict[str, Any]) -> list[str]:
    """Return the lines of a table that counts the kills and pauses in each phase of the job. A
    successful test shows this instead of listing every fault."""
    from engine.testing.kill_tests.job_chaos.fault_plan import POINTS

    hits = [fault for run in report["runs"] for fault in run["faults"] if fault["hit"]]
    counts = Counter((one["phase"], one["target"], one["kind"]) for one in hits)
    phases = [*dict.fromkeys(phase for phase, _ in POINTS)]
    rows = [["", *phases, ""]]
    for target in ("worker", "coordinator"):
        for kind in ("kill", "pause"):
            cells = (str(counts[phase, target, kind]) for phase in phases)
            rows.append([f"{target} {kind}s", *cells, ""])
    return table_lines(rows, [False, *[True] * len(phases), False])


def _faults(report: dict[str, Any]) -> Iterator[str]:
    """Yield the report's lines that list the faults of the last seed that was tried. If the test
    failed, it failed with that seed."""
    for run in report["runs"]:
        if run["seed"] != report["runs"][-1]["seed"]:
            continue
        yield f"{run['name']}, over {run['transport']}:"
        for fault in run["faults"]:
            phase = fault["phase"].ljust(7)
            if report["steps"] > 1:
                phase = f"step {fault['step']} {phase}"
            when = f"{fault['seconds']:7.2f} s" if fault["hit"] else "   missed"
            action = f"paused for {fault['pause_ms']} ms" if fault["kind"] == "pause" else "killed"
            what = f"{fault['process'] or fault['target']} {action}"
            yield f"{when}  {phase}  {what:31}at: {fault['point']} ({fault['count']})"


def _details(report: dict[str, Any], *, is_stopped: bool) -> Iterator[str]:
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
    is_table = report["verdict"] == "ok" and terminal_width(sys.stdout)
    yield from blank_line()
    yield from _fault_counts(report) if is_table else _faults(report)
    yield from blank_line()
    for name, text in rows.items():
        yield f"{name:8}{text}"
    for entry in report["side_files"]:
        yield f"{'files':8}{entry['text']}"
    for entry in report["unseen_effects"]:
        yield f"{'unseen':8}{entry['text']}"
    if cause := report["cause"]:
        yield from _difference(report["difference"])
        yield f"likely cause: {cause['text']}"
        yield from (f"  {text}" for text in (*cause["evidence"], cause["advice"]))
    else:
        yield from (f"{'also':8}{text}" for text in report["undecided"][0 if is_stopped else 1 :])


def _reason(report: dict[str, Any]) -> str:
    if report["difference"]:
        return "the runs {} and {} have different results".format(*report["difference"]["runs"])
    return next(iter(report["undecided"]), "all runs gave the same bytes and counters")


def _difference(difference: dict[str, Any]) -> Iterator[str]:
    first, second = difference["runs"]
    if difference["error"]:
        yield f"the job succeeds in the run {first}, but fails in {second}:"
        yield f"  {difference['error']}"
        return
    if difference["counter"]:
        yield f"the counter {difference['counter']!r} differs:"
    elif difference["row"]:
        place = f"{difference['file']}, row {difference['row']}"
        yield f"the outputs differ, first at the key {difference['key']} ({place}):"
    else:
        yield f"{difference['file']} has the same rows in {first} and {second}, but other bytes"
        return
    width = max(len(first), len(second)) + 2
    for run, value in ((first, difference["expected"]), (second, difference["found"])):
        yield f"  {run:{width}}{'(none)' if value is None else value}"
