"""The benchmark of corpora runs, reuses its inputs, and notices a wrong output."""

import json
import sys

import pytest
from code_rules import ROOT
from support import ci_or_full, run

BENCHMARK = ROOT / "benchmarks/run.py"

pytestmark = pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")


def run_tiny(folder, *arguments):
    """Return the result of the command, and its saved results."""
    command = [sys.executable, str(BENCHMARK), "corpora", "--folder", str(folder), "--rounds", "0"]
    command += ["--size", "200K", "--short-size", "50K", "--large-size", "400K", *arguments]
    ran = run(command)
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    assert "Traceback" not in ran.err, ran.err
    return ran, json.loads((folder / "corpora.json").read_text())


def test_tiny_run_checks_outputs_and_reuses_inputs(tmp_path):
    some = ["--only", "tar.zip", "devanagari", "bigrams", "million"]
    ran, saved = run_tiny(tmp_path, *ci_or_full(some, ["--large"]))
    assert ran.code == 0, ran.err
    rows = [row for table in saved["tables"] for row in table["rows"]]
    assert {row["answer"] for row in rows if row["kind"] == "engine"} == {"equal"}
    assert {row["answer"] for row in rows} <= {"equal", "n/a"}
    for peer in ("DuckDB", "Polars", "igzip"):
        assert any(peer in row["name"] for row in rows) != (f"- {peer}: " in ran.out)
    assert saved["goals"][-1]["value"] > 0

    next(tmp_path.glob("corpora/*-files-40/*/*.txt")).write_text("changed\n")
    ran, saved = run_tiny(tmp_path, "--only", "million")
    assert ran.code == 1
    assert "WRONG ANSWER: engine, sampled on 0.2 MB in 40 files: differs" in ran.err
    assert [goal["met"] for goal in saved["goals"]] == [None]
