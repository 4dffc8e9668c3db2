"""`engine bench mr`: measures a job as a user runs it, and finds its bottleneck."""

from __future__ import annotations

import glob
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
  engine bench mr job.py pages --against main    # slower than in main?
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
    help_text = "the baseline to compare with: another job, or a git revision such as main"
    parser.option("--against", "APP|REVISION", help_text)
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
    revision = None if flags.against is None or _names_a_job(flags.against) else flags.against
    if revision is not None:
        apps = dict.fromkeys("AB", os.path.relpath(flags.app) if "/" in flags.app else flags.app)
    for app in apps.values():
        _check_job(app)

    def versions(row: Row) -> list[JobProgram]:
        if revision is not None:  # both sides read the same inputs
            row = row._replace(inputs=[_from_anywhere(name) for name in row.inputs])
        return [JobProgram(name, row, app) for name, app in apps.items()]

    return bench_jobs.run(flags, "mr", versions, revision)


def _names_a_job(name: str) -> bool:
    """Return whether the value of `--against` is meant as a job, and not as a revision."""
    from engine.mapreduce.apps import BUILT_IN

    return name in BUILT_IN or bool(re.search(r"[: ]|\.py(#\d+)?$", name.partition("@{")[0]))


def _from_anywhere(name: str) -> str:
    """Return an input in a form that does not depend on the current folder."""
    if "://" in name:
        return name
    return os.path.join(os.getcwd() if os.path.exists(name) else glob.escape(os.getcwd()), name)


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
