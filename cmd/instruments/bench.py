"""`engine bench`: measures a command, a job or a store, and compares two results."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.terminal import print_lines
from engine_cmd.flags import CommandGroup, Parser, print_json
from engine_cmd.instruments.bench_report import (
    EXIT_CODES,
    THRESHOLD,
    format_flags,
    judge_flag,
    print_markdown,
    print_warnings,
    report_flags,
    table_lines,
    threshold_flag,
)
from engine_cmd.instruments.verdicts import run_check

if TYPE_CHECKING:
    from engine.bench.results import Report
    from engine.storage.result_file import ResultFile

EXAMPLES = """\
examples:
  engine bench run 'python old.py' 'python new.py'
  engine bench run 'python work.py' --against main
  engine bench count texts --ngram 2
  engine bench mr  # the word count of a generated text
  engine bench mr my_job.py books --profile
  engine bench mr new.py books --against old.py
  engine bench kv  # a temporary store
  engine bench kv --against old/bin/engine
  engine bench kv --json > before.json
  engine bench compare before.json after.json
"""
COMPARE = """\
Compare two saved benchmark results, A and B, and say which figures differ by more than the noise.

Exit codes: 0 nothing is worse, 1 something is worse, 5 the noise could hide a loss beyond the
threshold, 70 the comparison itself failed."""


def run(argv: list[str]) -> int:
    """measure any commands, and compare each with the first"""
    from engine_cmd.instruments.bench_run import add_arguments, check_page, run

    return run_check(partial(_measure, "run", add_arguments, check_page, run), argv)


def count(argv: list[str]) -> int:
    """measure `engine count` as you run it, and find its bottleneck"""
    from engine_cmd.instruments.bench_count import add_arguments, run
    from engine_cmd.instruments.bench_jobs import check_page

    return _measure("count", add_arguments, check_page, run, argv)


def mr(argv: list[str]) -> int:
    """measure a job as you run it, and find its bottleneck"""
    from engine_cmd.instruments.bench_jobs import check_page
    from engine_cmd.instruments.bench_mr import add_arguments, run

    return _measure("mr", add_arguments, check_page, run, argv)


def kv(argv: list[str]) -> int:
    """measure throughput, latency and failover of a store or of a Redis server"""
    from engine_cmd.instruments.bench_kv import add_arguments, check_page, run

    return _measure("kv", add_arguments, check_page, run, argv)


def _measure(
    kind: str,
    add_arguments: Callable[[Parser], None],
    check_page: Callable[[Namespace], ResultFile],
    run: Callable[[Namespace], int],
    argv: list[str],
) -> int:
    from engine.runtime.termination import Hangup, Termination

    parser = BENCH.parser(kind, "")
    add_arguments(parser)
    report_flags(parser, kind)
    flags = parser.parse_args(argv)
    flags.page_file = None if flags.no_html else check_page(flags)
    if flags.page_file is not None:
        flags.page_file.remove()
    with Termination(), Hangup():
        return run(flags)


def compare(argv: list[str]) -> int:
    """compare two saved results, and say which figures really changed"""
    return run_check(_compare, argv)


def _compare(argv: list[str]) -> int:
    parser = BENCH.parser("compare", COMPARE)
    parser.positional("before", "FILE", "result A: a benchmark's saved --json output; - is stdin")
    parser.positional("after", "FILE", "result B, which is compared with A; - is stdin")
    threshold_flag(parser, THRESHOLD)
    judge_flag(parser)
    format_flags(parser, "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    if flags.before == flags.after == "-":
        parser.error("only one of the two results can come from stdin")
    from engine.bench.answers import saved_answer
    from engine.bench.compare import FIGURES, compare_reports

    reports = _read(flags.before), _read(flags.after)
    comparison = compare_reports(*reports, flags.threshold / 100, flags.judge or FIGURES)
    answer = [*saved_answer(comparison, flags.before, flags.after), comparison.summary()]
    print_warnings(comparison.warnings)
    if flags.json:
        print_json({**comparison.to_json(), "error": None})
    elif flags.markdown:
        print_markdown(answer, [comparison.table()], [])
    else:
        print_lines(*answer, "", *table_lines(comparison.table()))
    return EXIT_CODES[comparison.verdict]


def _read(path: str) -> Report:
    from engine.bench.results import from_json
    from engine.bounded_input import parse_json
    from engine_cmd.text_file import TextFile

    with TextFile(path) as file:
        try:
            return from_json(parse_json(file.read()), file.name)
        except ValueError as error:
            raise UsageError(
                f"{file.name} is not JSON ({error}): save only the standard output of "
                "`engine bench … --json`."
            ) from None


BENCH = CommandGroup("bench", EXAMPLES, (run, count, mr, kv, compare))
main = BENCH.main
