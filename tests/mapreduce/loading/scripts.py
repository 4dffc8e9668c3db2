"""Scripts that start a job, for the tests of programs."""

import ast
import sys
from pathlib import Path
from textwrap import dedent

import pytest
from support import run

HEAD = """
import ast, os, sys
from pathlib import Path
from engine.mapreduce import Job, Pipeline, hook, main, run
from engine.waiting import wait_until

def is_first(name):
    try:
        os.mkdir(name)
    except FileExistsError:
        return False
    return True

class Both(Job):
    '''Base of jobs in which each of two workers calls `value` once.

    The values go to files, since one worker may take over all tasks of the other.
    '''
    options = {"round": "first"}
    split_bytes = 64 << 10
    def map(self, document, line):
        folder, name = self.settings["round"], str(os.getpid())
        if name not in os.listdir(folder):
            Path(name).write_text(repr(self.value()))
            os.rename(name, f"{folder}/{name}")
        wait_until(lambda: len(os.listdir(folder)) == 2, None, 0.005)
        yield "records", 1

ON = ""
def both(job, folder="first"):
    os.mkdir(folder)
    run(job, "large", workers=2, options={"round": folder}, on=ON)
    return [ast.literal_eval(path.read_text()) for path in Path(folder).iterdir()]
"""
STARTS = {
    "run": "run(Work, 'in', out='out', workers=1, resume=os.path.exists('out'), on=ON)",
    "main": "main(Work, ['in', '--out=out', '--workers=1', '--resume', f'--on={ON or \"local\"}'])",
}
SPAWN = "ON = 'spawn'"


@pytest.fixture(autouse=True)
def inputs(monkeypatch):
    Path("in").write_text("a\nb\n")
    Path("large").write_text(f"{'x' * (64 << 10)}\n" * 16)
    for name in ("PYTHONHASHSEED", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
        monkeypatch.delenv(name, raising=False)


def script(*parts, arguments=(), code=0):
    Path("script.py").write_text("\n".join([HEAD, *map(dedent, parts)]))
    ran = run([sys.executable, "script.py", *arguments])
    assert ran.code == code, ran.err
    return ran


def printed(*parts):
    return ast.literal_eval(script(*parts).out)
