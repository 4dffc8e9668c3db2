"""Checks of the playground, and its command. `tests/web/browser/test_playground.py` clicks its
page."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
from pathlib import Path

import psutil
import pytest
from code_rules import ROOT
from documented_examples import blocks_of, matches
from playground.running_playground import RunningPlayground, playgrounds
from support import ci_or_full, engine, eventually, is_running

from engine.errors import OutcomeUnknown
from engine.playground.rounds import find_difference
from engine.playground.server import verdict
from engine.playground.writes import WriteLedger

pytestmark = pytest.mark.processes


def test_page_claims_nothing_before_a_write_is_checked():
    store, job = {"problem": "", "lost": 0, "leader": 1}, {"problem": "", "losses": []}
    assert verdict(store | {"compared": 0}, job)[1] == ["No write has been checked yet."]
    assert verdict(store | {"compared": 1}, job)[1][0] == "Nothing is lost."


# --- writes --------------------------------------------------------------------------------------


@pytest.fixture
def ledger() -> WriteLedger:
    ledger = WriteLedger(lambda _: None)
    ledger.add_acknowledged("a", "1", 1.0)
    ledger.add_acknowledged("b", "2", 1.0)
    return ledger


@pytest.mark.parametrize(
    ("found", "result"), [({"b": "2"}, "finds no such key"), ({"a": "0", "b": "2"}, "returns '0'")]
)
def test_lost_write_is_found_and_stays_until_repaired(
    found: dict[str, str], result: str, ledger: WriteLedger
) -> None:
    ledger.check(lambda: found, 2.0)
    ledger.check(lambda: {"a": "1", "b": "2"}, 3.0)
    assert ledger.as_json(3.0)["losses"] == [f"a was acknowledged with '1', but a read {result}."]
    repaired: dict[str, str] = {}
    ledger.repair(repaired.__setitem__)
    assert (repaired, ledger.as_json(3.0)["lost"]) == ({"a": "1"}, 0)


def test_write_that_is_acknowledged_during_the_read_is_not_lost(ledger: WriteLedger) -> None:
    def read() -> dict[str, str]:
        ledger.add_acknowledged("c", "3", 2.0)
        return {"a": "1", "b": "2"}

    ledger.check(read, 2.0)
    state = ledger.as_json(2.0)
    assert (state["acknowledged"], state["compared"], state["lost"]) == (3, 2, 0)


def test_unknown_outcomes_and_failed_reads_are_no_loss(ledger: WriteLedger) -> None:
    def time_out() -> dict[str, str]:
        raise OutcomeUnknown

    ledger.add_unknown("applied")
    ledger.add_unknown("dropped")
    ledger.check(lambda: {"a": "1", "b": "2", "applied": "3"}, 2.0)
    with pytest.raises(OutcomeUnknown):
        ledger.check(time_out, 5.0)
    state = ledger.as_json(9.0)
    assert (state["unknown"], state["unknown_applied"], state["lost"]) == (2, 1, 0)
    assert state["compared_ago"] == 7.0


# --- counts --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("output", "difference"),
    [
        ({"x": b"a 1\nb 2\n"}, ""),
        ({"x": b"a 1\nb 4\n"}, "the count of 'b' is 4 instead of 2"),
        ({"x": b"b 2\n"}, "the count of 'a' is 0 instead of 1"),
        ({"x": b"a 1\nb 2\nc 1\n"}, "the count of 'c' is 1 instead of 0"),
        ({"x": b"a 1\nb 2\nb 2\n"}, "x has repeated or reordered lines"),
        ({}, "x is missing"),
        ({"x": b"a 1\nb 2\n", "y": b""}, "y is an additional file"),
    ],
)
def test_differences_of_counts(output: dict[str, bytes], difference: str) -> None:
    assert find_difference(output, {"x": b"a 1\nb 2\n"}) == difference


# --- command -------------------------------------------------------------------------------------


def test_printed_commands_work_until_ctrl_c(tmp_path: Path) -> None:
    shown = blocks_of(ROOT / "docs/instruments/playground.md")[0][1].splitlines()
    with playgrounds(tmp_path) as start:
        program = start(*shown[0].split()[2:])
        eventually(lambda: "Ctrl-C" in program.stdout())
        lines = program.stdout().splitlines()
        assert len(lines) == len(shown) - 1
        assert all(map(matches, lines, shown[1:])), lines
        export, *commands = [shlex.split(line) for line in lines if re.match("  e", line)]
        name, _, cluster = export[1].partition("=")
        assert len(commands) == 4
        for _, *words in commands:
            env = {**os.environ, name: cluster}
            eventually(lambda words=words, env=env: engine(*words, env=env).code == 0)
        family = program.family()
        os.killpg(program.pid, signal.SIGINT)
        assert program.wait() == 0
        assert "Traceback" not in program.stderr()
        assert not any(map(is_running, family))
        assert not Path(cluster).parent.exists()


ENDS = [
    ("command", signal.SIGKILL, -signal.SIGKILL),
    ("server", signal.SIGKILL, 1),
    ("keeper", signal.SIGKILL, 1),
    ("command", signal.SIGHUP, 0),
    ("command", signal.SIGTERM, 0),
    ("server", signal.SIGTERM, 0),
]


@pytest.mark.parametrize(("target", "number", "code"), ci_or_full(ENDS[:4], ENDS))
def test_paused_processes_end_with_the_command(
    target: str, number: int, code: int, tmp_path: Path
) -> None:
    with playgrounds(tmp_path) as start:
        playground = RunningPlayground(start("playground", "--json", "--round-seconds", 20))
        command = psutil.Process(playground.program.pid)
        (keeper,) = command.children()
        (server,) = keeper.children()
        server.send_signal(signal.SIGHUP)  # no effect
        playground.act("/replica/1/pause")
        playground.act("/worker/1/pause")
        status = playground.wait_for(
            lambda status: status["store"]["replicas"][0]["state"] == "paused", "a paused replica"
        )
        assert psutil.Process(status["store"]["replicas"][0]["pid"]).status() == "stopped"
        refused = playground.request("POST", "/replica/1/pause")
        assert refused == (409, "Cannot pause replica 1, which is paused.\n")
        process = {"command": command, "keeper": keeper, "server": server}[target]
        assert playground.check_end(lambda: process.send_signal(number)) == code


def test_port_in_use_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        ran = engine("playground", "--listen", str(port), "--json")
    assert (ran.code, ran.err) == (6, "")
    assert json.loads(ran.out)["error"].startswith(f"Cannot listen at 127.0.0.1:{port}: ")
