"""`engine playground`: a store and a word count, whose processes a web page kills and pauses."""

from __future__ import annotations

from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING

from engine.terminal import Verbatim, print_lines
from engine_cmd.flags import Old, Parser, int_between, print_json
from engine_cmd.main import run_guarded

if TYPE_CHECKING:
    from engine.playground.server import Playground

DESCRIPTION = """\
Start a store of three replicas and a long word count, and serve one page for both. Its buttons
kill, pause and restart their processes, and it shows whether a write or a count was lost.

The page is reachable only from this machine, with the token in the printed address. All processes
and files end with this command (Ctrl-C)."""


def main(argv: list[str]) -> int:
    """Run the playground until a signal ends it."""
    parser = Parser(prog="engine playground", description=DESCRIPTION)
    help_text = "default: any free port"
    parser.add_argument("--listen", Old("--port"), metavar="127.0.0.1:PORT", help=help_text)
    help_text = "duration of an undisturbed round of the word count (default: 30)"
    parser.option("--round-seconds", "S", help_text, type=int_between(1, 300), default=30)
    parser.flag("--json", "print one JSON object when it serves, errors too")
    flags = parser.parse_args(argv)
    import os

    from engine.playground.server import run_playground
    from engine.testing.chaos.process_group import StopRequest, run_in_process_group
    from engine.web.http_server import parse_port

    port = parse_port(flags.listen or "0")
    announce = partial(_print_started, flags, os.getpid())

    def serve(folder: str, stop: StopRequest) -> int:
        def run(_: list[str]) -> int:
            run_playground(folder, stop, port, flags.round_seconds, announce)
            return 0

        return run_guarded(run, argv)  # in a child process, which reports its own errors

    return run_in_process_group(serve, "engine: server of the playground")


def _print_started(flags: Namespace, pid: int, playground: Playground, address: str) -> None:
    """Print the address of the page, and commands for the store."""
    if flags.json:
        places = {"dir": playground.folder, "cluster": playground.replicas.folder}
        print_json({"address": address, "pid": pid, **places, "error": None})
        return
    print_lines(
        "A store of three replicas and a word count are running. Open this page:",
        *("", f"  {address}", ""),
        "Use the store from another terminal:",
        *("", *(Verbatim(f"  {command}") for command in playground.commands), ""),
        "Ctrl-C ends all processes and removes their files.",
        flush=True,
    )
