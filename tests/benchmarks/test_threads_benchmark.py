"""`benchmarks/threads.py` runs, and all of its programs write the expected output."""

import json
import sys

import pytest
from code_rules import ROOT
from support import run

BENCHMARK = ROOT / "benchmarks/threads.py"


@pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")
def test_quick_run_compares_threads_with_processes(tmp_path):
    ran = run([sys.executable, str(BENCHMARK), "--quick", "--folder", str(tmp_path)], seconds=300)
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    assert ran.code == 0, ran.err
    tables = json.loads((tmp_path / "threads.json").read_text())["tables"]
    assert len(tables) == 2
    for processes, threads, *_ in tables.values():
        assert (processes["name"], threads["name"]) == ("processes", "threads")
        assert f"| {threads['seconds'] / processes['seconds']:.2f} |" in ran.out
