"""The files that the jobs of `portable_jobs` need, and the check of their outputs."""

import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from support import import_or_skip

SOURCE = Path(__file__).with_name("portable_jobs.py").read_text()
COUNT = 400
TOTAL = sum(range(COUNT))
EXPECTED = {
    "Handles": [f"file {TOTAL}\npool {TOTAL}\nsqlite {TOTAL}\n"],
    "Threads": ["openmp 8\npolars 140000\n"],
    "Draws": [f"numpy {COUNT}\nown {COUNT}\npython {COUNT}\n"],
    "Digits": ["".join(f"{n} {COUNT // 10}\n" for n in digits) for digits in ("012345", "6789")],
}
"""The output files of each job."""
MODEL = """#include <omp.h>
int threads(void) {
    int count = 0;
    #pragma omp parallel num_threads(2)
    if (omp_get_thread_num() == 1) count = omp_get_num_threads();
    return count;
}"""


def prepare(folder):
    """Write the input `numbers` and the jobs' other files."""
    import_or_skip("polars", "test-extras")
    command = ["cc", "-fopenmp", "-shared", "-fPIC", "-xc", "-", "-o", folder / "model.so"]
    if subprocess.run(command, input=MODEL, text=True, check=False).returncode:
        pytest.skip("the C compiler has no OpenMP")
    (folder / "numbers").mkdir()
    for first in range(0, COUNT, 50):
        lines = (f"{n:<1400}\n" for n in range(first, first + 50))
        (folder / "numbers" / f"{first}.txt").write_text("".join(lines))
    (folder / "numbers.bin").write_text("".join(f"{n:8}" for n in range(COUNT)))
    with closing(sqlite3.connect(folder / "numbers.db")) as base, base:
        base.execute("create table t (n integer primary key)")
        base.executemany("insert into t values (?)", zip(range(COUNT)))


def calls(folder, arguments, together=1):
    """Return a program that runs all jobs, with these further arguments of `run`."""
    options = {"folder": str(folder), "together": together}
    return "from engine.mapreduce import run\n" + "".join(
        f"run({name}, '{folder}/numbers', out='{folder}/{name}', options={options}, "
        f"reducers={len(files)}, {arguments})\n"
        for name, files in EXPECTED.items()
    )


def check(folder, *, is_inline=False):
    """Check the bytes of all outputs, and that each process has run its hooks once."""
    for name, files in EXPECTED.items():
        assert [path.read_text() for path in sorted(folder.glob(f"{name}/mr-out-*"))] == files
        times = 2 if is_inline and name == "Digits" else 1  # the sample has a job of its own
        notes = {path.read_text() for path in folder.glob(f"{name}-*.hooks")}
        assert notes == {"setup teardown " * times}, name
