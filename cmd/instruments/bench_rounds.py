"""Flags, work folder and exit code that the benchmarks of jobs and of commands share."""

from __future__ import annotations

import os
from argparse import ArgumentTypeError, Namespace
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import Parser
from engine_cmd.instruments.bench_report import (
    EXIT_CODES,
    THRESHOLD,
    judge_flag,
    print_report,
    show_progress,
    threshold_flag,
)

if TYPE_CHECKING:
    from pathlib import Path

    from engine.bench.growth import Parameter
    from engine.bench.results import Report
    from engine.bench.revision import Revision
    from engine.bench.rounds import Rules

VALUES_MAX = 100


def comparison_flags(parser: Parser) -> None:
    """Add `--build`, `--data`, `--threshold`, `--judge` and `--method`."""
    help_text = "with a revision, run this once in its folder and once in the working tree, untimed"
    parser.option("--build", "COMMAND", help_text)
    help_text = (
        "with a revision, a file, folder or glob that holds no code or results of either side, "
        "such as inputs that git ignores; repeatable"
    )
    parser.repeatable("--data", "PATH", help_text)
    threshold_flag(parser, None)
    judge_flag(parser)
    help_text = (
        "how to compare: duet runs the versions at the same time on one core, and turns runs them "
        "one after the other (default: duet if possible)"
    )
    parser.option("--method", "NAME", help_text, choices=("duet", "turns"))


def rules_of(flags: Namespace, is_compared: bool, advice: str) -> Rules:
    """Return the rules that the flags set for a comparison.

    Raises UsageError if one is given although nothing is compared. `advice` ends that message, and
    says how to request a comparison.
    """
    from engine.bench.compare import FIGURES
    from engine.bench.rounds import Rules

    for name in ("threshold", "judge", "method"):
        if getattr(flags, name) is not None and not is_compared:
            raise UsageError(f"--{name} is for a comparison: {advice}.")
    threshold = THRESHOLD if flags.threshold is None else flags.threshold
    return Rules(flags.method or "auto", threshold / 100, flags.judge or FIGURES)


def check_out(flags: Namespace, name: str | None, inputs: list[str], work: Path) -> Revision | None:
    """Check out the revision `name` below `work`, if there is one, and build both sides."""
    from engine.bench.command_runs import build_sides
    from engine.bench.revision import Revision

    if name is None:
        if flags.build is not None:
            raise UsageError(
                "--build is for a revision: name one with --against, or use --prepare."
            )
        if flags.data:
            raise UsageError("--data is for a revision: name one with --against.")
        return None
    revision = Revision(name, work, filled(flags, [*inputs, *flags.data]))
    if flags.build:
        build_sides(revision, flags.build, work, show_progress)
    return revision


def parameter_flag(parser: Parser) -> None:
    help_text = (
        "repeat the benchmark with each value in place of {NAME}, and show how time and memory grow"
    )
    parser.repeatable("--parameter", "NAME=A,B,…", help_text, type=parse_parameter)


def parse_parameter(text: str) -> Parameter:
    from engine.bench.growth import Parameter

    name, _, listed = text.partition("=")
    values = tuple(dict.fromkeys(value.strip() for value in listed.split(",")))
    if not name.isidentifier() or not listed:
        raise ArgumentTypeError(f"{text!r} is not a name with values, such as n=1000,2000,4000")
    if name == "dir":
        raise ArgumentTypeError("{dir} is the folder of a run; choose another name")
    if len(values) > VALUES_MAX:
        raise ArgumentTypeError(f"a series has at most {VALUES_MAX} values")
    return Parameter(name, values)


def parameter_of(flags: Namespace, texts: list[str]) -> Parameter:
    """Return the parameter that `--parameter` defines, or `NO_PARAMETER` without that flag. Raises
    UsageError if there are several, or if none of `texts` contains `{NAME}`, the placeholder for
    its values."""
    from engine.bench.growth import NO_PARAMETER

    if not flags.parameter:
        return NO_PARAMETER
    if len(flags.parameter) > 1:
        raise UsageError("A series has only one --parameter: measure the others one by one.")
    parameter: Parameter = flags.parameter[0]
    if all(parameter.fill(text, "") == text for text in texts):
        raise UsageError(
            f"--parameter {parameter.name} is not used: write {{{parameter.name}}} where its "
            "values belong."
        )
    return parameter


def filled(flags: Namespace, texts: Iterable[str]) -> list[str]:
    """Return the texts with each value of `--parameter` in place of its `{NAME}`."""
    for parameter in flags.parameter:
        texts = [parameter.fill(text, value) for text in texts for value in parameter.values]
    return list(dict.fromkeys(texts))


@contextmanager
def work_folder(scratch: str | None) -> Iterator[Path]:
    """Create the folder of a benchmark, and remove it afterwards. OSError becomes UsageError."""
    from pathlib import Path

    from engine.mapreduce.outputs.output_committer import make_temporary_output
    from engine.storage.files import remove_tree

    if scratch is not None and not os.path.isdir(scratch):
        raise UsageError(f"--scratch {scratch}: no such folder; make it first.")
    work = None
    try:
        work = Path(make_temporary_output(scratch)).absolute()
        yield work
    except OSError as error:
        where = str(error.filename or work)
        is_ours = work is None or Path(where).is_relative_to(work)
        advice = "; name another folder with --scratch" if is_ours else ""
        raise UsageError(f"{where}: {error.strerror}{advice}.") from error
    finally:
        show_progress("")
        if work is not None:
            remove_tree(str(work))


def finish(flags: Namespace, report: Report, interruption: KeyboardInterrupt | None) -> int:
    """Print a benchmark's report and return its exit code. If the benchmark was interrupted, print
    the partial report and raise `interruption`."""
    if interruption is not None:
        with suppress(OSError):  # the signal may have ended the reader of the output too
            print_report(flags, report)
        raise interruption
    if code := print_report(flags, report):
        return code
    details = report.details or {}
    verdict = details["comparison"]["verdict"] if "comparison" in details else "ok"
    are_equal = details.get("outputs_equal", True)
    if are_equal is None and verdict == "ok":  # there were no outputs to compare
        verdict = "undecided"
    return 1 if are_equal is False else EXIT_CODES[verdict]
