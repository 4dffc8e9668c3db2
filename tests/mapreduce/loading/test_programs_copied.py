"""Workers as copies of their program: kills, random numbers, connections and limits."""

import ast
import os
import sys
from pathlib import Path
from textwrap import dedent

import pytest
from mapreduce.loading.jupyter import cell
from mapreduce.loading.program_table import ONE_PROCESS, THREAD
from mapreduce.loading.scripts import HEAD, SPAWN, STARTS, inputs, printed, script
from mapreduce.output_jobs import output_lines
from support import ci_or_full, engine, import_or_skip, in_soak, needs_linux, run

from engine.runtime.system import allowed_cores, usable_cores

__all__ = ["cell", "inputs"]
pytestmark = [needs_linux, pytest.mark.new_interpreters]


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
@pytest.mark.parametrize(
    ("init", "words"), [(THREAD, ""), ("created.append(1)", "its __init__ has changed created")]
)
def test_job_survives_the_kill_of_the_copy(start, init, words):
    ran = script(KILLS.format(init=init, victim="os.getppid()"), STARTS[start])
    assert output_lines() == [f"{line} set {int(bool(words))}" for line in "ab"]
    assert words in ran.err if words else ran.err == ""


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


@pytest.mark.parametrize("route", ["", SPAWN], ids=["copied", "sent"])
@pytest.mark.parametrize("seed", ["", "3"], ids=["unseeded", "seeded"])
def test_generators_agree_in_setup_and_differ_afterwards(route, seed):
    import_or_skip("numpy", "test-extras")
    ending = "print([*both(Draws), *both(Draws, 'second'), (draw(), draw())])"
    ran = script(route, DRAWS.format(generators=GENERATORS.format(seed)), ending)
    *workers, program = ast.literal_eval(ran.out)
    assert ([table for table, _ in workers], ran.err) == ([program[0]] * 4, "")
    assert program in workers
    assert all(len(set(numbers)) == 4 for numbers in zip(*(one for _, one in workers), strict=True))


SAMPLES = """
    import random, numpy
    class Model:
        def __init__(self):
            self.parts = [{"generator": numpy.random.RandomState(0)}]
    model = Model()
    getattr(random, "se" + "ed")(0)
    class Work(Job):
        split_bytes = 64 << 10
        @hook
        def setup(self):
            self.own = numpy.random.default_rng(1)
        def map(self, document, line):
            if sys.argv[1] == "kill" and is_first("second") is False and is_first("killed"):
                os.kill(os.getpid(), 9)
            yield float(model.parts[0]["generator"].random()), (random.random(), self.own.random())
    print(list(run(Work, "large", workers=int(sys.argv[2]), on=sys.argv[3])))
"""


def test_seeded_draws_depend_on_neither_the_timing_nor_a_kill():
    import_or_skip("numpy", "test-extras")

    def draws(*arguments):
        return ast.literal_eval(script(SAMPLES, arguments=arguments).out)

    assert draws("", "1", "") == draws("", "1", "inline")
    on_two = draws("", "2", "")
    assert on_two == draws("kill", "2", "") == draws("", "2", "spawn")
    assert Path("killed").exists()
    assert len({number for one, others in on_two for number in (one, *others)}) == 48


@pytest.mark.parametrize("on", ["", "spawn"])
def test_same_seed_gives_the_same_numbers_again_and_no_seed_gives_others(on):
    import_or_skip("numpy", "test-extras")
    first, second, again, inline = printed(f"""
        import random, numpy
        class Work(Job):
            def map(self, document, line):
                yield random.gauss(), numpy.random.normal()
        def draws(seed, on={on!r}):
            if seed:
                random.seed(seed), numpy.random.seed(seed)
            return sum(run(Work, "in", workers=1, on=on), ())
        print([draws(1), draws(None), draws(1), draws(None, "inline")])
    """)
    assert first == again == inline
    assert set(first).isdisjoint(second)


TABLES = """
    import random
    AT_TOP = random.random()
    class Work(Both):
        @hook
        def setup(self):
            import numpy
            self.draw = lambda: (random.random(), numpy.random.random())
            self.table = self.draw()
        def value(self):
            return (AT_TOP, *self.table), self.draw()
"""


@pytest.mark.parametrize(
    ("on", "top"), [("local", ""), ("spawn", ""), ("spawn", "import numpy.random")]
)
def test_workers_of_a_command_agree_on_generators_that_they_import_themselves(on, top):
    import_or_skip("numpy", "test-extras")
    script(top, TABLES)
    for name in ("first", "second"):
        os.mkdir(name)
        flags = f"--out={name}-out", "--workers=2", f"--on={on}", f"--set=round={name}"
        assert engine("mr", "run", "script.py:Work", "large", *flags).code == 0
    first, second = (
        [ast.literal_eval(path.read_text()) for path in Path(name).iterdir()]
        for name in ("first", "second")
    )
    assert first[0][0] == first[1][0]
    assert set(first[0][0]).isdisjoint(second[0][0])
    assert len({number for _, numbers in first + second for number in numbers}) == 8


def test_new_processes_of_a_command_get_what_its_file_has_drawn_without_a_seed():
    script("""
        import random, uuid
        dice = random.Random()
        TABLE = dice.random(), uuid.uuid4().hex
        class Work(Both):
            def value(self):
                return TABLE, dice.random()
    """)
    os.mkdir("first")
    ran = engine("mr", "run", "script.py:Work", "large", "--out=out", "--workers=2", "--on=spawn")
    assert (ran.code, ran.err) == (0, "")
    one, other = (ast.literal_eval(path.read_text()) for path in Path("first").iterdir())
    assert (one[0] == other[0], one[1] == other[1]) == (True, False)


def test_generator_that_a_task_imports_gives_each_worker_other_numbers():
    import_or_skip("numpy", "test-extras")
    one, other = printed("""
        class Work(Both):
            def value(self):
                return __import__("numpy").random.random()
        print(both(Work))
    """)
    assert one != other


STEPS = """
    import random, signal
    random.seed(1)
    os.path.lexists("pid") or os.symlink(str(os.getpid()), "pid")
    class First(Job):
        def map(self, document, line):
            yield line, [random.random()]
    class Next(Job):
        def map(self, line, numbers):
            if is_first("killed"):
                os.kill(int(os.readlink("pid")), 9)
                signal.pause()
            yield line, [*numbers, random.random()]
    class Work(Pipeline):
        steps = [First, Next, Next]
"""


@pytest.mark.parametrize("on", ["local", "spawn"])
def test_seeded_steps_draw_other_numbers_each_and_the_same_after_a_kill(on):
    Path("job.py").write_text(HEAD + dedent(STEPS))
    command = "mr", "run", "job.py:Work", "in", "--out=out", "--workers=1", f"--on={on}"
    assert engine(*command).code == -9
    assert engine(*command, "--resume").err == ""
    resumed = output_lines()
    assert engine(*command, "--force").code == 0
    assert output_lines() == resumed
    assert len({one for line in resumed for one in ast.literal_eval(line[2:])}) == 6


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
        ("clients = {'a': [connect()]}", "len(clients)", "connection of clients"),
        ("string.client = connect()", "1", "would share a connection to 127.0.0.1:"),
        ("string.cat = subprocess.Popen('cat', stdin=-1)", "1", "would share a pipe to"),
        ("string.file = open('x', 'w+b', 0); string.file.write(b'x')", "1", "share the file"),
        ("report = open('x', 'w')", "1", ""),
        ("numbers = iter(range(9))", "next(numbers)", "numbers, which changes with each use"),
        ("numbers = (n for n in range(9))", "next(numbers)", "uses numbers"),
        ("import multiprocessing as m; found = m.Queue()", "found.put(1)", "connection of found"),
        (
            "import sqlite3; b = sqlite3.connect(':memory:'); b.execute('create table t (n)')",
            "b.execute('insert into t values (1)').rowcount",
            "changes b",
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
    cell("%%bash\ntrue")
    assert ONE_PROCESS not in cell("run(Work, 'in');")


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


@pytest.mark.parametrize("first", ["", SPAWN], ids=["copied", "sent"])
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
    script(SPAWN, SHOW.format("hash(line)"), f"if __name__ == '__main__': {STARTS['main']}")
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
