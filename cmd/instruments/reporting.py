"""Flags and output that all fault tests share: `--evidence`, `--patience`, the report, and the
command that repeats a run.

`engine.testing.fault_report` defines the report, and shows an example.
"""

from __future__ import annotations

import os
import shutil
import sys
from itertools import takewhile

from engine.terminal import command_line, print_lines
from engine.testing.fault_report import FaultReport
from engine_cmd.flags import Parser, float_between, print_json
from engine_cmd.instruments.verdicts import EXIT_CODES


def evidence_flag(parser: Parser, contents: str) -> None:
    """Add `--evidence`. `contents` says in the help what the folder keeps."""
    help_text = (
        f"a new folder in which to keep {contents} (default: a folder is kept only after a failure)"
    )
    parser.option("--evidence", "DIR", help_text, default="")


def patience_flag(parser: Parser) -> None:
    help_text = "multiply all timeouts by X, from 1 to 100, for a slow or busy machine"
    parser.option("--patience", "X", help_text, type=float_between(1, 100), default=1.0)


def repeat_command(parser: Parser, argv: list[str], **changes: object) -> str:
    """Return the shell command that repeats a test: the command line `argv`, including what follows
    `--`, with some options changed.

    Each keyword sets the value of that option, or with None removes it. `--evidence` is always
    removed, since its folder is already in use.
    """
    verbs = takewhile(lambda word: word.isalpha() and word.islower(), parser.prog.split()[1:])
    end = argv.index("--") if "--" in argv else len(argv)
    words, given = [*_program(), *verbs], iter(argv[:end])
    for word in given:
        action = parser.find_option(word)
        if action is None or action.dest not in ("evidence", *changes):
            words.append(word)
        elif "=" not in word:
            next(given)
    for name, value in changes.items():
        if value is not None:
            words.append(f"--{name.replace('_', '-')}={value}")
    return command_line([*words, *argv[end:]])


def _program() -> list[str]:
    """Return the words that start this installation of engine, which need not be in PATH."""
    script = sys.argv[0]
    if os.path.basename(script) != "engine":
        return [sys.executable, "-m", "engine"]
    found = shutil.which("engine")
    return ["engine" if found and os.path.realpath(found) == os.path.realpath(script) else script]


def print_report(report: FaultReport, *, as_json: bool) -> int:
    """Print a report, and return the exit code of its verdict."""
    if as_json:
        print_json(report.to_json())
    else:
        print_lines(*report.lines())
    return EXIT_CODES[report.verdict]
