"""The table of programs on Spark: each gives the inline result, or has a message."""

import json
import os
import sys
from pathlib import Path

import pytest
from mapreduce.loading.program_table import (
    CLOSE_FILES,
    NOT_COPIES,
    PROGRAMS,
    inline_result,
    prepare,
    result_in,
)
from mapreduce.spark.spark_cluster import SparkCluster
from support import ci_or_full, run

pytestmark = pytest.mark.processes

DRIVER = """
import contextlib, json, os, runpy, sys
from pyspark.sql import SparkSession
from engine.errors import EngineError
from engine.mapreduce import handover

master, settings, *folders = sys.argv[1:]
spark = SparkSession.builder.master(master).config(map=json.loads(settings)).getOrCreate()
for folder in folders:
    os.chdir(folder)
    sys.path.insert(0, folder)
    handover._has_explained = False  # each script stands for a program
    with open("messages", "w") as file, contextlib.redirect_stderr(file):
        try:
            runpy.run_path(f"{folder}/script.py", run_name="__main__")
        except EngineError as error:
            print("refused:", error, file=file)
spark.stop()
"""
"""Runs all scripts in one session, whose start takes longer than a job."""
REFUSED = {
    "prepared folder": "script.py, line 4 would delete",
    "mapped array": "read-only",
    "written file": "script.py, line 2 would write",
    "database file": "script.py, line 5 would write to a database",
}
ONE_OF_EACH_KIND = (
    "frame",
    "classes",
    "own module",
    "compiled object",
    "database in memory",
    "standard library",
    "patched constant",
    "file with lookups",
    "file that a worker opens",
    "pool of the program",
)
NAMES = ci_or_full([*REFUSED, *ONE_OF_EACH_KIND], list(PROGRAMS))
"""Spark gets a program as local workers do if they are no copies, which CI tests with every one."""


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """The folder of each program, after it has run."""
    found = {name: tmp_path_factory.mktemp("program") for name in NAMES}
    for name in NAMES:
        program = PROGRAMS[name]
        guarded = (
            program.setting,
            "run(Apply, 'in', out='out', on='spark', reducers=1)",
            CLOSE_FILES,
        )
        text = "\n    ".join(["if __name__ == '__main__':", *guarded])
        Path(found[name], "script.py").write_text(prepare(found[name], program) + text)
    home = tmp_path_factory.mktemp("cluster")
    cluster = SparkCluster(home, has_extras=True)
    try:
        cluster.start(workers=1)
        variables = {"PYSPARK_PYTHON": str(cluster.python), "SPARK_LOCAL_IP": "127.0.0.1"}
        arguments = cluster.address, json.dumps(cluster.settings()), *found.values()
        command = [sys.executable, "-c", DRIVER, *map(str, arguments)]
        ran = run(command, cwd=home, env=os.environ | variables, timeout=None)
    finally:
        cluster.close()
    assert ran.code == 0, ran.err[-3000:]
    return found


@pytest.mark.parametrize("name", NAMES)
def test_program_on_spark(folders, tmp_path, name):
    program, messages = PROGRAMS[name], Path(folders[name], "messages").read_text()
    assert messages.count(NOT_COPIES) == 1
    if name in REFUSED:
        assert REFUSED[name] in messages.partition("refused:")[2]
        return
    assert "refused:" not in messages
    if name == "database in memory":
        assert "workers have made base again by an import" in messages
    elif not program.stays_behind:
        assert result_in(folders[name]) == inline_result(tmp_path, program)
