"""One suite of jobs gives the same bytes in every way of starting one. Spark has its own tests."""

import sys
from pathlib import Path
from textwrap import indent

import pytest
from harness import start
from mapreduce.loading import portable
from mapreduce.loading.jupyter import cell
from mapreduce.loading.portable import EXPECTED, SOURCE
from support import engine, eventually, in_soak, run

__all__ = ["cell", "start"]
GUARD = "if __name__ == '__main__':\n"


@pytest.fixture
def folder(tmp_path):
    portable.prepare(tmp_path)
    Path("jobs.py").write_text(SOURCE)
    return tmp_path


def flags(folder, name, together):
    options = ["--set", f"folder={folder}", "--set", f"together={together}"]
    return ["numbers", "--out", name, "--reducers", str(len(EXPECTED[name])), *options]


@pytest.mark.parametrize("where", ["", "--on inline", "--workers 2"])
def test_command(folder, where):
    for name in EXPECTED:
        words = flags(folder, name, 2 if "workers" in where else 1) + where.split()
        ran = engine("mr", "run", f"jobs.py:{name}", *words)
        assert (ran.code, ran.err) == (0, "")
    portable.check(folder, is_inline="inline" in where)


def test_joined_workers(folder, start):
    for name in EXPECTED:
        address, count = f"ipc://{folder}/join", 1 if name == "Digits" else 2
        words = [*flags(folder, name, count), "--listen", address, "--workers", 0]
        coordinator = start("mr", "coordinator", f"jobs.py:{name}", *words)
        eventually(lambda one=coordinator: "join with" in one.stderr() or not one.running)
        for worker in [start("mr", "worker", "--join", address) for _ in range(count)]:
            worker.succeed()
        coordinator.succeed()
    portable.check(folder)


@pytest.mark.parametrize("how", ["main", "script", pytest.param("module", marks=in_soak), "exec"])
def test_program(folder, how):
    calls = portable.calls(folder, "workers=2, on='spawn'", together=2)
    where = "--workers=2", "--on=spawn"
    mains = (f"assert not main({name}, {[*flags(folder, name, 2), *where]})\n" for name in EXPECTED)
    programs = {
        "main": f"{SOURCE}from engine.mapreduce import main\n{GUARD}{indent(''.join(mains), ' ')}",
        "script": SOURCE + calls,
        "module": f"from jobs import *\n{calls}",
        "exec": f"exec({SOURCE + calls!r}, {{}})",
    }
    Path("program.py").write_text(programs[how])
    ran = run([sys.executable, "program.py"])
    assert (ran.code, ran.err) == (0, "")
    portable.check(folder)


PRINTS = """%%time
class Prints(Job):
    def map(self, document, line):
        print("fee", fees["x"], "€")
        yield line, 1 / int(line)
"""


def test_jupyter_kernel(folder, cell):
    assert cell(SOURCE) == ""
    assert cell(portable.calls(folder, "workers=2, on='spawn'", together=2)) == ""
    portable.check(folder)
    Path("zero.txt").write_text("0\n")
    cell("import pandas as pd\nfees = pd.Series({'x': 5})")
    assert cell("1 / 0\nfees = pd.Series({'x': 999})") == "division by zero"
    cell(PRINTS)
    shown = cell("run(Prints, 'zero.txt', on='spawn')")
    assert shown.startswith("fee 5 €\n")
    assert "line 4, in map" in shown
