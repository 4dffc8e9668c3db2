"""`status` says why a replica does not answer, and the commands that it suggests help."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
from shards.running_store import sharded_store
from store_checks import stores_checked  # noqa: F401
from support import WATCHDOG, engine, eventually

from engine.kv.admin.supervisor_record import read_record

pytestmark = pytest.mark.processes


def up(folder: Path, *flags: object) -> None:
    assert engine("kv", "up", "--detach", "--dir", folder, *flags).code == 0


def send(folder: Path, replica: int, number: int) -> int:
    os.kill(pid := read_record(str(folder)).children[replica].pid, number)
    return pid


def status(folder: Path, verb: str = "kv") -> dict[str, Any]:
    return json.loads(engine(verb, "status", "--json", "--cluster", folder).out)


def wait_for(folder: Path, replica: int, state: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Wait until a replica is in a state. Return its JSON, and the warnings by kind."""

    def found() -> tuple[dict[str, Any], dict[str, str]] | None:
        result = status(folder)
        warnings = {one["kind"]: one["message"] for one in result["warnings"]}
        row = next(one for one in result["replicas"] if one["id"] == replica)
        return (row, warnings) if row.get("state") == state else None

    return eventually(found, f"replica {replica} to be {state}")


def follow(advice: str) -> None:
    """Run the commands in a piece of advice."""
    commands = re.findall(r"`engine (.*?)`", advice)
    assert commands
    for words in map(shlex.split, commands):
        flags = {"up": ["--detach"], "member": ["--timeout", WATCHDOG]}.get(words[1], [])
        ran = engine(*words, *flags)
        assert ran.code == 0, ran


def is_healthy(folder: Path) -> bool:
    result = status(folder)
    return not result["error"] and all(one["reachable"] for one in result["replicas"])


def test_replica_without_its_member_file_gets_the_same_advice_everywhere(tmp_path: Path) -> None:
    up(folder := tmp_path / "my store")
    (folder / "1/member").unlink()
    send(folder, 1, signal.SIGKILL)
    row, warnings = wait_for(folder, 1, "failing")
    advice = f"put it back, or run `engine kv member replace 1 --cluster '{folder}'`"
    assert (row["log"], row["advice"]) == (f"{folder}/1.log", advice)
    assert warnings == {
        "down": f"Replica 1 fails at each start (its file `member` is missing; log: {row['log']}): "
        f"{advice}."
    }
    assert Path(row["log"]).read_text().count(advice) == 1
    assert "; fails at each start\n" in engine("kv", "status", "--cluster", folder).out
    follow(advice)
    eventually(lambda: is_healthy(folder))


def test_replica_that_refuses_to_start_stays_down_with_its_error(tmp_path: Path) -> None:
    up(folder := tmp_path / "store")
    member = (folder / "2/member").read_bytes()
    (folder / "2/member").write_text("damaged")
    send(folder, 2, signal.SIGKILL)
    row, warnings = wait_for(folder, 2, "stopped")
    assert re.match(r"Replica 2 stays down \(ended with code 6: .*is damaged", warnings["down"])
    (folder / "2/member").write_bytes(member)
    follow(row["advice"].partition(";")[0])
    eventually(lambda: is_healthy(folder))


def test_paused_and_stopped_replicas_and_a_lost_majority(tmp_path: Path) -> None:
    up(folder := tmp_path / "store", "--no-restart")
    pid = send(folder, 1, signal.SIGSTOP)
    try:
        assert f"`kill -9 {pid}`" in wait_for(folder, 1, "silent")[0]["advice"]
    finally:
        os.kill(pid, signal.SIGKILL)
    row, warnings = wait_for(folder, 1, "stopped")
    assert warnings["down"].startswith("Replica 1 stays down (ended with signal 9; log: ")
    assert "member replace 1" in row["advice"]
    send(folder, 2, signal.SIGKILL)
    row, warnings = wait_for(folder, 2, "stopped")
    assert "member replace" not in row["advice"], "that needs a majority"
    assert warnings["majority"].startswith("Without replicas 1 and 2, no majority answers: bring")
    for number in "12":
        shutil.rmtree(folder / number)
    follow(warnings["majority"])
    assert is_healthy(folder)


def test_store_without_a_supervisor(tmp_path: Path) -> None:
    up(folder := tmp_path / "store", "--replicas", 1)
    os.kill(read_record(str(folder)).pid, signal.SIGKILL)
    row, warnings = wait_for(folder, 1, "stopped")
    assert warnings == {
        "down": "No supervisor runs replica 1 (it has ended without `down`; log: "
        f"{folder}/up.log): run `engine kv up --dir {folder}` with its usual flags, such as "
        "--redis."
    }
    follow(row["advice"])
    assert is_healthy(folder)


def test_sharded_store_names_the_group(tmp_path: Path) -> None:
    with sharded_store(folder := tmp_path / "store", "--groups", "1", "--shards", "2"):
        (folder / "3/member").unlink()
        send(folder, 3, signal.SIGKILL)
        wait_for(folder, 3, "failing")
        (warning,) = [one for one in status(folder, "shards")["warnings"] if 3 in one["replicas"]]
        assert warning["message"].startswith("Replica 3 of group 1 fails at each start")
        follow(warning["message"])
        eventually(lambda: is_healthy(folder))
