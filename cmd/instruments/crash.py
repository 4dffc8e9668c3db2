"""`engine crash`: simulates a kill and power losses after each change that a program makes to its
files, and checks what would be left."""

from __future__ import annotations

import os
from argparse import Namespace

from engine.errors import UsageError
from engine.storage.result_file import ResultFile
from engine.terminal import command_line, quote
from engine.testing.crash.progress import Progress
from engine.testing.crash.settings import (
    FAILURE_KINDS,
    KINDS,
    RUNS_MAX,
    STATES_MAX,
    CrashSettings,
    shell_command,
)
from engine.testing.crash.stopping import Stopper
from engine.testing.fault_report import EvidenceFolder
from engine_cmd.flags import Parser, int_between, non_negative_int, seconds
from engine_cmd.instruments.arguments import require_program, words_of
from engine_cmd.instruments.reporting import evidence_flag, print_report, repeat_command
from engine_cmd.instruments.verdicts import run_check, stop_on_signals

EXAMPLES = """\
examples:
  engine crash --dir data --check 'python load.py' -- python save.py
  engine crash --dir data --check 'python load.py' --replay 5 -- python save.py
  engine crash --dir data --check 'python load.py' --failures -- python save.py
  engine crash --dir out --only kill --html crash.html -- sh pipeline.sh

The program and the check see a copy of the folder at the folder's own path. The
check gets on stdin what the program had printed before the crash, and finds the
program's exit code in ENGINE_CRASH_EXIT_CODE. Changes of files outside the folder
are undone after each run. --failures runs the program many times, so its other
effects, such as requests to servers, are repeated. The exit code is 0 for ok, 1
for failed, and 5 for undecided. After Ctrl-C or SIGTERM the test reports its
findings; without any, the exit code is 128 plus the signal.
"""


def main(argv: list[str]) -> int:
    """Run a crash test; the verdict is the exit code."""
    return run_check(_crash, argv)


def _parser() -> Parser:
    parser = Parser(
        prog="engine crash",
        usage="%(prog)s --dir DIR [--check COMMAND] [OPTION …] -- COMMAND …",
        description="Record what a program does to a folder, and check each state in which a kill\n"
        "or a power loss could leave it.",
        epilog=EXAMPLES,
    )
    parser.repeatable(
        "--dir",
        "DIR",
        "folder that the program writes to; the test works on a copy, and leaves it unchanged",
        required=True,
    )
    help_text = (
        "shell command that must succeed in each state that a crash can leave (default: run the "
        "program again there, compare the files with those of a run without a crash, and require "
        "that the crash leaves existing files whole)"
    )
    parser.option("--check", "COMMAND", help_text)
    parser.repeatable(
        "--ignore",
        "PATTERN",
        "files to leave out of the comparison that is made without --check; repeatable",
    )
    kinds = ",".join(KINDS)
    parser.option(
        "--only", "KINDS", f"simulate only these kinds of crashes (default: {kinds})", default=kinds
    )
    parser.flag(
        "--keep-names", "let a power loss lose only data, never a creation, rename or removal"
    )
    failures = ",".join(FAILURE_KINDS)
    help_text = (
        f"also run the program with failing system calls and signals (default KINDS: {failures})"
    )
    parser.option("--failures", "KINDS", help_text, nargs="?", const=failures)
    help_text = f"maximum number of runs of the program for --failures (default: {RUNS_MAX})"
    parser.option("--max-runs", "N", help_text, type=int_between(1, 10**9))
    count, help_text = (
        int_between(1, 10**9),
        f"with more than N states, check only a sample (default: {STATES_MAX})",
    )
    parser.option("--max-states", "N", help_text, type=count, default=STATES_MAX)
    help_text = "begin no check or run after S seconds, and judge that sample (default: never)"
    parser.option("--seconds", "S", help_text, type=seconds)
    help_text = "seed for choosing the sample of states and the torn sectors (default: 0)"
    parser.option("--seed", "N", help_text, type=non_negative_int, default=0)
    help_text = "number of checks that run at the same time (default: one for each core)"
    parser.option("--workers", "N", help_text, type=int_between(1, 512), default=0)
    help_text = (
        "time limit in seconds for the program and for each check, or never (default: for a "
        "check, 20 times its normal duration plus 30 s)"
    )
    parser.option("--timeout", "S", help_text, type=seconds, default=0)
    help_text = "check only state N, and leave its files in the folder crash-N"
    parser.option("--replay", "N", help_text, type=count, default=0)
    evidence_flag(parser, "the state of --replay, or one state for each finding")
    parser.option(
        "--html",
        "FILE",
        "write an HTML page with the timeline of operations and crashes",
        dest="page",
    )
    parser.flag("--force", "replace a file at --html that is not such a page")
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def _crash(argv: list[str]) -> int:
    stopper = Stopper()
    signals = stop_on_signals(stopper.request)
    end = argv.index("--") if "--" in argv else len(argv)
    parser, command = _parser(), argv[end + 1 :]
    if "--" not in argv and len(argv) > 1:
        _, unknown = parser.parse_known_args(argv)
        if unknown and not unknown[0].startswith("-"):
            parser.error(
                f"put -- in front of the command: engine crash --dir DIR -- {quote(unknown[0])} …"
            )
    flags = parser.parse_args(argv[:end])
    page = None if flags.page is None else _page_file(flags, command)
    settings = _settings(flags, command)
    from engine.testing.crash.runner import run_crash_test

    progress = Progress()
    with _evidence(flags, settings.folder) as evidence, progress.shown():
        report = run_crash_test(settings, evidence, stopper, progress)
    if flags.replay and not flags.evidence:  # the verdict names the state
        report.evidence = ""
    result = report.fault_report(repeat_command(parser, argv), command=command)
    code = print_report(result, as_json=flags.json)
    if page is not None:
        from engine.testing.crash.page import render_page

        page.write(render_page(report, command_line(command)))
    return 128 + signals[0] if signals and report.verdict == "undecided" else code


def _page_file(flags: Namespace, command: list[str]) -> ResultFile:
    """Check `--html`, and remove the page of an earlier test."""
    from engine.testing.crash.page import PAGE

    inputs = (*flags.dir, *command, *words_of([*command, flags.check or ""]))
    page = ResultFile("--html", flags.page, PAGE, inputs=inputs, force=flags.force)
    page.remove()
    return page


def _evidence(flags: Namespace, folder: str) -> EvidenceFolder:
    """Return the folder in which the states that failed their check are saved. It is outside the
    tested `folder`. Raises EngineError."""
    from engine.testing.crash.folders import is_within

    given, tested = flags.evidence or ("." if flags.replay else ""), os.path.realpath(folder)
    if given and is_within(os.path.realpath(given), tested):
        raise UsageError(f"States cannot be left in {folder}: give an --evidence outside of it.")
    if os.path.lexists(given) and not os.path.isdir(given):
        raise UsageError(f"--evidence {given} is a file: name a folder.")
    parent = None if is_within(os.getcwd(), tested) else "."
    return EvidenceFolder(given, "crash", parent, may_have_files=True)


def _settings(flags: Namespace, command: list[str]) -> CrashSettings:
    """Check the command line before anything runs, and return the test's settings. Raises
    EngineError."""
    require_program(command, "engine crash --dir data")
    folder, *others = flags.dir
    if others:
        raise UsageError("Only one --dir is recorded: name a folder that contains them all.")
    if flags.check is not None and not flags.check.strip():
        raise UsageError("--check is empty: give a shell command, or leave the option out.")
    if flags.max_runs and flags.failures is None:
        raise UsageError("--max-runs limits the runs of --failures: add that, or leave it out.")
    return CrashSettings(
        folder,
        command,
        shell_command(flags.check) if flags.check else None,
        flags.only.split(","),
        flags.ignore,
        flags.max_states,
        flags.seed,
        flags.workers,
        float("inf") if flags.timeout is None else flags.timeout,
        flags.replay,
        () if flags.failures is None else flags.failures.split(","),
        flags.max_runs or RUNS_MAX,
        keep_names=flags.keep_names,
        seconds=flags.seconds or 0,
    )
