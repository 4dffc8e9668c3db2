"""Runs programs of `program_table` on Spark, and checks their results."""

import os
import sys
from pathlib import Path

from mapreduce.loading.program_table import (
    CLOSE_FILES,
    PROGRAMS,
    Program,
    inline_result,
    prepare,
    result_in,
)
from support import run

DRIVER = """
import contextlib, os, runpy, sys
from pyspark.sql import SparkSession
from engine.errors import EngineError

spark = {builder}.getOrCreate()
for folder in sys.argv[1:]:
    os.chdir(folder)
    sys.path.insert(0, folder)
    with open("messages", "w") as file, contextlib.redirect_stderr(file):
        try:
            runpy.run_path(folder + "/script.py", run_name="__main__")
        except EngineError as error:
            print("refused:", error, file=file)
spark.stop()
"""
"""Runs all scripts in one session, whose start takes longer than a job."""
PROGRAMS = PROGRAMS | {
    "changed set": Program("""
        seen = set()
        def f(line): return seen.add(line)"""),
}  # fmt: skip
REFUSED = {
    "changed set": "The job changes seen",
    "prepared folder": "script.py, line 4 would delete",
    "database in memory": "uses base, which cannot be sent",
    "file read in order": "uses labels, which changes with each use",
    "mapped array": "read-only",
    "written file": "uses log, which cannot be sent",
    "database file": "script.py, line 5 would write to a database",
}
ONE_OF_EACH_KIND = (
    *REFUSED,
    "frame",
    "classes",
    "own module",
    "compiled object",
    "standard library",
    "patched constant",
    "file with lookups",
    "file that a worker opens",
    "appended file",
    "pool of the program",
)
"""Spark gets a program as local workers do if they are no copies, which CI tests with every one."""


def run_programs(names, cluster, builder, folders):
    """Run programs in one session of `builder`, and return the folder of each one."""
    found = {name: folders.mktemp("program") for name in names}
    for name, folder in found.items():
        program = PROGRAMS[name]
        guarded = (
            program.setting,
            "run(Apply, 'in', out='out', on='spark', reducers=1)",
            CLOSE_FILES,
        )
        text = "\n    ".join(["if __name__ == '__main__':", *guarded])
        Path(folder, "script.py").write_text(prepare(folder, program) + text)
    variables = {"PYSPARK_PYTHON": str(cluster.python), "SPARK_LOCAL_IP": "127.0.0.1"}
    command = [sys.executable, "-c", DRIVER.format(builder=builder), *map(str, found.values())]
    ran = run(command, cwd=folders.mktemp("driver"), env=os.environ | variables, timeout=None)
    assert ran.code == 0, ran.err[-3000:]
    return found


def check_program(name, folder, inline_folder):
    """Check that a program has given the result of an inline run, or the expected message."""
    program, messages = PROGRAMS[name], Path(folder, "messages").read_text()
    if name in REFUSED:
        assert REFUSED[name] in messages.partition("refused:")[2]
        return
    assert "refused:" not in messages
    if not program.stays_behind:
        assert result_in(folder) == inline_result(inline_folder, program)
