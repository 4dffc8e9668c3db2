"""`engine mr`: runs MapReduce jobs, on one machine or with further workers that connect to it.

Each verb converts its flags to one `Request`, passes it to `engine.mapreduce.client` and prints the
`Summary` (`engine_cmd.mr.results`).
"""

from __future__ import annotations

import os
import sys

from engine.errors import UsageError
from engine.static_typing import TYPE_CHECKING
from engine_cmd.mr.flags import (
    fix_hash_seed,
    job_arguments,
    make_request,
    non_negative_int,
    run_arguments,
)
from engine_cmd.plain_flags import PlainParser

if TYPE_CHECKING:
    from argparse import Namespace

    from engine.mapreduce.job import Job
    from engine_cmd.flags import CommandGroup, Parser

EXAMPLES = """\
examples:
  engine mr run wordcount texts --top 10
  engine mr run wordcount books.tar.zip --out out --ngram 2 --min-count 5
  engine mr run wordcount 'c4/*.json.gz' --out out --field text
  engine mr run wordcount texts --out out --fold-case --json
  engine mr run my_job.py:Links pages/ --out links --set depth=3 --skip-bad 100
  engine mr run wordcount texts --out out --resume  # after a crash
  engine mr run wordcount texts --out out --status  # watch it in a browser
  engine mr chaos my_job.py:Links pages/            # test it with kills
"""


def main(argv: list[str]) -> int:
    """Run the verb that `argv` names, such as `run` or `worker`, and return the exit code.

    An ordinary command line of `run` is parsed without `argparse`, which is slow to import.
    """
    if argv[:1] == ["run"]:
        parser = PlainParser()
        run_arguments(parser)
        if (flags := parser.parse(argv[1:])) is not None:
            return _run_job(flags)
    return verb_group().main(argv)


def verb_group() -> CommandGroup:
    """Return the group of all verbs of `engine mr`. This imports `argparse`."""
    from engine_cmd.flags import CommandGroup

    return CommandGroup("mr", EXAMPLES, (run, sequential, coordinator, worker, chaos, apps))


def _parser(verb: str, description: str) -> Parser:
    return verb_group().parser(verb, description)


# --- verbs ---------------------------------------------------------------------------------------


def run(argv: list[str]) -> int:
    """run a job on every core of this machine, or on a Spark cluster"""
    description = (
        "Run a job on every core of this machine, or on a Spark cluster.\n"
        "Its output depends neither on the number of workers nor on where it runs."
    )
    parser = _parser("run", description)
    parser.epilog = EXAMPLES
    run_arguments(parser)
    return _run_job(parser.parse_args(argv))


def run_job(job: type[Job], argv: list[str]) -> int:
    """Run the job class that a script has passed to `engine.mapreduce.main`; return the exit code.

    `argv` has the flags of `engine mr run`, without the argument APP.
    """
    from engine.mapreduce.loading.job_loader import job_name_of
    from engine_cmd.flags import Parser

    parser = Parser(
        prog=os.path.basename(sys.argv[0]) or job.__name__,
        description=_job_description(job),
        epilog=_options_text(job),
    )
    run_arguments(parser, app=False)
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
    """run a job in one process with one output file, to compare other runs with"""
    parser = _parser("sequential", "Run a job in this process and write one file, mr-out-0.")
    job_arguments(parser, parallel=False)
    parser.set_defaults(on="inline", workers=1, reducers=1)
    return _run_job(parser.parse_args(argv))


def coordinator(argv: list[str]) -> int:
    """run a job, and print an address at which workers can join it"""
    from engine_cmd.flags import keys_flag

    description = "Coordinate a job, and print the address at which workers can join it."
    parser = _parser("coordinator", description)
    job_arguments(parser)
    help_text = (
        "address at which workers can join: ipc:///PATH or tcp://127.0.0.1:*; "
        "any other tcp address needs --keys"
    )
    parser.option("--listen", "ENDPOINT", help_text, required=True)
    help_text = "address that workers connect to, if it differs from --listen"
    parser.option("--advertise", "ENDPOINT", help_text, default="")
    keys_flag(parser, "keys")
    help_text = "number of workers that the coordinator starts itself (default: 0)"
    parser.option("--workers", "N", help_text, type=non_negative_int, default=0)
    parser.set_defaults(on="local")
    flags = parser.parse_args(argv)
    if not flags.listen:  # "" is a local socket, which needs no keys
        flags.keys = None
    return _run_job(flags)


def worker(argv: list[str]) -> int:
    """work for a coordinator until its job ends"""
    from argparse import SUPPRESS

    from engine_cmd.flags import keys_flag

    parser = _parser("worker", "Join a coordinator and work until its job ends.")
    parser.option("--join", "ENDPOINT", "address that the coordinator printed", required=True)
    keys_flag(parser, "token")
    parser.option("--token", "FILE", "the coordinator's token file (tcp only)", default=SUPPRESS)
    parser.flag("--json", "print an error as one JSON object")
    flags = parser.parse_args(argv)
    from engine.runtime.interpreter import HASH_SEED, with_hash_seed

    with_hash_seed(HASH_SEED)  # so that `hash` gives the same results in all workers
    from engine.mapreduce.execution.worker import join

    join(flags.join, flags.token)
    return 0


def chaos(argv: list[str]) -> int:
    """kill a job's processes in every phase, and check that its output stays the same"""
    from engine_cmd.instruments import mr_chaos

    return mr_chaos.main(argv)


def apps(argv: list[str]) -> int:
    """list the built-in jobs"""
    parser = _parser("apps", "List the built-in jobs.")
    parser.flag("--json", "print the list as one JSON object")
    flags = parser.parse_args(argv)
    from engine.mapreduce.apps import SUMMARIES
    from engine_cmd.flags import print_result

    width = max(map(len, SUMMARIES))
    lines = [f"{name:<{width}}  {summary}" for name, summary in SUMMARIES.items()]
    print_result(flags, {"apps": SUMMARIES}, *lines)
    return 0


# --- running -------------------------------------------------------------------------------------


def _run_job(flags: Namespace) -> int:
    """Run a job and print its result. Without `--out`, its output is deleted afterwards."""
    fix_hash_seed(flags)
    if flags.out is not None:
        return _run_to_output(flags, keeps_output=True)
    if flags.top is None or flags.resume:
        advice = "that of the killed job" if flags.resume else "a folder, or only print --top K"
        raise UsageError(f"--out is required: name {advice}.")
    if flags.output_format not in ("", "text", "pairs"):
        advice = "use `engine count` for a table" if flags.app == "wordcount" else "add --out"
        raise UsageError(f"--top prints plain text, and --format is for files; {advice}.")
    from engine.mapreduce.outputs.output_committer import make_temporary_output
    from engine.storage.files import remove_tree

    flags.out = make_temporary_output(flags.scratch)
    try:
        return _run_to_output(flags, keeps_output=False)
    finally:
        remove_tree(flags.out)


def _run_to_output(flags: Namespace, *, keeps_output: bool) -> int:
    from engine.mapreduce import client
    from engine_cmd.mr.results import StdoutToStderr, print_summary

    request = make_request(flags)
    if request.force and (request.options or {"-", "/dev/stdin"} & {*request.inputs}):
        from engine.mapreduce.result_paths import check_old_outputs

        check_old_outputs(request)
    port = 0 if flags.status and flags.status_port is None else flags.status_port
    if port is None and flags.report is None:
        with StdoutToStderr(flags.json):
            summary = client.run(request)
    else:
        from engine_cmd.mr.watch import run_watched

        summary = run_watched(request, port, flags.report, flags.json)
    print_summary(request, summary, flags.top, flags.json, keeps_output)
    return 0
