"""`engine playground`: a store and a word count, whose processes a web page kills and pauses."""

from __future__ import annotations

import os
import signal
import sys
from argparse import Namespace
from functools import partial
from threading import Event
from typing import TYPE_CHECKING

from engine.errors import EngineError
from engine.terminal import Verbatim, print_lines
from engine_cmd.flags import Parser, int_between, print_json
from engine_cmd.instruments.verdicts import stop_on_signals

if TYPE_CHECKING:
    from engine.playground.server import Playground

DESCRIPTION = """\
Start a store of three replicas and a long word count, and serve one page for both. The page has
buttons that kill, pause and restart the processes, and shows whether a write or a count was lost.

The page is reachable only from this machine, with the token in the printed address. Ctrl-C ends
all processes and removes their files."""
POLL_SECONDS = 0.1


def main(argv: list[str]) -> int:
    """Run the playground until a signal ends it."""
    parser = Parser(prog="engine playground", description=DESCRIPTION)
    help_text = "address of the page (default: any free port)"
    parser.option("--listen", "127.0.0.1:PORT", help_text)
    help_text = "duration of an undisturbed round of the word count (default: 30)"
    parser.option("--round-seconds", "S", help_text, type=int_between(1, 300), default=30)
    parser.flag("--json", "print one JSON object when the page is ready, also for errors")
    parser.hidden_option("--folder")
    parser.hidden_option("--owner")
    flags = parser.parse_args(argv)
    return _serve(flags) if flags.owner else _run_in_keeper(argv)


def _run_in_keeper(argv: list[str]) -> int:
    """Run the playground's server under a `Keeper`, a helper process that ends all processes and
    removes their files, however this command or the server ends."""
    from engine.kv.admin.lifecycle import SignalReceiver
    from engine.testing.chaos.keeper import Keeper
    from engine.waiting import wait_until

    with SignalReceiver() as signals, Keeper(()) as keeper:
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "playground", *argv]
        command += [f"--folder={keeper.folder}", f"--owner={os.getpid()}"]
        server = keeper.run_program(command, {**os.environ, "TMPDIR": keeper.sockets}, (0, 1, 2))
        wait_until(
            lambda: bool(signals.pop_received()) or server.poll() is not None, None, POLL_SECONDS
        )
        code = server.returncode or 0
    if code < 0:
        raise EngineError(
            f"Process {server.pid} ended with signal {-code}, so all others were stopped."
        )
    return code


def _serve(flags: Namespace) -> int:
    from engine.kernels.process import set_title
    from engine.playground.server import run_playground
    from engine.web.http_server import parse_port

    set_title("engine: server of the playground")
    stop, port = Event(), parse_port(flags.listen or "0")
    stop_on_signals(stop.set)  # `engine kv down` sends SIGTERM to a store's supervisor
    signal.signal(signal.SIGHUP, lambda *_: None)  # and `engine kv member` sends SIGHUP
    run_playground(flags.folder, stop, port, flags.round_seconds, partial(_print_started, flags))
    return 0


def _print_started(flags: Namespace, playground: Playground, address: str) -> None:
    """Print the address of the page, and commands for the store."""
    if flags.json:
        places = {"dir": playground.folder, "cluster": playground.replicas.folder}
        print_json({"address": address, "pid": int(flags.owner), **places, "error": None})
        return
    print_lines(
        "A store of three replicas and a word count are running. Open this page:",
        *("", f"  {address}", ""),
        "Use the store from another terminal:",
        *("", *(Verbatim(f"  {command}") for command in playground.commands), ""),
        "Ctrl-C ends all processes and removes their files.",
        flush=True,
    )
