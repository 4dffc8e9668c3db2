"""The benchmark of everyday jobs runs, and all competitors have the same results."""

import json
import sys

import pytest
from code_rules import ROOT
from support import ci_or_full, import_or_skip, run

BENCHMARK = ROOT / "benchmarks/run.py"

pytestmark = pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")


def test_quick_run_checks_every_output(tmp_path):
    import_or_skip("duckdb", "test-extras")
    jobs = ["words", "regex", "bigrams", "cities", "filter", *ci_or_full([], ["spark"])]
    command = [sys.executable, str(BENCHMARK), "everyday", "--quick", "--folder", str(tmp_path)]
    ran = run([*command, "--jobs", ",".join(jobs)])
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    assert ran.code == 0, ran.err
    tables = json.loads((tmp_path / "everyday.json").read_text())["tables"]
    answers = [row["answer"] for table in tables for row in table["rows"]]
    assert answers == ["equal"] * (2 * len(jobs) + 1)
