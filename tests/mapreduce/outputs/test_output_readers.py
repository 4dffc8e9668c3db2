"""Other programs read the outputs: with the lines of docs/jobs/outputs.md, and as whole folders."""

import json
import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import support
from code_rules import ROOT
from mapreduce.output_jobs import emitting, run
from mapreduce.spark.spark_cluster import JVM_FLAGS, spark_home
from support import import_or_skip

FORMATS = ("text", "csv", "jsonl", "parquet")
PAGE = (ROOT / "docs/jobs/outputs.md").read_text()
IMPORTS = "\n".join(re.findall(r"`((?:import|from) [\w ,]+)`", PAGE))
ROWS = [
    ["null", 1, 2],
    ['a,"b"\\', -2, 0.5],
    ["é\t#; 日本", 2**40, 1.25],
    ["two\nlines\rand a return", 4, -1.0],
]
COLUMNS = ["word", "count", "share"]
TO_ROWS = {
    "pandas": "[list(table.columns), *table.astype(object).values.tolist()]",
    "polars": "[table.columns, *table.rows()]",
    "duckdb": "[table.columns, *table.fetchall()]",
    "spark": "[table.columns, *table.collect()]",
    "dataset": "[table.column_names, *(list(row.values()) for row in table.to_pylist())]",
}
START = {
    "dataset": "from pyarrow import dataset",
    "spark": "from pyspark.sql import SparkSession\n"
    "builder = SparkSession.builder.master('local[1]').config('spark.ui.enabled', False)\n"
    "spark = builder.getOrCreate(); jvm = spark.sparkContext._gateway.proc",
}
STOP = {"spark": "spark.stop(); jvm.stdin.close(); jvm.wait()"}


def lines_of(program):
    """Return the lines of the manual for a program, by format."""
    return dict(re.findall(rf"^\| `(\w+)` \| `({program}\..*)` \|$", PAGE, re.MULTILINE))


WHOLE_FOLDER = {
    "polars": {
        "text": 'polars.scan_lines("out").collect()',
        "csv": 'polars.scan_csv("out").collect()',
        "jsonl": 'polars.scan_ndjson("out").collect()',
        "parquet": 'polars.read_parquet("out")',
    },
    "dataset": {
        form: f'dataset.dataset("out", format="{form.removesuffix("l")}").to_table()'
        for form in FORMATS[1:]
    },
    "spark": {
        "text": lines_of("spark")["text"].replace("/mr-out-*", ""),
        "csv": lines_of("spark")["csv"].replace("/*.csv", ""),
        "jsonl": 'spark.read.json("out")',
    },
}


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """Return a folder with the outputs WHERE/FORMAT/out. Most files have no rows, the first too."""
    folder = tmp_path_factory.mktemp("outputs")

    class Spread(emitting([(word, tuple(rest)) for word, *rest in ROWS], COLUMNS)):
        def partition(self, key, partitions):
            return 2 + (int(key) if partitions == 14 else int(key) // 2)

        def line(self, key, value):  # the default refuses line breaks
            return f"{key} {value}"

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        Path("in.txt").write_text("one line\n")
        for form in FORMATS:
            run(Spread, form, f"default/{form}/out", reducers=14)
            for where in ("hidden", "beside"):
                run(Spread, form, f"{where}/{form}/out", reducers=4, manifest=where)
    return folder


def check_reader(program, outputs, places):
    """Run the lines of a program in a process of its own, since its threads would prevent forks."""
    cases = [("default", *case) for case in lines_of(program).items()]
    assert program == "dataset" or tuple(form for _, form, _ in cases) == FORMATS
    cases += [(where, *case) for where in places for case in WHOLE_FOLDER[program].items()]
    code = [IMPORTS, "import os", START.get(program, f"import {program}")]
    for where, form, line in cases:
        # The working directory of a JVM does not change, so each output is moved to it.
        code += [f"os.rename('{where}/{form}/out', 'out')", f"table = {line}"]
        code += [
            f"print(json.dumps({TO_ROWS[program]}))",
            f"os.rename('out', '{where}/{form}/out')",
        ]
    code.append(STOP.get(program, ""))
    environment = os.environ | {
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_LOCAL_DIRS": str(outputs),
        "JAVA_TOOL_OPTIONS": f"{JVM_FLAGS} -Djava.io.tmpdir={outputs}",
    }
    command = [sys.executable, "-c", "\n".join(code)]
    ran = support.run(command, cwd=outputs, env=environment)
    assert ran.code == 0, ran.err
    for case, printed in zip(cases, ran.out.splitlines(), strict=True):
        names, *rows = json.loads(printed)
        if case[1] == "text":
            text = "\n".join(f"{word} {tuple(rest)}" for word, *rest in ROWS)
            assert sorted(line for (line,) in rows) == sorted(text.split("\n")), case
        else:
            assert sorted(names) == sorted(COLUMNS), case
            rows = [[row[names.index(name)] for name in COLUMNS] for row in rows]
            assert sorted(rows) == sorted(ROWS), case
            assert {type(count) for _, count, _ in rows} == {int}, case


@pytest.mark.parametrize(
    ("program", "places"),
    [("pandas", ()), ("duckdb", ()), ("polars", ["beside"]), ("dataset", ["hidden", "beside"])],
)
def test_program_reads_each_format(program, places, outputs):
    if find_spec(module := program.replace("dataset", "pyarrow")) is None:
        import_or_skip(module, "test-extras")
    check_reader(program, outputs, places)


@pytest.mark.processes
def test_spark_reads_each_format(outputs):
    spark_home()
    check_reader("spark", outputs, ["hidden"])
