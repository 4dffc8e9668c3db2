"""`engine chaos --server -- COMMAND`: tests any server that speaks Redis' protocol."""

from __future__ import annotations

import os
import shutil
from argparse import Namespace
from collections import Counter
from contextlib import suppress
from itertools import chain
from tempfile import mkdtemp
from threading import Event
from time import monotonic_ns
from typing import Any

from engine.errors import UsageError
from engine.runtime.system import IS_LINUX
from engine.terminal import Verbatim, command_line, print_lines, print_notice, print_progress
from engine.testing.kill_tests.server_chaos.faults import (
    DISK_KINDS,
    KILL,
    KINDS,
    POWER_LOSS,
    TORN_WRITE,
    FaultEvent,
    server_kinds,
)
from engine.testing.kill_tests.server_chaos.runner import ServerRun, ServerSettings
from engine.testing.kill_tests.server_chaos.server import UserServer
from engine.testing.kill_tests.server_chaos.violations import LOST_WRITE
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE
from engine.testing.kill_tests.temporary_store import choose_seed
from engine.verify.history import history_lines
from engine.verify.models import Register
from engine.verify.visualization import render_page
from engine_cmd.flags import Parser, print_json
from engine_cmd.instruments.arguments import create_folder, require_program
from engine_cmd.instruments.verdicts import EXIT_CODES, StoppedBySignal, stop_on_signals

SECONDS, PAUSE_SECONDS, TIMEOUT_SECONDS = 20, 1, 30
REPEATED_FLAGS = ("only", "seconds", "fault_seconds", "patience")
FLAGS = (*REPEATED_FLAGS, "server", "seed", "dir", "list", "json")
KEYS_SHOWN_MAX = 10
CAUSES_OF_LOSS = {
    KILL: "the server replies before the write is in a file, or does not recover all of its files",
    POWER_LOSS: "the server replies before the write is synced, or does not sync a new file or "
    "its folder",
    TORN_WRITE: "the server replies before the write is synced, or loses other records with a torn "
    "one",
}
CAUSE_OF_DAMAGE = (
    "the server does not recover from a torn write; --only pause,kill,power-loss leaves these out"
)


def run(parser: Parser, flags: Namespace, command: list[str]) -> int:
    """Test the server of a command, print the verdict, and return its exit code."""
    given = {name: one for name, one in vars(flags).items() if one != parser.get_default(name)}
    for name in sorted(given.keys() - FLAGS):
        word = "CLASS" if name == "name" else _option(name)
        parser.error(f"--server takes no {word}; the server's command follows --")
    if flags.list:
        return _list(flags.json)
    if not command:
        parser.error("--server needs a command, as in `-- python server.py {port} {dir}`")
    if not IS_LINUX:
        raise UsageError("--server needs Linux: run it in a container or a virtual machine.")
    settings = ServerSettings(
        choose_seed() if flags.seed is None else flags.seed,
        server_kinds(flags.only.split(",") if flags.only else ()),
        flags.seconds or SECONDS,
        flags.fault_seconds or PAUSE_SECONDS,
        TIMEOUT_SECONDS * flags.patience,
    )
    require_program(command, "engine chaos --server")
    if flags.dir:
        create_folder(flags.dir)
    report = _test(command, settings, flags.dir)
    if flags.json:
        print_json(report)
    else:
        options = [f"{_option(name)}={given[name]}" for name in REPEATED_FLAGS if name in given]
        words = ["engine", "chaos", "--server", f"--seed={settings.seed}", *options, "--", *command]
        print_lines(*_lines(report, command_line(words)))
    return EXIT_CODES[report["verdict"]]


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _list(as_json: bool) -> int:
    if as_json:
        faults = [{"kind": kind, "what": text} for kind, text in KINDS.items()]
        print_json({"faults": faults, "error": None})
    else:
        print_lines(*(f"{kind:12}{text}" for kind, text in KINDS.items()))
    return 0


def _test(command: list[str], settings: ServerSettings, folder: str) -> dict[str, Any]:
    """Do the run, save its evidence, and return its report."""
    stop, started_at = Event(), monotonic_ns()
    ended_by = stop_on_signals(stop.set)

    def on_fault(fault: FaultEvent) -> None:
        if fault.number == 1 and server.hosts & {"0.0.0.0", "::"}:
            print_notice("Other machines can reach the server: bind it to 127.0.0.1.")
        line = f"{(fault.at - started_at) / 1e9:7.2f} s {fault.number:4}  {fault.kind}"
        changed = f"; changed {', '.join(fault.changed_files)}" if fault.changed_files else ""
        print_progress(f"{line} {fault.detail}{changed}")

    with UserServer(command, traced=not DISK_KINDS.isdisjoint(settings.kinds)) as server:
        print_progress(f"seed {settings.seed}, port {server.port}, in {server.folder}")
        test = ServerRun(server, settings, stop, on_fault)
        test.run()
        if ended_by:
            raise StoppedBySignal(ended_by[0])
        try:
            if folder or test.verdict == "failed":
                folder = folder or os.path.basename(mkdtemp(prefix="server.chaos-", dir="."))
                _save(folder, test, server)
        except OSError as error:
            print_notice(f"The history and the log were not saved: {error}")
            folder = ""
    counts = test.workload.counts
    return {
        "verdict": test.verdict,
        "seed": settings.seed,
        "command": command,
        "seconds": round((monotonic_ns() - started_at) / 1e9, 1),
        "faults": [fault._asdict() for fault in test.faults],
        "writes": counts[WRITE],
        "reads": counts[READ],
        "unknown": counts["unknown"],
        "keys": len(test.workload.history),
        "wrong_keys": len(test.violations),
        "violations": [one._asdict() for one in test.violations[:KEYS_SHOWN_MAX]],
        "cause": _cause(test),
        "log": test.log_end,
        "dir": folder or None,
        "error": test.reason or None,
    }


def _cause(test: ServerRun) -> str | None:
    """Return the likely cause of a failure, if it follows crashes of one kind."""
    if test.verdict != "failed":
        return None
    first = next(iter(test.violations), None)
    faults = [test.faults[number - 1] for number in first.faults] if first else test.faults[-1:]
    kinds = {fault.kind for fault in faults if fault.changed_files} or {KILL}
    if first and first.kind == LOST_WRITE:
        return CAUSES_OF_LOSS[kinds.pop()] if len(kinds) == 1 else None
    return CAUSE_OF_DAMAGE if kinds == {TORN_WRITE} else None


def _save(folder: str, test: ServerRun, server: UserServer) -> None:
    operations = sorted(chain(*test.workload.history.values()), key=lambda one: one.called)
    with open(os.path.join(folder, "history.jsonl"), "x", encoding="utf-8") as file:
        file.writelines(history_lines(operations))
    shutil.copy(server.log_path, folder)
    if test.violations:
        results = {result.key: result for result in test.results}
        shown = [results[one.key] for one in test.violations[:KEYS_SHOWN_MAX]]
        with open(os.path.join(folder, "history.html"), "x", encoding="utf-8") as file:
            file.write(render_page(shown, Register(), "history.jsonl"))
    if test.verdict == "failed":
        with suppress(shutil.Error):  # sockets and pipes cannot be copied
            shutil.copytree(server.folder, os.path.join(folder, "data"), symlinks=True)


def _lines(report: dict[str, Any], repetition: str) -> list[str]:
    faults, verdict = report["faults"], report["verdict"]
    kinds = Counter(fault["kind"] for fault in faults)
    counts = ", ".join(f"{count} {kind}" for kind, count in kinds.items())
    if DISK_KINDS.intersection(kinds):
        counts += f"; {sum(bool(fault['changed_files']) for fault in faults)} lost unsynced data"
    lines = [
        f"faults   {counts or 'none'}",
        f"checked  {report['writes']} acknowledged writes, {report['unknown']} of unknown outcome "
        f"and {report['reads']} reads, on {report['keys']} keys",
        f"{verdict}: {report['error'] or 'the history is linearizable'}",
    ]
    if report["wrong_keys"] > 1:
        lines.append(f"{report['wrong_keys']} keys are wrong")
    if report["log"]:
        lines += ["the end of its log:", *(f"  {line}" for line in report["log"])]
    if report["cause"]:
        lines.append(f"likely cause: {report['cause']}")
    if folder := report["dir"]:
        lines.append(f"saved in {folder}: {', '.join(sorted(os.listdir(folder)))}")
    return lines + [Verbatim(f"repeat it: {repetition}")] * (verdict == "failed")
