"""The benchmark of the kernels covers all of them, with results that two processes agree on."""

import json
import sys

import pytest
from code_rules import ROOT
from support import run

BENCHMARK = ROOT / "benchmarks/run.py"
WITHOUT_LOOPS = {"accept", "process"}
OF_ADDRESSES = {"contents"}
"""Kernels on whose results no two processes agree."""

pytestmark = pytest.mark.skipif(not BENCHMARK.exists(), reason="an sdist has no benchmarks")


def against_itself(folder, *flags):
    """Return the output of the benchmark, and its saved results."""
    options = "--folder", str(folder), "--against", sys.executable, *flags
    ran = run([sys.executable, str(BENCHMARK), "kernels", *options])
    if "in memory: choose another --folder" in ran.err:
        pytest.skip("benchmarks need a disk")
    assert ran.code == 0, ran.err
    return ran.out, json.loads((folder / "kernels.json").read_text())


def test_two_builds_are_compared_with_their_noise(tmp_path):
    out, saved = against_itself(tmp_path, "--rounds", "2", "--only", "checksum.digest")
    assert [len(pair) for pair in saved["seconds"]["checksum.digest"]] == [2, 2]
    assert out.count("±") == 1


def test_every_kernel_has_a_workload_that_runs(tmp_path):
    names = against_itself(tmp_path, "--rounds", "0")[1]["checked"]
    kernels = {path.stem for path in ROOT.glob("engine/kernels/*.pyi")}
    assert kernels - {name.partition(".")[0] for name in names} == WITHOUT_LOOPS | OF_ADDRESSES
