"""Workers as copies of their program: kills, random numbers, connections, limits, and resume."""

import ast
import sys
from pathlib import Path
from textwrap import dedent

import pytest
from mapreduce.loading.jupyter import cell
from mapreduce.loading.program_table import NOT_COPIES, ONE_PROCESS, THREAD
from mapreduce.output_jobs import output_lines
from support import ci_or_full, engine, import_or_skip, in_soak, needs_linux, run

from engine.runtime.system import allowed_cores, usable_cores

__all__ = ["cell"]
pytestmark = [needs_linux, pytest.mark.new_interpreters]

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

def both(job, folder="first"):
    os.mkdir(folder)
    run(job, "large", workers=2, options={"round": folder})
    return [ast.literal_eval(path.read_text()) for path in Path(folder).iterdir()]
"""
STARTS = {
    "run": "run(Work, 'in', out='out', workers=1, resume=os.path.exists('out'))",
    "main": "main(Work, ['in', '--out=out', '--workers=1', '--resume'])",
}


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


# --- kills ---------------------------------------------------------------------------------------

KILLS = """
    import signal, string
    string.hexdigits = "set"
    created = []
    class Work(Job):
        def __init__(self):
            super().__init__()
            {init}
        def map(self, document, line):
            if is_first("killed"):
                created.append("by the first worker")
                os.kill({victim}, 9)
                signal.pause()
            yield line, f"{{string.hexdigits}} {{len(created)}}"
"""


@pytest.mark.parametrize("start", STARTS)
def test_replacement_starts_from_the_state_of_the_first_worker(start):
    ran = script(KILLS.format(init="created.append(1)", victim="os.getpid()"), STARTS[start])
    assert (output_lines(), ran.err) == (["a set 1", "b set 1"], "")


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize(("init", "words"), [("pass", "was killed"), (THREAD, ONE_PROCESS)])
def test_job_survives_the_kill_of_the_copy(start, init, words):
    ran = script(KILLS.format(init=init, victim="os.getppid()"), STARTS[start])
    assert output_lines() == ["a set 0", "b set 0"]
    assert words in ran.err


# --- random numbers ------------------------------------------------------------------------------

DRAWS = """
    import random, numpy
    {generators}
    def draw():
        generators = random, numpy.random, dice, modern, legacy
        return tuple(float(one.random()) for one in generators)
    class Draws(Both):
        @hook
        def setup(self):
            self.table = draw()
        def value(self):
            return self.table, draw()
"""
GENERATORS = (
    "dice, modern, legacy = random.Random({0}), numpy.random.default_rng({0}), "
    "numpy.random.RandomState({0}); random.seed({0}); numpy.random.seed({0})"
)


@pytest.mark.parametrize("first", ["", THREAD], ids=["copied", "sent"])
def test_generators_without_a_seed_differ_everywhere(first):
    import_or_skip("numpy", "test-extras")
    ending = "print([*both(Draws), *both(Draws, 'second'), (draw(), draw())])"
    found = printed(first, DRAWS.format(generators=GENERATORS.format("")), ending)
    assert len({number for table, drawn in found for number in (*table, *drawn)}) == 50


def test_seeded_generators_agree_in_setup_and_differ_afterwards():
    import_or_skip("numpy", "test-extras")
    ending = "print([*both(Draws), *both(Draws, 'second'), (draw(), draw())])"
    ran = script(DRAWS.format(generators=GENERATORS.format(3)), ending)
    *workers, program = ast.literal_eval(ran.out)
    assert [table for table, _ in workers] == [program[0]] * 4
    assert program in workers
    assert len({repr(drawn[index]) for _, drawn in workers for index in (2, 3, 4)}) == 12
    assert len({drawn[index] for _, drawn in workers for index in (0, 1)}) == 8
    assert "each worker draws other numbers from dice" in ran.err


def test_seed_at_the_top_level_gives_new_processes_different_numbers():
    first, second = printed(f"""
        import random
        random.seed(1)
        class Draws(Both):
            def value(self):
                return random.random()
        if __name__ == "__main__":
            {THREAD}
            print(both(Draws))
    """)
    assert first != second


# --- what a copy shares --------------------------------------------------------------------------

SERVER = """
    import socket, string, subprocess
    def connect():
        global accepted
        with socket.create_server(("127.0.0.1", 0)) as server:
            client = socket.create_connection(server.getsockname())
            accepted = server.accept()
        return client
"""
SHOW = """
    class Work(Job):
        def map(self, document, line):
            yield line, repr({})
"""


@pytest.mark.parametrize(
    ("statement", "expression", "words"),
    [
        ("client = connect()", "1", ""),
        ("clients = {'a': [connect()]}", "len(clients)", "uses clients"),
        ("string.client = connect()", "1", "would share a connection to 127.0.0.1:"),
        ("string.cat = subprocess.Popen('cat', stdin=-1)", "1", "would share a pipe to"),
        ("string.file = open('x', 'w+b', 0); string.file.write(b'x')", "1", "share the file"),
        ("report = open('x', 'w')", "1", ""),
        ("numbers = iter(range(9))", "next(numbers)", "numbers changes with each use"),
        ("numbers = (n for n in range(9))", "next(numbers)", "uses numbers"),
        ("import multiprocessing as m; found = m.Queue()", "found.put(1)", "uses found"),
        (
            "import sqlite3; b = sqlite3.connect(':memory:'); b.execute('create table t (n)')",
            "b.execute('insert into t values (1)').rowcount",
            "uses b",
        ),
    ],
)
def test_only_what_the_job_may_share_prevents_a_copy(statement, expression, words):
    ran = script(SERVER, statement, SHOW.format(expression), STARTS["run"])
    assert words in ran.err if words else ran.err == ""


def test_each_worker_has_its_own_position_in_a_file():
    assert printed("""
        file = open("large", "rb", buffering=0)
        file.seek(5)
        class Moves(Both):
            def value(self):
                return file.seek(1, os.SEEK_CUR)
        print((both(Moves), file.tell()))
    """) == ([6, 6], 5)  # fmt: skip


@pytest.mark.parametrize("start", STARTS)
def test_copy_finishes_nothing_of_the_program(start):
    unfinished = """
        import atexit, gc
        report = open("report", "a")
        report.write("buffered ")
        atexit.register(report.close)
        class Garbage:
            def __del__(self):
                os.write(2, b"collected")
        gc.disable()
        cycle = Garbage()
        cycle.itself = cycle
        del cycle
    """
    ran = script(unfinished, SHOW.format("gc.collect()"), STARTS[start], "gc.collect()")
    assert (Path("report").read_text(), ran.err) == ("buffered ", "collected")


def test_buffered_log_has_each_record_once():
    buffered = """
        import logging.handlers
        file = logging.FileHandler("log")
        logging.root.addHandler(logging.handlers.MemoryHandler(99, target=file))
        logging.warning("program")
    """
    script(buffered, SHOW.format("logging.warning(line)"), STARTS["run"])
    assert sorted(Path("log").read_text().split()) == ["a", "b", "program"]


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("method", ["__init__", "setup", "start_split"])
def test_file_that_a_job_leaves_open_has_all_its_lines(start, method):
    job = f"""
        class Work(Job):
            {"" if method == "__init__" else "@hook"}
            def {method}(self):
                {"super().__init__()" if method == "__init__" else ""}
                self.log = open("log", "a")
            def map(self, document, line):
                yield line, self.log.write("map ")
            def reduce(self, line, sizes):
                yield line, self.log.write("reduce ")
    """
    script(job, STARTS[start])
    assert Path("log").read_text() == "map map reduce reduce "


def test_job_runs_in_the_worker_of_a_pool():
    pool = """
        import multiprocessing
        def work():
            return list(run(Work, "in"))
        with multiprocessing.get_context("fork").Pool(1) as pool:
            print(pool.apply(work))
    """
    assert printed(SHOW.format(1), pool) == [("a", "1"), ("b", "1")]


def test_sampler_of_a_total_order_is_a_copy_too():
    Path("in").write_text("".join(f"{number}\n" for number in range(1000)))
    script("""
        import string
        string.offset = 5000
        class Work(Job):
            total_order, keys = True, "integer"
            def map(self, document, line):
                yield int(line) + string.offset, 1
            def reduce(self, key, ones):
                yield key, 1
        run(Work, "in", out="a", reducers=2)
        main(Work, ["in", "--out=b", "--reducers=2", "--workers=2"])
    """)
    sizes = [len(path.read_text().splitlines()) for path in Path().glob("?/mr-out-*")]
    assert sizes == [pytest.approx(500, abs=50)] * 4


@pytest.mark.parametrize("cell", ["ipc", "tcp"], indirect=True)
def test_notebook_shows_what_its_copies_print_and_log(cell):
    cell(f"{HEAD}import logging, sqlite3\nlogging.basicConfig(format='%(message)s')")
    uses = "(print('said'), logging.error('logged'), sqlite3.connect(':memory:').close())"
    cell(dedent(SHOW.format(uses)))
    for _ in range(ci_or_full(4, 10)):  # each cell wakes the thread that saves the history
        shown = cell("run(Work, 'in');")
        assert (shown.count("said"), shown.count("logged"), "engine" in shown) == (2, 2, False)
    cell(dedent(SHOW.format("display('displayed')")))
    assert cell("run(Work, 'in');").count("displayed") == 2
    cell(THREAD)
    assert NOT_COPIES in cell("run(Work, 'in');")
    assert NOT_COPIES not in cell("run(Work, 'in');")


@pytest.mark.parametrize("step", ["threading.Event.clear", "HistoryManager.writeout_cache"])
def test_notebook_is_copied_while_it_saves_its_history(cell, step):
    """IPython's thread stalls before a step until it is asked to end, or for a second."""
    stall = f"""
        import threading
        from IPython.core.history import HistoryManager, HistorySavingThread
        original, stalled = {step}, threading.Event()
        def stalling(*arguments):
            if isinstance(thread := threading.current_thread(), HistorySavingThread):
                stalled.set()
                wait_until(lambda: thread._stop_now, 1, 0.001)
            return original(*arguments)
        {step} = stalling
    """
    # The first job ends the thread, and the next cell starts a new one.
    cell(HEAD + dedent(SHOW.format(1)) + "run(Work, 'in')" + dedent(stall))
    shown = cell("stalled.wait(); print(list(run(Work, 'in')))")
    assert shown == "[('a', '1'), ('b', '1')]\n"


# --- limits --------------------------------------------------------------------------------------


def test_worker_shares_a_large_array_with_its_program():
    import_or_skip("numpy", "test-extras")
    sizes = printed("""
        import numpy, psutil
        table = numpy.ones((250_000, 100))
        class Reads(Both):
            def value(self):
                assert table[5].sum() == 100
                return psutil.Process().memory_full_info().uss
        print(both(Reads))
    """)
    assert max(sizes) < 20e6


LIMITS = """
    import resource, numpy, threadpoolctl
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1024))
    {}
    class Work(Job):
        def map(self, document, line):
            (pool,) = threadpoolctl.threadpool_info()
            yield numpy.__name__, f"{{pool['num_threads']}} {{os.sysconf('SC_OPEN_MAX')}}"
"""


@pytest.mark.parametrize("first", ["", THREAD], ids=["copied", "sent"])
@pytest.mark.parametrize(
    ("start", "variable"),
    [
        ("run", ""),
        ("main", ""),
        ("run", "OMP_NUM_THREADS"),
        ("main", "OPENBLAS_NUM_THREADS"),
        pytest.param("main", "OMP_NUM_THREADS", marks=in_soak),
        pytest.param("run", "OPENBLAS_NUM_THREADS", marks=in_soak),
    ],
)
def test_workers_have_the_same_limits_on_each_route(monkeypatch, start, first, variable):
    import_or_skip("sklearn", "test-extras")
    threads = max(1, usable_cores() // 2)
    if variable:
        threads = min(2, len(allowed_cores()))
        monkeypatch.setenv(variable, str(threads))
    script(LIMITS.format(first), STARTS[start].replace("workers=1", "workers=2"))
    assert output_lines() == [f"numpy {threads} 1024"] * 2


def test_commands_compute_the_same_hash_in_every_run():
    script(SHOW.format("hash(line)"), f"if __name__ == '__main__': {STARTS['main']}")
    expected = output_lines()
    for flags in ([], ["--workers=2"], ["--on=inline"]):
        ran = engine("mr", "run", "script.py:Work", "in", "--out=out", "--force", *flags)
        assert (ran.code, ran.err, output_lines()) == (0, "", expected)


def test_command_has_the_fixed_hash_seed_whichever_program_launches_it():
    script(SHOW.format("sys.flags.hash_randomization"))
    launcher = "from engine_cmd.main import main; main()"
    ran = run([sys.executable, "-c", launcher, "mr", "run", "script.py:Work", "in", "--out=out"])
    assert ran.err == ""
    assert [line.split()[-1] for line in output_lines()] == ["0", "0"]


# --- resume --------------------------------------------------------------------------------------

KILLED = """
    import functools, pathlib, pydantic, signal
    class Row(pydantic.BaseModel):
        text: str
    FACTOR, STOP_WORDS = int(sys.argv[1]), {{"the", "of", "and"}}
    pathlib.Path("pid").write_text(str(os.getpid()))
    class First(Job):
        def map(self, document, line):
            print("mapped")
            yield Row(text=line).text, FACTOR * (line not in STOP_WORDS) + {}
    class Last(Job):
        def reduce(self, key, values):
            if is_first("killed"):
                os.kill(int(pathlib.Path("pid").read_text()), 9)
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
    first = THREAD if route == "sent" else ""
    has_mapped, errors = resumed(first, KILLED.format(0), SHAPES[shape], STARTS["run"], factor="1")
    assert not has_mapped
    assert first or errors.count("was done with another hash seed") == 1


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
        ("os.environ['RUN'] = str(os.getpid())", "int(os.environ['RUN'])", "value of $RUN"),
        ("@functools.cache\ndef pid(): return os.getpid()\npid()", "pid()", "pid has changed"),
    ],
)
def test_resume_notices_state_outside_of_variables(statement, expression, words):
    parts = KILLED.format(f"0 * {expression}"), statement, SHAPES["job"], STARTS["run"]
    assert words in resumed(*parts, factor="1")[1]
