"""`engine mr`: run MapReduce jobs, alone or with workers that join.

Each verb converts its flags to one `Request`, passes it to `engine.mapreduce.client` and prints the
`Summary` (`engine_cmd.mr_results`).
"""

from __future__ import annotations

import os
import sys
from argparse import SUPPRESS, ArgumentTypeError, BooleanOptionalAction, Namespace
from contextlib import nullcontext

from engine.static_typing import TYPE_CHECKING
from engine_cmd.flags import CommandGroup, Parser, int_between, keys_flag, print_result, to_float

if TYPE_CHECKING:
    from engine.mapreduce.job import Job
    from engine.mapreduce.request import Request

APP_HELP = "a built-in (engine mr apps), module:Class, or FILE.py with one Job (FILE.py:Class)"
MEGABYTE = 1 << 20
UNITS = {"": MEGABYTE, "K": 1 << 10, "M": MEGABYTE, "G": 1 << 30, "T": 1 << 40}

EXAMPLES = """\
examples:
  engine mr run wordcount texts --out out --top 10
  engine mr run wordcount texts --out out --fold-case --json
  engine mr run my_job.py:Links pages/ --out links --set depth=3 --skip-bad 100
  engine mr run wordcount texts --out out --resume      after a crash
  engine mr run wordcount texts --out out --status      watch it in a browser
"""


# --- verbs ---------------------------------------------------------------------------------------


def run(argv: list[str]) -> int:
    """run a job on every core of this machine, or on a Spark cluster"""
    description = (
        "Run a job on every core of this machine, or on a Spark cluster.\n"
        "Its output depends neither on the number of workers nor on where it runs."
    )
    parser = MR.parser("run", description)
    parser.epilog = EXAMPLES
    _run_arguments(parser)
    return _run_job(parser.parse_args(argv))


def run_job(job: type[Job], argv: list[str]) -> int:
    """Run the job of a program; return the exit code. The flags are those of `run`, without APP."""
    from engine.mapreduce.loading.job_loader import job_name_of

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
    from engine.mapreduce.execution.worker import join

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
    help_text = (
        "files, directories, globs such as 'logs/**/*.gz', - for standard input, "
        "URLs such as s3://… or https://…, or kv://… for the keys of a store"
    )
    parser.add_argument("inputs", nargs="+", metavar="INPUT", help=help_text)
    help_text = "directory or URL for mr-out-0 … and the manifest, or kv://… for a store"
    parser.option("--out", "OUT", help_text, required=True)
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
    _watch_arguments(parser)


def _watch_arguments(parser: Parser) -> None:
    """Add the flags that show what a job does."""
    help_text = "progress and time left on stderr (default: if it is a terminal)"
    parser.add_argument("--progress", action=BooleanOptionalAction, help=help_text)
    parser.flag("--status", "serve a status page to this machine, and write OUT-report.html")
    help_text = "like --status, at this port (default: a free one)"
    parser.option("--status-port", "PORT", help_text, type=int_between(0, 65535))
    parser.option("--report", "FILE", "write a report when the job ends: HTML, or FILE.json")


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
    fields["inputs"] = tuple(flags.inputs)
    if flags.progress is None:
        fields["progress"] = sys.stderr.isatty()
    fields["options"] = (*flags.set, *([("fold_case", "yes")] if flags.fold_case else []))
    fields["spark_settings"] = tuple(getattr(flags, "conf", ()))
    return Request(**fields)


# --- running -------------------------------------------------------------------------------------


def _run_job(flags: Namespace) -> int:
    """Run a job and print its result."""
    from engine.mapreduce import client
    from engine_cmd.mr_results import print_summary, stdout_to_stderr

    request = _make_request(flags)
    port = 0 if flags.status and flags.status_port is None else flags.status_port
    with stdout_to_stderr() if flags.json else nullcontext():
        if port is None and flags.report is None:
            summary = client.run(request)
        else:
            from engine_cmd.mr_watch import run_watched

            summary = run_watched(request, port, flags.report)
    print_summary(request, summary, flags.top, flags.json)
    return 0
