"""Runs a program that dies with its parent and has failpoints.

    python -m engine.testing.chaos.instrumented_process … -m PROGRAM ARGS

The process ends with its parent, and by itself after `--max-seconds`, so that nothing is left
behind. `--kill-at POINT:N` kills it with SIGKILL at the N-th hit of a failpoint; `--list-points`
prints all failpoints (`engine.testing.chaos.failpoints`). `--kill-at @FILE` lets the parent arm
failpoints while the program runs (`engine.testing.chaos.failpoints.FailpointControl`). The program
itself is unchanged: its environment and its files are wrapped. All arguments after PROGRAM, which
is a module name or the path of a `.py` file, belong to the program.
"""

from __future__ import annotations

import argparse
import signal
import sys

from engine.runtime.child_setup import die_with_parent
from engine.terminal import print_lines

MAX_SECONDS = 600


def main() -> None:
    """Parse the arguments, prepare this process, and run the program in it."""
    import runpy

    parser = argparse.ArgumentParser(
        prog="engine.testing.chaos.instrumented_process", allow_abbrev=False
    )
    parser.add_argument("--parent", type=int, required=True, help="process ID of the parent")
    parser.add_argument(
        "--max-seconds",
        type=_positive_int,
        default=MAX_SECONDS,
        help="kill the program after this time",
    )
    parser.add_argument("--kill-at", type=_failpoint, action="append", metavar="POINT:N|@FILE")
    parser.add_argument("--list-points", action=_ListPoints)
    parser.add_argument("-m", dest="program", required=True)
    # argparse would parse the program's flags too.
    ours = sys.argv.index("-m") + 2 if "-m" in sys.argv else len(sys.argv)
    options = parser.parse_args(sys.argv[1:ours])
    die_with_parent(options.parent)
    signal.alarm(options.max_seconds)
    if options.kill_at:
        _install_failpoints(options.kill_at)
    sys.argv = [options.program, *sys.argv[ours:]]
    if options.program.endswith(".py"):
        runpy.run_path(options.program, run_name="__main__")
    else:
        runpy.run_module(options.program, run_name="__main__", alter_sys=True)


def _positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def _failpoint(text: str) -> str:
    from engine.testing.chaos.failpoints import parse_point

    if not text.startswith("@"):
        try:
            parse_point(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None
    return text


class _ListPoints(argparse.Action):
    """Prints all failpoints and exits."""

    def __init__(self, option_strings: list[str], dest: str) -> None:
        super().__init__(option_strings, dest, nargs=0, help="print all failpoints")

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from engine.testing.chaos.failpoints import all_points

        print_lines(*all_points())
        parser.exit()


def _install_failpoints(texts: list[str]) -> None:
    from engine.testing.chaos.failpoint_hooks import install
    from engine.testing.chaos.failpoints import FailpointControl, parse_point

    files = [text.removeprefix("@") for text in texts if text.startswith("@")]
    points = [parse_point(text) for text in texts if not text.startswith("@")]
    install(points, FailpointControl(files[-1]) if files else None)


if __name__ == "__main__":
    main()
