"""The benchmark of the checker runs, and fails if a competitor's verdict is wrong."""

import json
import subprocess
import sys

from code_rules import ROOT


def run_quick(folder, *arguments):
    command = [sys.executable, str(ROOT / "benchmarks/run.py"), "checker", "--quick"]
    command += ["--folder", str(folder), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_quick_mode_prints_all_tables(tmp_path):
    completed = run_quick(tmp_path)
    assert completed.returncode == 0, completed.stderr
    for row in ("| register with cas, invalid |", "| key/value, valid |"):
        assert completed.stdout.count(row) == 3
    rows = json.loads((tmp_path / "checker.json").read_text())["rows"]
    assert {row["table"] for row in rows} == {"The check alone", "The whole command", "Python"}
    assert all(row["seconds"]["engine"] > 0 for row in rows)


def test_wrong_verdict_of_a_peer_fails(tmp_path):
    peer = tmp_path / "always-wrong"
    peer.write_text("#!/bin/sh\necho wrong 1000\n")
    peer.chmod(0o755)
    completed = run_quick(tmp_path, "--porcupine", str(peer))
    assert completed.returncode == 1
    assert "Wrong verdict of Porcupine on: register with cas, valid" in completed.stderr
