"""The benchmark of the kernels covers all of them, with results that two processes agree on."""

import json
import sys

import pytest
from code_rules import ROOT
from support import run

BENCHMARK = ROOT / "benchmarks/run.py"
WITHOUT_LOOPS = {"accept", "process"}


@pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")
def test_every_kernel_has_a_workload_that_runs(tmp_path):
    options = "--folder", str(tmp_path), "--rounds", "0", "--against", sys.executable
    ran = run([sys.executable, str(BENCHMARK), "kernels", *options])
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    assert ran.code == 0, ran.err
    names = json.loads((tmp_path / "kernels.json").read_text())["checked"]
    kernels = {path.stem for path in ROOT.glob("engine/kernels/*.pyi")}
    assert kernels - {name.partition(".")[0] for name in names} == WITHOUT_LOOPS
