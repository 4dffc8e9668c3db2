"""`engine bench mr`: measures a job with 1 to N workers, and names what limits it."""

from __future__ import annotations

import os
from argparse import SUPPRESS, ArgumentTypeError, Namespace
from typing import TYPE_CHECKING, Any

from engine.errors import UsageError
from engine_cmd.flags import DASH_ADVICE, PATH_METAVARS, Parser, int_between
from engine_cmd.instruments.bench_report import (
    EXIT_CODES,
    THRESHOLD,
    print_report,
    show_progress,
    threshold_flag,
)
from engine_cmd.mr.flags import APP_HELP, job_arguments

if TYPE_CHECKING:
    from pathlib import Path

    from engine.bench.job_runs import JobRuns

DESCRIPTION = """\
Run a job with 1 to N workers, in interleaved rounds after a warm-up, and name what limits it.
Each run is a whole `engine mr run`, whose output is compared and deleted. Without INPUT the job
reads a generated text, or --books. Figures are medians, with half their range.

Exit codes: 0 all outputs are equal, 1 they differ or the job failed. With --against, also 1 if the
job is worse than that version, and 5 if the noise could hide a loss beyond the threshold."""
EXAMPLES = """\
examples:
  engine bench mr                                # count a generated text
  engine bench mr --books texts --size 1G        # after `engine data fetch`
  engine bench mr wordcount 'c4/*.json.gz' --field text
  engine bench mr my_job.py pages --set depth=3 --workers 2,8 --profile
  engine bench mr new.py pages --against old.py  # is new.py slower?
"""
WORKERS_MAX = 512


def add_arguments(parser: Parser) -> None:
    parser.description, parser.epilog = DESCRIPTION, EXAMPLES
    parser.usage = "%(prog)s [APP [INPUT …]] [OPTION …]"
    help_text = f"{APP_HELP}; default: wordcount"
    app = parser.add_argument("app", default="wordcount", metavar="APP", help=help_text)
    help_text = "files, folders, archives, globs or URLs, as for `engine mr run`"
    inputs = parser.add_argument("inputs", nargs="+", default=[], metavar="INPUT", help=help_text)
    app.required = inputs.required = False  # with nargs ? and *, no flag could precede an INPUT
    help_text = "1 to N workers (default: number of cores), or a list such as 2,8"
    parser.option("--workers", "N", help_text, type=_worker_counts)
    help_text = "runs for each number of workers (default: 5; with --against 10)"
    parser.option("--rounds", "N", help_text, type=int_between(1, 1000))
    parser.option("--against", "APP", "compare with this version of the job, in alternating rounds")
    threshold_flag(parser, None)
    parser.flag("--profile", "also show the job's own hottest functions")
    help_text = "of the text (default: 256M to 1G to count words, by the cores; otherwise 16M)"
    parser.option("--size", "SIZE", help_text)
    parser.option("--books", "DIR", "make the text from copies of these Gutenberg books")
    help_text = "folder for the text, runs and outputs, which are deleted (default: $TMPDIR)"
    parser.option("--scratch", "DIR", help_text)
    job_arguments(_JobFlags(parser), app=False)


class _JobFlags:
    """Receives the declarations of `job_arguments`. Flags that define the job are checked as in
    `engine mr run`, and collected for it in `job_flags`; the others are left out."""

    LEFT_OUT = (
        *("--out", "--top", "--scratch", "--manifest", "--json"),
        *("--status", "--status-port", "--report", "--progress", "--no-progress"),
    )

    def __init__(self, parser: Parser) -> None:
        self._parser = parser
        parser.set_defaults(job_flags=[])

    def flag(self, name: str, help_text: str) -> None:
        self._add(name, action="append_const", const=name, help=help_text)

    def option(self, name: str, metavar: str, help_text: str = "", **details: Any) -> None:
        def checked(text: str) -> str:
            details.get("type", str)(text)
            if text == "-" and metavar in PATH_METAVARS:
                raise ArgumentTypeError(f"- cannot be a standard stream: give {DASH_ADVICE}")
            return f"{name}={text}"

        self._add(name, action="append", type=checked, metavar=metavar, help=help_text)

    repeatable = option

    def switch(self, name: str, help_text: str) -> None:
        self.flag(name, help_text)
        self.flag(f"--no-{name[2:]}", f"the opposite of {name}")

    def hidden_option(self, name: str) -> None:
        self.option(name, "TEXT", SUPPRESS)

    def _add(self, name: str, **details: Any) -> None:
        if name not in self.LEFT_OUT:
            self._parser.add_argument(name, dest="job_flags", **details)

    def _leave_out(self, *declaration: object) -> None:
        """Ignore the inputs, `--resume` and `--force`."""

    positional = positionals = exclusive_flags = _leave_out


def _worker_counts(text: str) -> list[int]:
    """Parse a list, or N: all numbers up to 4, then the powers of two, and N."""
    try:
        counts = sorted(set(map(int_between(1, WORKERS_MAX), text.split(","))))
    except ArgumentTypeError as error:
        raise ArgumentTypeError(f"{error}; give N, or a list such as 2,8") from None
    if "," in text:
        return counts
    fewer = (count for count in range(1, counts[0]) if count < 4 or count.bit_count() == 1)
    return [*fewer, counts[0]]


def run(flags: Namespace) -> int:
    from pathlib import Path

    from engine.bench.job_inputs import check_repeatable, find_books, write_text
    from engine.bench.job_report import add_comparison, make_report
    from engine.bench.machine import busy_warnings, describe_machine
    from engine.mapreduce.inputs.input_files import public_name
    from engine.mapreduce.outputs.output_committer import make_temporary_output
    from engine.runtime.system import usable_cores
    from engine.storage.files import remove_tree

    _check_versions(flags)
    cores = min(usable_cores(), WORKERS_MAX)
    size = _text_size(flags, cores)
    books = [] if flags.books is None else find_books(flags.books)
    check_repeatable(flags.inputs)
    for name in () if flags.no_html else flags.inputs:
        if Path(flags.page).resolve().is_relative_to(os.path.realpath(name)):
            raise UsageError(
                f"The page {flags.page} would become a part of the input {name}: name a file "
                "elsewhere with --html, or give --no-html."
            )
    if flags.scratch is not None and not os.path.isdir(flags.scratch):
        raise UsageError(f"--scratch {flags.scratch}: no such folder; make it first.")
    counts = flags.workers or _worker_counts(str(cores))
    text = f"copies of {flags.books}" if books else "a generated text"
    names = [public_name(name) for name in flags.inputs] or [text]
    busy, work = busy_warnings(), None
    try:
        work = Path(make_temporary_output(flags.scratch)).absolute()
        if size:
            show_progress(f"writing {text}")
            write_text(work / "text", size, books)
        runs = _run_rounds(flags, counts, work)
        machine = describe_machine(work)
    except OSError as error:
        where = error.filename or work
        advice = "" if Path(str(where)) in books else "; name another folder with --scratch"
        raise UsageError(f"{where}: {error.strerror}{advice}.") from error
    finally:
        show_progress("")
        if work is not None:
            remove_tree(str(work))
    title = f"{flags.app} on {names[0]}" + (f" and {len(names) - 1} more" if names[1:] else "")
    settings = {"app": flags.app, "inputs": names, "flags": flags.job_flags}
    report, verdict = make_report(title, settings, machine, runs, busy), "ok"
    if flags.against is not None:
        threshold = THRESHOLD if flags.threshold is None else flags.threshold
        report, verdict = add_comparison(report, runs, flags.against, threshold / 100)
    print_report(flags, report)
    return 1 if runs.difference else EXIT_CODES[verdict]


def _check_versions(flags: Namespace) -> None:
    from engine.mapreduce.loading.job_loader import find_job_class

    if flags.against is None and flags.threshold is not None:
        raise UsageError("--threshold is for a comparison: name the other version with --against.")
    for app in (flags.app, flags.against):
        if app is not None and ":" not in app and not app.endswith(".py"):
            find_job_class(app)  # the user's code is imported only by the runs


def _run_rounds(flags: Namespace, counts: list[int], work: Path) -> JobRuns:
    from engine.bench.job_runs import JobRunner

    def runner(app: str, label: str = "") -> JobRunner:
        arguments = [*flags.job_flags, "--", app, *(flags.inputs or [str(work / "text")])]
        return JobRunner(arguments, work, show_progress, label)

    if flags.against is None:
        return runner(flags.app).run_all(counts, flags.rounds or 5, profile=flags.profile)
    old, new = runner(flags.against, " (A)"), runner(flags.app, " (B)")
    return new.run_all(counts, flags.rounds or 10, profile=flags.profile, baseline=old)


def _text_size(flags: Namespace, cores: int) -> int:
    """Return the bytes of the text to write; 0 if the job has inputs of its own."""
    from engine.corpora.generate import parse_size

    if flags.inputs:
        if flags.size is not None or flags.books is not None:
            raise UsageError("--size and --books make a text for a job without INPUT: drop one.")
        return 0
    is_fast = flags.app == "wordcount" and not any("ngram" in one for one in flags.job_flags)
    default = f"{64 * min(max(cores, 4), 16)}M" if is_fast else "16M"
    if size := parse_size(default if flags.size is None else flags.size):
        return size
    raise UsageError(f"--size {flags.size} leaves nothing to measure: give a size such as 64M.")
