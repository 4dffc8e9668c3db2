"""`engine bench count`: measures `engine count` as a user runs it, and finds its bottleneck."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.count import count_arguments
from engine_cmd.flags import Parser
from engine_cmd.instruments import bench_jobs

if TYPE_CHECKING:
    from engine.bench.job_runs import JobProgram, Row

DESCRIPTION = """\
Run `engine count` as it runs by default, and find its bottleneck. To show the speed-up, it also
runs with 1 to N workers, in interleaved rounds after a warm-up. The tables of all runs are compared
with each other, then deleted. Without INPUT it reads a generated text, or copies of --books. Each
figure is the median of the rounds, ± its uncertainty. To compare different flags or releases, use
`engine bench run`.

Exit codes: 0 all tables are equal, 1 they differ or the count failed."""
EXAMPLES = """\
examples:
  engine bench count texts --lower --stop-words english
  engine bench count texts --ngram 3 --out phrases.parquet
  engine bench count --books texts --size 64M,128M,256M --ngram 2
"""
LEFT_OUT = ("--out", "--html", "--scratch", "--json", "--workers")
TABLE_FLAGS = {"--format", "--compress", "--spreadsheet"}


def add_arguments(parser: Parser) -> None:
    parser.description, parser.epilog = DESCRIPTION, EXAMPLES
    parser.usage = "%(prog)s [INPUT …] [OPTION …]"
    parser.set_defaults(app="count", profile=False)
    parser.set_defaults(against=None, build=None, data=[], threshold=None, judge=None, method=None)
    bench_jobs.add_arguments(parser, "5")
    help_text = "also measure writing the table, to a temporary file in the format of this name"
    parser.option("--out", "FILE", help_text, default="")
    count_arguments(bench_jobs.JobFlags(parser, LEFT_OUT))


def run(flags: Namespace) -> int:
    from engine.bench.job_inputs import check_repeatable
    from engine.bench.job_runs import CountProgram, PrintingCount

    given = [flag.partition("=")[::2] for flag in flags.job_flags]
    check_repeatable(value for name, value in given if name == "--against")
    values = dict(given)
    if values.get("--on", "local") != "local":
        raise UsageError(
            "`bench count` measures local workers: for another place, give the whole count to "
            "`engine bench run 'COMMAND'`."
        )
    if flags.out:
        flags.job_flags.append(f"--out={flags.out}")

    def versions(row: Row) -> list[JobProgram]:
        if flags.out:
            *others, out = row.flags
            table = os.path.basename(out.removeprefix("--out=").rstrip("/"))
            return [CountProgram(row._replace(flags=others), table)]
        formats = dict(flag.partition("=")[::2] for flag in row.flags)
        table = f"table.{formats.get('--format', 'csv')}" if TABLE_FLAGS & formats.keys() else ""
        return [PrintingCount(row, table)]

    return bench_jobs.run(flags, "count", versions)
