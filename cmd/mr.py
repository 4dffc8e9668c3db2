"""`engine mr`: run MapReduce jobs, alone or with workers that join.

Each verb converts its flags to one `Request`, passes it to `engine.mapreduce.client` and prints the
`Summary`: one line and optionally a table on stdout, or one JSON object.
"""

from __future__ import annotations

import os
import sys
import threading
from argparse import SUPPRESS, ArgumentTypeError, Namespace
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from typing import TYPE_CHECKING, Any

from engine_cmd.flags import CommandGroup, Parser, keys_flag, print_json, print_result, to_float

if TYPE_CHECKING:
    from engine.mapreduce.job import Job
    from engine.mapreduce.request import Request, Summary

APP_HELP = "a built-in (engine mr apps), module:Class, or FILE.py with one Job (FILE.py:Class)"
MEGABYTE = 1 << 20
UNITS = {"": MEGABYTE, "K": 1 << 10, "M": MEGABYTE, "G": 1 << 30, "T": 1 << 40}

EXAMPLES = """\
examples:
  engine mr run wordcount texts --out out --top 10
  engine mr run wordcount texts --out out --fold-case --json
  engine mr run my_job.py:Links pages/ --out links --set depth=3 --skip-bad 100
  engine mr run wordcount texts --out out --resume      after a crash
"""


# --- verbs ---------------------------------------------------------------------------------------


def run(argv: list[str]) -> int:
    """run a job on this machine, on every core"""
    description = "Run a job on this machine. Its output does not depend on the workers."
    parser = MR.parser("run", description)
    parser.epilog = EXAMPLES
    _run_arguments(parser)
    return _run_job(parser.parse_args(argv))


def run_job(job: type[Job], argv: list[str]) -> int:
    """Run the job of a program; return the exit code. The flags are those of `run`, without APP."""
    from engine.mapreduce.job_loader import job_name_of

    parser = Parser(
        prog=os.path.basename(sys.argv[0]) or job.__name__,
        description=_job_description(job),
        epilog=_options_text(job),
    )
    _run_arguments(parser, app=False)
    flags = parser.parse_args(argv)
    flags.app, flags.job = job_name_of(job), job
    return _run_job(flags)


def _job_description(job: type[Job]) -> str:
    """Return the description of a job: the docstring of its class or of its module."""
    from inspect import cleandoc

    text = vars(job).get("__doc__") or getattr(sys.modules[job.__module__], "__doc__", None)
    return cleandoc(text or f"Run the job {job.__name__}.")


def _options_text(job: type[Job]) -> str | None:
    """Return the lines of a job's help that list its options."""
    if not job.options or not isinstance(job.options, dict):
        return None
    width = max(map(len, job.options))
    lines = [f"  {name:<{width}}  default: {value!r}" for name, value in job.options.items()]
    return "\n".join(["options of this job (--set NAME=VALUE):", *lines])


def sequential(argv: list[str]) -> int:
    """run a job in one process with one output file: the reference"""
    parser = MR.parser("sequential", "Run a job in this process and write one file, mr-out-0.")
    _job_arguments(parser, parallel=False)
    parser.set_defaults(on="inline", workers=1, reducers=1)
    return _run_job(parser.parse_args(argv))


def coordinator(argv: list[str]) -> int:
    """coordinate a job; workers join by its address"""
    description = "Coordinate a job and print the address that workers join."
    parser = MR.parser("coordinator", description)
    _job_arguments(parser)
    help_text = "ipc:///PATH or tcp://127.0.0.1:*; any other tcp with --keys"
    parser.option("--listen", "ENDPOINT", help_text, required=True)
    parser.option("--advertise", "ENDPOINT", "address that workers connect to", default="")
    keys_flag(parser, "keys")
    help_text = "own worker processes (default: 0)"
    parser.option("--workers", "N", help_text, type=_non_negative_int, default=0)
    parser.set_defaults(on="local")
    flags = parser.parse_args(argv)
    if not flags.listen:  # "" is a local socket, which needs no keys
        flags.keys = None
    return _run_job(flags)


def worker(argv: list[str]) -> int:
    """work for a coordinator until its job ends"""
    parser = MR.parser("worker", "Join a coordinator and work until its job ends.")
    parser.option("--join", "ENDPOINT", "address that the coordinator printed", required=True)
    keys_flag(parser, "token")
    parser.option("--token", "FILE", "the coordinator's token file (tcp only)", default=SUPPRESS)
    parser.flag("--json", "errors as one JSON object")
    flags = parser.parse_args(argv)
    from engine.mapreduce.planner import HASH_SEED
    from engine.runtime.interpreter import with_hash_seed

    with_hash_seed(HASH_SEED)  # so that `hash` gives the same results in all workers
    from engine.mapreduce.worker import join

    join(flags.join, flags.token)
    return 0


def apps(argv: list[str]) -> int:
    """list the built-in jobs"""
    parser = MR.parser("apps", "List the built-in jobs.")
    parser.flag("--json", "one JSON object")
    flags = parser.parse_args(argv)
    from engine.mapreduce.apps import SUMMARIES

    width = max(map(len, SUMMARIES))
    lines = [f"{name:<{width}}  {summary}" for name, summary in SUMMARIES.items()]
    print_result(flags, {"apps": SUMMARIES}, "\n".join(lines))
    return 0


MR = CommandGroup("mr", EXAMPLES, (run, sequential, coordinator, worker, apps))
main = MR.main


# --- flags ---------------------------------------------------------------------------------------


def _run_arguments(parser: Parser, *, app: bool = True) -> None:
    """Add the flags of `run`."""
    _job_arguments(parser, app=app)
    help_text = "inline (one process), local (worker processes) or spark://HOST:PORT"
    places = _Places(("inline", "local", "spark://HOST:PORT"))
    parser.option("--on", "WHERE", help_text, choices=places, default="")
    help_text = "setting of the Spark session"
    parser.repeatable("--conf", "NAME=VALUE", help_text, type=_name_and_value)
    parser.option(
        "--workers", "N", "worker processes (default: number of cores)", type=_positive_int
    )


def _job_arguments(parser: Parser, *, parallel: bool = True, app: bool = True) -> None:
    """Add the flags of all verbs that run a job; some only apply to `parallel` ones."""
    if app:
        parser.add_argument("app", metavar="APP", help=APP_HELP)
    help_text = "files, or directories whose files are all read"
    parser.add_argument("inputs", nargs="+", metavar="INPUT", help=help_text)
    parser.option("--out", "DIR", "directory for mr-out-0 … and the manifest", required=True)
    if parallel:
        help_text = "output files (default 10)"
        parser.option("--reducers", "R", help_text, type=_positive_int, default=10)
    help_text = "of the output: text (default), csv, jsonl, parquet or pairs"
    parser.option("--format", "NAME", help_text, dest="output_format", default="")
    parser.option("--compress", "NAME", "compress the output: gzip, bz2, xz or zstd", default="")
    parser.option("--top", "K", "print the K largest values", type=_positive_int)
    parser.option("--scratch", "DIR", "directory for temporary run files (default: in --out)")
    parser.option("--memory", "MB", "memory per worker: 512, 512M or 1G", type=_memory_bytes)
    help_text = "bad records and keys to skip"
    parser.option("--skip-bad", "N", help_text, type=_non_negative_int, default=0)
    existing = parser.add_mutually_exclusive_group()
    existing.add_argument("--resume", action="store_true", help="resume a killed job")
    existing.add_argument("--force", action="store_true", help="replace an earlier job's output")
    parser.flag("--fold-case", "ignore upper and lower case (wordcount)")
    parser.repeatable("--set", "NAME=VALUE", "option of the job", type=_name_and_value)
    parser.option("--encoding", "NAME", "encoding of inputs without a byte-order mark", default="")
    parser.flag("--json", "the result, or the error, as one JSON object")
    parser.add_argument("--isa", default="", help=SUPPRESS)
    if parallel:
        parser.option("--record-timeout", "S", "time limit for one record", type=_positive_seconds)


class _Places(tuple[str, ...]):
    """Choices of `--on`, to which the address of any Spark master belongs."""

    def __contains__(self, place: object) -> bool:
        return super().__contains__(place) or str(place).startswith("spark://")


def _positive_int(text: str) -> int:
    if text.isascii() and text.isdigit() and int(text) > 0:
        return int(text)
    raise ArgumentTypeError(f"{text!r} is not a whole number above 0")


def _non_negative_int(text: str) -> int:
    if text.isascii() and text.isdigit():
        return int(text)
    raise ArgumentTypeError(f"{text!r} is not a whole number")


def _positive_seconds(text: str) -> float:
    seconds: float = to_float(text)
    if 0 < seconds < float("inf"):
        return seconds
    raise ArgumentTypeError(f"{text!r} is not a number of seconds above 0")


def _memory_bytes(text: str) -> int:
    """Parse an amount of memory: a number of MB, or one with the unit K, M, G or T (or KB, KiB)."""
    number = text.strip().upper()
    if number[-1:] == "B":
        number = number[:-2] if number[-2:-1] == "I" else number[:-1]
    unit = number[-1:] if number[-1:] in ("K", "M", "G", "T") else ""
    digits = number.removesuffix(unit)
    if digits.isascii() and digits.isdigit() and int(digits) > 0:
        return int(digits) * UNITS[unit]
    raise ArgumentTypeError(f"{text!r} is not an amount of memory; give 512, 512M or 1G")


def _name_and_value(text: str) -> tuple[str, str]:
    name, separator, value = text.partition("=")
    if name and separator:
        return name, value
    raise ArgumentTypeError(f"{text!r} is not NAME=VALUE")


def _make_request(flags: Namespace) -> Request:
    """Return the request. Flags have the names of its fields; for flags that a verb lacks, it has
    defaults."""
    from engine.mapreduce.client import Request

    fields = {name: value for name, value in vars(flags).items() if name in Request._fields}
    fields["inputs"], fields["progress"] = tuple(flags.inputs), sys.stderr.isatty()
    fields["options"] = (*flags.set, *([("fold_case", "yes")] if flags.fold_case else []))
    fields["spark_settings"] = tuple(getattr(flags, "conf", ()))
    return Request(**fields)


# --- results -------------------------------------------------------------------------------------


def _run_job(flags: Namespace) -> int:
    """Run a job and print its result."""
    from engine.mapreduce import client
    from engine.mapreduce.top_k import top_k

    request = _make_request(flags)
    with _stdout_to_stderr() if flags.json else nullcontext():
        summary = client.run(request)
    table = top_k(summary.output, flags.top) if flags.top else []
    for warning in summary.warnings:
        print(f"engine: {warning}", file=sys.stderr)
    if flags.json:
        result = _summary_json(summary)
        if flags.top:
            result["top"] = table
        print_json(result)
        return 0
    for sample in summary.samples:
        print(f"engine: skipped: {sample}", file=sys.stderr)
    app = os.path.basename(request.app) if request.job else request.app
    print(_summary_line(app, summary))
    for name, value in summary.counters.items():
        print(f"  {name}: {value:,}")
    width = max((len(f"{value:,}") for _, value in table), default=0)
    for key, value in table:
        print(f"{value:>{width},}  {key}")
    return 0


@contextmanager
def _stdout_to_stderr() -> Iterator[None]:
    """Send the output of a job to stderr, since stdout is for one JSON object.

    The file descriptors are exchanged too, since worker processes inherit them. In a program with
    other threads, which may be writing, nothing is changed.
    """
    if threading.current_thread() is not threading.main_thread() or sys.stderr is None:
        yield
        return
    try:
        saved_stdout = os.dup(1)
    except OSError:  # stdout is closed
        saved_stdout = -1
    if sys.stdout is not None:
        sys.stdout.flush()
    try:
        if saved_stdout >= 0:
            os.dup2(2, 1)
        with redirect_stdout(sys.stderr):
            yield
    finally:
        if saved_stdout >= 0:
            from engine.mapreduce.executor import flush_streams

            flush_streams()  # a job may have another reference to `sys.stdout`
            os.dup2(saved_stdout, 1)
            os.close(saved_stdout)


def _summary_json(summary: Summary) -> dict[str, Any]:
    """Return the JSON object of a finished job."""
    from engine import __version__

    return {
        "seconds": round(summary.seconds, 6),
        "bytes": summary.bytes,
        "mb_per_second": round(_megabytes_per_second(summary), 3),
        "words": summary.words,
        "distinct": summary.distinct,
        "workers": summary.workers,
        "attempts": summary.attempts,
        "rss_max_bytes": summary.rss_max_bytes,
        "output": summary.output,
        "skipped": summary.skipped,
        "deaths": summary.deaths,
        "notes": summary.notes,
        **({"counters": dict(summary.counters)} if summary.counters else {}),
        **({"samples": summary.samples} if summary.samples else {}),
        **({"warnings": summary.warnings} if summary.warnings else {}),
        "version": __version__,
        "error": None,
    }


def _summary_line(app: str, summary: Summary) -> str:
    """Return the result of a finished job in one line."""
    if summary.notes.get("complete"):
        return f"{app}: was already complete; output in {summary.output}"
    unit = "words" if summary.notes.get("native", True) else "records"
    parts = [
        f"{app}: {_format_bytes(summary.bytes)}, {summary.words:,} {unit}, "
        f"{summary.distinct:,} distinct in {summary.seconds:.2f} s "
        f"({_format_bytes(_megabytes_per_second(summary) * 1e6)}/s, "
        f"{_plural(summary.workers, 'worker')})"
    ]
    if summary.skipped:
        parts.append(f"{_plural(summary.skipped, 'bad record')} skipped")
    if summary.deaths:
        was = "was" if summary.deaths == 1 else "were"
        parts.append(f"{_plural(summary.deaths, 'worker')} died and {was} replaced")
    return "; ".join([*parts, f"output in {summary.output}"])


def _megabytes_per_second(summary: Summary) -> float:
    """Return the megabytes (10**6 bytes) of input per second."""
    return summary.bytes / 1e6 / summary.seconds if summary.seconds > 0 else 0.0


def _format_bytes(number: float) -> str:
    """Return an amount of bytes with about three digits and a decimal unit."""
    unit, *larger = ("B", "kB", "MB", "GB")
    while number >= 1000 and larger:
        number /= 1000
        unit, *larger = larger
    return f"{number:.{0 if unit == 'B' or number >= 100 else 1}f} {unit}"


def _plural(number: int, noun: str) -> str:
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"
