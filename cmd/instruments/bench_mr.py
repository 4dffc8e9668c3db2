"""`engine bench mr`: measures a job as a user runs it, and finds its bottleneck."""

from __future__ import annotations

import os
import re
from argparse import SUPPRESS, Namespace
from typing import TYPE_CHECKING

from engine.errors import NotFoundError, UsageError
from engine_cmd.flags import Parser
from engine_cmd.instruments import bench_jobs, bench_rounds
from engine_cmd.mr.flags import APP_HELP, job_arguments

if TYPE_CHECKING:
    from engine.bench.job_runs import Row

DESCRIPTION = """\
Run a job as `engine mr run` would, and find its bottleneck. To show the speed-up, it also runs with
1 to N workers, in interleaved rounds after a warm-up. The outputs of all runs are compared with
each other, then deleted. Without INPUT the job reads a generated text, or copies of --books. Each
figure is the median of the rounds, ± its uncertainty.

Exit codes: 0 all outputs are equal, 1 they differ or the job failed. With --against, also 1 if the
job is worse than that version, and 5 if the noise could hide a loss beyond the threshold."""
EXAMPLES = """\
examples:
  engine bench mr                                # count a generated text
  engine bench mr --books texts --size 1G        # after `engine data fetch`
  engine bench mr wordcount 'c4/*.json.gz' --field text
  engine bench mr my_job.py pages --set depth=3 --workers 2,8 --profile
  engine bench mr new.py pages --against old.py  # is new.py slower?
  engine bench mr my_job.py --size 8M,16M,32M    # does it grow linearly?
"""
LEFT_OUT = (
    *("--out", "--top", "--scratch", "--manifest", "--json"),
    *("--status", "--status-port", "--report", "--progress", "--no-progress"),
)
COMMAND_ADVICE = "measure and compare other programs with `engine bench run 'COMMAND' 'COMMAND'`"
SCRIPT_BYTES_MAX = 1 << 20


def add_arguments(parser: Parser) -> None:
    parser.description, parser.epilog = DESCRIPTION, EXAMPLES
    parser.usage = "%(prog)s [APP [INPUT …]] [OPTION …]"
    help_text = f"{APP_HELP}; default: wordcount"
    app = parser.add_argument("app", default="wordcount", metavar="APP", help=help_text)
    app.required = False  # with nargs ?, no flag could precede an INPUT
    bench_jobs.add_arguments(parser, "5, or as many as --against needs")
    parser.option("--against", "APP", "another version of the job, as the baseline to compare with")
    bench_rounds.comparison_flags(parser)
    parser.flag("--profile", "also show the job's own hottest functions")
    parser.option("--top", "K", SUPPRESS)
    job_arguments(bench_jobs.JobFlags(parser, LEFT_OUT), app=False)


def run(flags: Namespace) -> int:
    from engine.bench.job_runs import JobProgram

    if flags.top is not None:
        raise UsageError(
            "`bench mr` writes the whole output: measure --top with `engine bench count`, or with "
            "`engine bench run 'COMMAND'`."
        )
    apps = {"": flags.app} if flags.against is None else {"A": flags.against, "B": flags.app}
    for app in apps.values():
        _check_job(app)

    def versions(row: Row) -> list[JobProgram]:
        return [JobProgram(name, row, app) for name, app in apps.items()]

    return bench_jobs.run(flags, "mr", versions)


def _check_job(app: str) -> None:
    """Raise an EngineError if `app` clearly does not name a job. It does not import the user's
    code; only the measured runs do that."""
    from engine.mapreduce.loading.job_loader import find_job_class

    if app == "count":
        raise NotFoundError("count is a command, not a job: measure it with `engine bench count`.")
    if " " in app and not any(map(os.path.exists, (app, app.rpartition(":")[0]))):
        raise NotFoundError(f"No job or file is called {app!r}; {COMMAND_ADVICE}.")
    if app.endswith(".py") and _is_plain_script(app):
        raise UsageError(f"{app} defines no Job; {COMMAND_ADVICE}.")
    if ":" not in app and not app.endswith(".py"):
        find_job_class(app)


def _is_plain_script(path: str) -> bool:
    """Return whether a Python file certainly defines no job class, judging by its text. It is not
    imported, because that would run it."""
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        source = file.read(SCRIPT_BYTES_MAX)
    signs = rb"\bclass\s+\S+\s*\(|\btype\(.*,|\b(from|import) engine\b|\x00"
    return len(source) < SCRIPT_BYTES_MAX and not re.search(signs, source)
