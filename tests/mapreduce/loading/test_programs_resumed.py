"""A resumed job never mixes the work of two programs."""

import os
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from mapreduce.corpora import write
from mapreduce.loading.scripts import SPAWN, STARTS, inputs, script
from mapreduce.output_jobs import output_lines
from support import engine, import_or_skip, in_soak, needs_linux, run

__all__ = ["inputs"]
pytestmark = [needs_linux, pytest.mark.new_interpreters]

KILLED = """
    import functools, pathlib, pydantic, signal
    class Row(pydantic.BaseModel):
        text: str
    FACTOR, STOP_WORDS = int(sys.argv[1]), {{"the", "of", "and"}}
    os.path.lexists("pid") or os.symlink(str(os.getpid()), "pid")
    class First(Job):
        def map(self, document, line):
            print("mapped")
            yield Row(text=line).text, FACTOR * (line not in STOP_WORDS) + {}
    class Last(Job):
        def reduce(self, key, values):
            if is_first("killed"):
                os.kill(int(os.readlink("pid")), 9)
                signal.pause()
            yield key, sum(values)
"""
SHAPES = {
    "job": "class Work(First, Last): pass",
    "pipeline": "class Work(Pipeline): steps = [First, Last]",
}


def with_shapes(name, *values):
    """Run a test with each value in each shape. In CI, the shapes take turns."""
    cases = [
        pytest.param(value, shape, marks=() if position == turn % len(SHAPES) else in_soak)
        for turn, value in enumerate(values)
        for position, shape in enumerate(SHAPES)
    ]
    return pytest.mark.parametrize((name, "shape"), cases)


def resumed(*parts, factor):
    import_or_skip("pydantic", "test-extras")
    assert "mapped" in script(*parts, arguments=["1"], code=-9).out
    ran = script(*parts, arguments=[factor])
    assert output_lines() == [f"a {factor}", f"b {factor}"]
    return "mapped" in ran.out, ran.err


@with_shapes("route", "sent", "copied")
def test_resume_keeps_the_work_of_an_unchanged_program(shape, route):
    first = SPAWN if route == "sent" else ""
    has_mapped, errors = resumed(first, KILLED.format(0), SHAPES[shape], STARTS["run"], factor="1")
    assert (has_mapped, errors) == (False, "")


@with_shapes("start", *STARTS)
def test_resume_names_the_variable_that_has_changed(shape, start):
    has_mapped, errors = resumed(KILLED.format(0), SHAPES[shape], STARTS[start], factor="2")
    assert has_mapped
    assert ", since FACTOR has changed." in errors


@with_shapes("seed", "0", "random", "5")
def test_resume_of_a_job_that_calls_hash_needs_the_same_seed(monkeypatch, shape, seed):
    monkeypatch.setenv("PYTHONHASHSEED", seed)
    parts = KILLED.format("0 * hash(line)"), SHAPES[shape], STARTS["run"]
    has_mapped, errors = resumed(*parts, factor="1")
    if seed == "random":
        assert has_mapped
        assert "since it calls hash, and had another hash seed" in errors
    else:
        assert (has_mapped, errors) == (False, "")


@pytest.mark.parametrize(
    ("statement", "expression", "words"),
    [
        (
            "os.environ['RUN'] = str(os.getpid())",
            "int(os.environ['RUN'])",
            "since $RUN has changed",
        ),
        ("", "len(set(line))", "may depend on the order of a set"),
        ("", "len(list(STOP_WORDS))", "may depend on the order of a set"),
        ("import hashlib; salt = hashlib.md5()", "salt.block_size", "salt cannot be compared"),
        ("import random; dice = random.Random()", "dice.getrandbits(1)", "dice has changed"),
        ("@functools.cache\ndef pid(): return os.getpid()\npid()", "pid()", "pid has changed"),
    ],
)
def test_resume_notices_state_outside_of_variables(statement, expression, words):
    parts = KILLED.format(f"0 * {expression}"), statement, SHAPES["job"], STARTS["run"]
    assert words in resumed(*parts, factor="1")[1]


def test_resume_keeps_the_work_of_a_job_with_a_seeded_generator():
    parts = KILLED.format("0 * dice.getrandbits(1)"), "import random; dice = random.Random(1)"
    assert resumed(*parts, SHAPES["job"], STARTS["run"], factor="1") == (False, "")


@with_shapes("library", "random", "numpy.random")
def test_resume_of_a_program_compares_the_seed_of_a_global_generator(library, shape):
    import_or_skip("numpy", "test-extras")
    parts = KILLED.format(f"0 * round({library}.random())"), SHAPES[shape]
    parts += f"import {library}; {library}.seed(int(sys.argv[2]))", STARTS["run"]
    for seed, has_changed in (("1", False), ("2", True)):
        script(*parts, arguments=["1", "1"], code=-9)
        ran = script(*parts, arguments=["1", seed])
        assert ("mapped" in ran.out, "had another seed" in ran.err) == (has_changed, has_changed)
        shutil.rmtree("out"), os.rmdir("killed"), os.remove("pid")


# --- what the job's code has read ----------------------------------------------------------------

READER = """
import os, pathlib, signal, sqlite3, subprocess
from concurrent.futures import ThreadPoolExecutor
from engine.mapreduce import Job, Pipeline, hook
{top}
class First(Job):
    def __init__(self, **settings):
        super().__init__(**settings)
        {init}
    @hook
    def setup(self):
        {setup}
    def map(self, document, line):
        print("mapped", flush=True)
        yield line, int({value})
class Last(Job):
    def reduce(self, key, values):
        if os.path.exists("kill"):
            os.remove("kill")
            os.kill(int(os.readlink('pid')), 9)
            signal.pause()
        yield key, sum(values)
if not os.path.lexists("pid"):
    os.symlink(str(os.getpid()), "pid")
{shape}
"""
RATE = "open('rates.txt').read()"
SQL = "execute('select * from rates').fetchone()[0]"
READS = {
    "file in map": ({"value": RATE}, "rates.txt"),
    "file in setup": ({"setup": f"self.rate = {RATE}", "value": "self.rate"}, "rates.txt"),
    "file in __init__": ({"init": f"self.rate = {RATE}", "value": "self.rate"}, "rates.txt"),
    "file at the top": ({"top": f"rate = {RATE}", "value": "rate"}, ""),
    "file that was missing": (
        {"top": "def rate():\n try: return open('new.txt').read()\n except OSError: return 1",
         "value": "rate()"}, "new.txt"),
    "file that may exist": ({"value": "1 + pathlib.Path('new.txt').exists()"}, "new.txt"),
    "cached at the top": (
        {"top": "import functools\n@functools.lru_cache\ndef rate(name): return open(name).read()\n"
            "rate('rates.txt')", "value": "rate('rates.txt')"}, ""),
    "pattern in SQL": ({"top": "import duckdb; DIR = 'folder'",
        "value": "duckdb.sql(f\"select count(*) from '{DIR}/*.csv'\").fetchall()[0][0]"}, "*.csv"),
    "lazy table": ({"top": "import polars; table = polars.scan_csv('rates.csv')",
        "value": "table.collect().item()"}, ""),
    "file in a pool": (
        {"value": "ThreadPoolExecutor().submit(pathlib.Path('rates.txt').read_text).result()"},
        "rates.txt"),
    "module that map imports": ({"value": "__import__('late').RATE"}, "late.py"),
    "folder": ({"value": "len(os.listdir('folder'))"}, "folder"),
    "variable": ({"value": "os.environ['RA' + 'TE']"}, "$RATE"),
    "variable that was unset": ({"value": "os.getenv('NEW', 1)"}, "$NEW"),
    "variable at the top": ({"top": "rate = os.getenv('RATE')", "value": "rate"}, ""),
    "command": ({"value": "subprocess.check_output(['cat', 'rates.txt'])"}, "rates.txt"),
    "SQLite": ({"value": f"sqlite3.connect('rates.db').{SQL}"}, "rates.db"),
    "Polars": ({"setup": "import polars; self.t = polars.read_csv('rates' + os.extsep + 'csv')",
        "value": "self.t.item()"}, "rates.csv"),
    "DuckDB": ({"setup": "import duckdb; self.base = duckdb.connect()",
        "value": "self.base.execute(\"from 'rates.csv'\").fetchone()[0]"}, "rates.csv"),
    "Arrow": ({"top": "import pyarrow.dataset as d",
        "value": "d.dataset('folder', format='csv').count_rows()"},
        "folder"),
}  # fmt: skip
PLACES = ("--workers=2", "--on=inline", "--on=spawn")


def set_rate(monkeypatch, rate):
    """Put the number `rate` into each place that a job of `READS` reads."""
    monkeypatch.setenv("RATE", str(rate))
    Path("rates.txt").write_text(str(rate))
    Path("rates.csv").write_text(f"rate\n{rate}\n")
    Path("late.py").write_text(f"RATE = {rate}{' ' * rate}")
    Path("folder").mkdir(exist_ok=True)
    Path(f"folder/{rate}.csv").write_text("rate\n0\n")
    with closing(sqlite3.connect("rates.db")) as base:
        base.executescript(f"drop table if exists rates; create table rates as select {rate}")
    if rate > 1:
        monkeypatch.setenv("NEW", str(rate))
        Path("new.txt").write_text(str(rate))


def kill_reader(monkeypatch, place, shape, **parts):
    """Kill a job after its map phase, and return the function that resumes it."""
    set_rate(monkeypatch, 1)
    parts = {"top": "", "init": "pass", "setup": "pass", "shape": SHAPES[shape]} | parts
    Path("job.py").write_text(READER.format(**parts))
    Path("kill").touch()
    command = "mr", "run", "job.py:Work", "in", "--out=out", place
    assert engine(*command).code == -9
    return lambda: engine(*command, "--resume")


@with_shapes("case", *READS)
def test_resume_starts_over_if_what_the_job_has_read_has_changed(monkeypatch, case, shape):
    import_or_skip("duckdb", "test-extras")
    parts, name = READS[case]
    resume = kill_reader(monkeypatch, PLACES[list(READS).index(case) % 3], shape, **parts)
    set_rate(monkeypatch, 2)
    ran = resume()
    assert output_lines() == ["a 2", "b 2"]
    if (name, shape) == ("late.py", "pipeline"):
        assert "the code, options or inputs of First may have changed" in ran.err
    else:
        assert f"{name} has changed." in ran.err if name else ran.err


@with_shapes("place", *PLACES)
def test_resume_keeps_the_work_if_only_other_things_have_changed(monkeypatch, place, shape):
    setup = """
        import tempfile, urllib.request, email.message
        urllib.request.getproxies(), subprocess.run("true")
        import msgpack; msgpack.packb("log")
        open("log", "a").write("begun")
        with tempfile.TemporaryDirectory() as folder:
            pathlib.Path(folder, "own").write_text(folder), pathlib.Path(folder, "own").read_text()
    """
    Path("log").write_text("earlier")
    value = f"int({RATE}) * int(os.environ['RATE'])"
    resume = kill_reader(monkeypatch, place, shape, setup=setup.strip(), value=value)
    Path("rates.txt").write_text("1")
    Path("rates.csv").write_text("other")
    monkeypatch.setenv("NEW", "2")
    ran = resume()
    assert (ran.err, "mapped" in ran.out, output_lines()) == ("", False, ["a 1", "b 1"])


@with_shapes("place", *PLACES[:2])
def test_resume_starts_over_if_the_job_has_changed_a_variable(monkeypatch, place, shape):
    parts = {"top": "seen = []", "value": "seen.append(line) or len(seen)"}
    ran = kill_reader(monkeypatch, place, shape, **parts)()
    assert "since its changes of seen are lost." in ran.err
    assert output_lines() == ["a 1", "b 2"]


DRAW = "self.salt = random.random()"
PROJECTION = "from sklearn.random_projection import GaussianRandomProjection as P; P(1).fit([[1]])"
DRAWS = {
    "at the top": ({"top": "import random; salt = random.random()"}, True),
    "by a library at the top": ({"top": PROJECTION}, True),
    "by a new generator": ({"top": "import numpy; dice = numpy.random.default_rng()"}, True),
    "by a new seeded generator": ({"top": "import random; dice = random.Random(1)"}, False),
    "as a name": ({"top": "import uuid; name = uuid.uuid4()"}, True),
    "never": ({"top": "import pandas, scipy.stats, sklearn.ensemble, random, secrets"}, False),
    "in __init__": ({"top": "import random", "init": DRAW}, True),
    "in setup": ({"top": "import random", "setup": DRAW}, True),
    "by a library": ({"top": "import sklearn", "setup": PROJECTION}, True),
    "by a library that setup imports": ({"setup": PROJECTION}, True),
    "with a seed": ({"top": "import random; random.seed(1)", "init": DRAW, "setup": DRAW}, False),
    "with a seed in setup": ({"setup": f"import random; random.seed(1); {DRAW}"}, False),
    "with NumPy's seed": ({"setup": f"import numpy; numpy.random.seed(1); {PROJECTION}"}, False),
    "with another's seed": ({"top": "from numpy import random", "setup":
        f"random.RandomState().seed(1); {DRAW}"}, True),
}  # fmt: skip


@pytest.mark.parametrize(
    ("case", "place"),
    [
        pytest.param(case, place, marks=() if position == turn % len(PLACES) else in_soak)
        for turn, case in enumerate(DRAWS)
        for position, place in enumerate(PLACES)
    ],
)
def test_resume_never_mixes_random_tables(monkeypatch, case, place):
    import_or_skip("sklearn", "test-extras")
    parts, starts_over = DRAWS[case]
    ran = kill_reader(monkeypatch, place, "job", **{"value": "1"} | parts)()
    assert ("mapped" in ran.out, "had another seed" in ran.err) == (starts_over, starts_over)


@pytest.mark.parametrize("place", PLACES[:2])
@pytest.mark.parametrize("generator", ["random", "self.dice"])
def test_numbers_that_map_draws_keep_the_work_unless_it_would_draw_them_again(
    monkeypatch, generator, place
):
    parts = {"top": "import random", "setup": "self.dice = random.Random(1)"}
    ran = kill_reader(monkeypatch, place, "job", value=f"{generator}.random()", **parts)()
    is_inline = place == "--on=inline"
    assert ("mapped" in ran.out, "changes of a random generator" in ran.err) == (is_inline,) * 2


COMMANDS = {
    "nothing": "",
    "log": "echo more >> errors.log",
    "scripts/map.py": "echo '# new' >> scripts/map.py",
    "scripts/helper.py": "echo '# new' >> scripts/helper.py",
    "scripts/package/part.py": "echo '# new' >> scripts/package/part.py",
    "scripts/beside.txt": "echo 2 > scripts/beside.txt",
    "bin/mapper": "echo '# new' >> bin/mapper",
    "rates.txt": "echo 2 > rates.txt",
    "$RATE": "export RATE=2",
    "$NEW": "export NEW=2",
}


@pytest.mark.parametrize("changed", COMMANDS)
def test_resume_compares_what_the_commands_of_a_stream_name(monkeypatch, changed):
    set_rate(monkeypatch, 1)
    write("errors.log", "")
    write("scripts/beside.txt", "1")
    write("scripts/package/part.py", "open('beside.txt')")
    write("scripts/helper.py", "from package import part; import os; os.environ['RATE']")
    write("scripts/map.py", "import helper; print(input()); open('/dev/stderr', 'a').write('ran')")
    write("bin/mapper", f"#!/bin/sh\ntest -s rates.txt && cd scripts && {sys.executable} map.py\n")
    os.chmod("bin/mapper", 0o755)
    monkeypatch.setenv("PATH", os.path.abspath("bin"), prepend=":")
    mapper = "--set=map=mapper $NEW 2>>errors.log"
    reducer = "--set=reduce=mkdir killed 2>/dev/null && kill -9 $PPID; cat"
    start = f'{sys.executable} -m engine_cmd.main mr run stream in --out=out --on=inline "$@"'
    assert run(["sh", "-c", f"exec {start}", "-", mapper, reducer]).code == -9
    ran = run(["sh", "-c", f"{COMMANDS[changed]}\n{start} --resume", "-", mapper, reducer])
    if changed in ("nothing", "log"):
        assert (ran.code, ran.err, Path("errors.log").read_text().count("ran")) == (0, "", 1)
    else:
        assert (ran.code, f"{changed} has changed." in ran.err) == (0, True)


def test_journal_has_no_value_of_an_environment_variable(monkeypatch):
    monkeypatch.setenv("SECRET", "hunter2")
    kill_reader(monkeypatch, PLACES[0], "pipeline", value="len(os.environ['SECRET'])")
    stored = b"".join(path.read_bytes() for path in Path("out").rglob("*") if path.is_file())
    assert (b"SECRET" in stored, b"hunter2" in stored) == (True, False)


def test_resume_compares_a_file_that_the_program_has_open():
    top = "rates = open('.'.join(['rates', 'txt']))\n"
    top += "def rate(): return rates.seek(0) + int(rates.read())"
    parts = KILLED.format("rate()"), top, SHAPES["job"], STARTS["run"]
    import_or_skip("pydantic", "test-extras")
    Path("rates.txt").write_text("0")
    script(*parts, arguments=["1"], code=-9)
    Path("rates.txt").write_text("1")
    assert "rates.txt has changed" in script(*parts, arguments=["1"]).err
    assert output_lines() == ["a 2", "b 2"]


@with_shapes("kind", "cache", "library")
def test_resume_compares_what_the_program_has_read_before_the_job(kind, shape):
    import_or_skip("duckdb", "test-extras")
    top, value = {
        "cache": (
            "@functools.cache\ndef f(n): return int(open(n + '.csv').read())\nf('r')",
            "f('r')",
        ),
        "library": (
            "import duckdb; duckdb.sql(\"create table t as from 'r.csv'\")",
            "duckdb.sql('from t').fetchall()[0][0]",
        ),
    }[kind]
    parts = KILLED.format(value), top, SHAPES[shape], STARTS["run"]
    Path("r.csv").write_text("0")
    script(*parts, arguments=["1"], code=-9)
    Path("r.csv").write_text("1")
    assert "has changed" in script(*parts, arguments=["1"]).err
    assert output_lines() == ["a 2", "b 2"]
