"""`benchmarks/cores.py` runs, and its estimate is the sum of its parts."""

import sys

import pytest
from code_rules import ROOT
from support import run

BENCHMARK = ROOT / "benchmarks/cores.py"


@pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")
def test_quick_run_prints_an_estimate_for_16_and_64_cores(tmp_path):
    ran = run([sys.executable, str(BENCHMARK), "--quick", "--folder", str(tmp_path)], seconds=300)
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    assert ran.code == 0, ran.err
    rows = [line.strip("| ").split(" | ") for line in ran.out.splitlines() if line[:2] == "| "]
    table = {name: cells for name, *cells in rows}
    assert table["estimate for 20 MB"] == ["16 cores", "64 cores"]
    for column in (0, 1):
        *parts, whole = [int(cells[column]) for name, cells in table.items() if name[-4:] == ", ms"]
        assert whole == pytest.approx(sum(parts), abs=len(parts))
        assert float(table["coordinator, µs per task"][column]) > 0
