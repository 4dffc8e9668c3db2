"""Flags, inputs and rounds that `engine bench mr` and `engine bench count` share."""

from __future__ import annotations

from argparse import SUPPRESS, ArgumentTypeError, Namespace
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from engine.errors import UsageError
from engine_cmd.flags import DASH_ADVICE, PATH_METAVARS, Parser, int_between
from engine_cmd.instruments import bench_rounds
from engine_cmd.instruments.bench_report import show_progress

if TYPE_CHECKING:
    from engine.bench.growth import Parameter
    from engine.bench.job_benchmark import Sweep
    from engine.bench.job_runs import JobProgram, Row
    from engine.bench.results import Report
    from engine.storage.result_file import ResultFile

WORKERS_MAX = 512


def add_arguments(parser: Parser, default_rounds: str) -> None:
    help_text = "files, folders, archives, globs or URLs"
    inputs = parser.add_argument("inputs", nargs="+", default=[], metavar="INPUT", help=help_text)
    inputs.required = False  # with nargs *, no flag could precede an INPUT
    help_text = (
        "measure with 1 to N workers, or with a list such as 2,8 (default: without that flag, and "
        "with 1 worker up to one for each core)"
    )
    parser.option("--workers", "N", help_text, type=_worker_counts)
    help_text = f"number of runs for each number of workers (default: {default_rounds})"
    parser.option("--rounds", "N", help_text, type=int_between(1, 1000))
    help_text = (
        "size of the text that is made without INPUT, or a series such as 8M,16M,32M "
        "(default: for a word count 256M to 1G, depending on the cores; otherwise 16M)"
    )
    parser.option("--size", "SIZE", help_text)
    parser.option(
        "--books", "DIR", "make the text from copies of the books in DIR (see `engine data fetch`)"
    )
    bench_rounds.parameter_flag(parser)
    help_text = "folder for the text, runs and outputs, which are deleted (default: $TMPDIR)"
    parser.option("--scratch", "DIR", help_text)


class JobFlags:
    """Adapter that adds the flags of `mr run` or `count` to a benchmark's parser.

    It has the methods of a `Parser`, so the commands' own declarations can be reused. The values
    are checked as the command would check them, and collected in `job_flags` to be passed on to
    each run. Flags in `left_out` are not added.
    """

    def __init__(self, parser: Parser, left_out: Collection[str]) -> None:
        self._parser, self._left_out = parser, left_out
        parser.set_defaults(job_flags=[])

    def flag(self, name: str, help_text: str) -> None:
        self._add(name, action="append_const", const=name, help=help_text)

    def option(self, name: str, metavar: str, help_text: str = "", **details: Any) -> None:
        def checked(text: str) -> str:
            if "{" not in text:  # the warm-up checks the values of a parameter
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
        if name not in self._left_out:
            self._parser.add_argument(name, dest="job_flags", **details)

    def _leave_out(self, *declaration: object) -> None:
        """Ignore the declaration of an argument that the benchmark does not pass on to its runs:
        the inputs, `--resume` or `--force`."""

    positional = positionals = exclusive_flags = _leave_out


def _worker_counts(text: str) -> list[int]:
    """Parse `--workers`. A list such as `2,8` is taken as it is. A single number N stands for 1 to
    4, the powers of two, and N itself, as far as they do not exceed N."""
    try:
        counts = sorted(set(map(int_between(1, WORKERS_MAX), text.split(","))))
    except ArgumentTypeError as error:
        raise ArgumentTypeError(f"{error}; give N, or a list such as 2,8") from None
    if "," in text:
        return counts
    fewer = (count for count in range(1, counts[0]) if count < 4 or count.bit_count() == 1)
    return [*fewer, counts[0]]


def check_page(flags: Namespace) -> ResultFile:
    """Return the file for the page, which the measured jobs must not read. Raises EngineError."""
    from engine.bench.page import PAGE
    from engine.mapreduce.request import Request
    from engine.mapreduce.result_paths import job_result_file

    given: dict[str, list[str]] = {}
    for flag in bench_rounds.filled(flags, flags.job_flags):
        name, _, value = flag.removeprefix("--").partition("=")
        if name == "set":
            name, _, value = value.partition("=")
        name = f"input-{name}" if name in ("include", "exclude") else name.replace("-", "_")
        given.setdefault(name, []).append(value)
    inputs = (*bench_rounds.filled(flags, flags.inputs), *given.pop("against", ()))
    options = tuple((name, "\n".join(values)) for name, values in given.items())
    apps = ("wordcount" if flags.app == "count" else flags.app, flags.against)
    requests = [Request(app, inputs, "", options=options) for app in apps if app]
    page = job_result_file(
        "--html", flags.page, PAGE, requests, force=flags.force, makes_folder=False
    )
    page.check_inputs(bench_rounds.filled(flags, flags.data))
    if flags.books is not None:
        page.check_inputs([f"{flags.books}/*.txt"])
    return page


def run(
    flags: Namespace,
    kind: str,
    versions: Callable[[Row], list[JobProgram]],
    revision_name: str | None = None,
) -> int:
    """Run the benchmark of a job, print its report, and return the exit code.

    `versions` is called for each combination of a number of workers and a value of `--parameter`.
    It returns the programs to measure with these settings. `revision_name` is that of the baseline,
    if it is a revision.
    """
    from engine.bench.job_benchmark import JobBenchmark, with_default_run
    from engine.bench.job_inputs import check_repeatable, find_books, write_text
    from engine.bench.job_runs import Row
    from engine.runtime.system import usable_cores

    advice = "name the other version with --against"
    rules = bench_rounds.rules_of(flags, flags.against is not None, advice)
    parameter, cores = _parameter(flags), min(usable_cores(), WORKERS_MAX)
    sizes = [_text_size(flags, value, cores) for value in parameter.values]
    books = [] if flags.books is None else find_books(flags.books)
    inputs = [[parameter.fill(name, value) for name in flags.inputs] for value in parameter.values]
    check_repeatable(name for names in inputs for name in names)
    counts = flags.workers or ([cores] if parameter.name else _worker_counts(str(cores)))
    with bench_rounds.work_folder(flags.scratch) as work:
        revision = bench_rounds.check_out(flags, revision_name, flags.inputs, work)
        blank, sweeps = _blank_report(flags, kind, work), []
        for value, size, names in zip(parameter.values, sizes, inputs, strict=True):
            text = work / f"text-{size}"
            if size and not text.exists():
                show_progress(f"writing {blank.settings['inputs'][0]}")
                write_text(text, size, books)
            job_flags = [parameter.fill(flag, value) for flag in flags.job_flags]
            row = Row(
                parameter.label(value, ""), job_flags, names or [str(text)], None, work, revision
            )
            sweep: Sweep = [versions(row._replace(workers=workers)) for workers in counts]
            # With the single worker of a small input, a comparison would miss lost parallelism.
            if not flags.workers and flags.against is None:
                sweep = with_default_run(sweep, versions(row)[0], show_progress)
            sweeps.append(sweep)
        benchmark = JobBenchmark(
            sweeps, parameter, rules._replace(revision=revision), work, show_progress
        )
        benchmark.run(flags.rounds, profile=flags.profile)
    report = benchmark.report(blank, flags.against)
    return bench_rounds.finish(flags, report, benchmark.rounds.interruption)


def _has_sizes(flags: Namespace) -> bool:
    return "," in (flags.size or "")


def _parameter(flags: Namespace) -> Parameter:
    if not _has_sizes(flags):
        return bench_rounds.parameter_of(flags, [*flags.inputs, *flags.job_flags])
    if flags.parameter:
        raise UsageError("A series has either several sizes or a --parameter: drop one.")
    try:
        return bench_rounds.parse_parameter(f"size={flags.size}")
    except ArgumentTypeError as error:
        raise UsageError(f"--size: {error}.") from None


def _blank_report(flags: Namespace, kind: str, work: Path) -> Report:
    """Return a report without results, which warns if the machine is busy."""
    from engine.bench.machine import busy_warnings, describe_machine
    from engine.bench.results import Report
    from engine.mapreduce.inputs.input_files import public_name

    text = "a generated text" if flags.books is None else f"copies of {flags.books}"
    names = [public_name(name) for name in flags.inputs] or [text]
    title = f"{flags.app} on {names[0]}"
    if len(names) > 1:
        title += f" and {len(names) - 1} more"
    shown_flags = []
    for flag in flags.job_flags:  # the corpus of a count may be a URL with a password
        name, _, value = flag.partition("=")
        shown_flags.append(f"{name}={public_name(value)}" if name == "--against" else flag)
    settings = {"app": flags.app, "inputs": names, "flags": shown_flags}
    return Report(kind, title, settings, describe_machine(work), [], [], busy_warnings(), [])


def _text_size(flags: Namespace, value: str, cores: int) -> int:
    """Return the size in bytes of the input text that the benchmark must generate when
    `--parameter` has this `value`. Return 0 if the command line names input files."""
    from engine.corpora.generate import parse_size

    if flags.inputs:
        if flags.size is not None or flags.books is not None:
            raise UsageError("--size and --books make a text for a job without INPUT: drop one.")
        return 0
    text = value if _has_sizes(flags) else flags.size
    if text is None:
        has_ngrams = any("ngram" in flag for flag in flags.job_flags)
        is_fast = flags.app in ("wordcount", "count") and not has_ngrams
        text = f"{64 * min(max(cores, 4), 16)}M" if is_fast else "16M"
    if size := parse_size(text):
        return size
    raise UsageError(f"--size {text} leaves nothing to measure: give a size such as 64M.")
