"""A thread of the program matters only if the job can need it, and never makes it hang."""

import ast
from pathlib import Path

import pytest
from mapreduce.loading.program_table import ONE_PROCESS
from mapreduce.loading.scripts import inputs, script
from support import import_or_skip, needs_linux

from engine.kernels.checksum import crc32c
from engine.mapreduce.loading.reachable import Reachable

__all__ = ["inputs"]
pytestmark = [needs_linux, pytest.mark.new_interpreters]

JOB = """
    import threading, time
    ended = []
    def beside(function, daemon=True):
        def repeat():
            while not ended:
                function()
        threading.Thread(target=repeat, name="other", daemon=daemon).start()
    {}
    class Work(Job):
        {}
        def map(self, document, line):
            {}
            yield line, os.getpid()
    def is_on_workers(**arguments):
        pairs = list(run(Work, "in", workers=2, **arguments))
        assert sorted(line for line, _ in pairs) == ["a", "b"]
        return os.getpid() not in [pid for _, pid in pairs]
"""
POLARS = "import polars; polars.DataFrame({'n': range(50_000)}).group_by('n').len()"


def on_workers(program, work="pass", attribute="pass", call="is_on_workers()"):
    """Return whether a job has run on workers, and the program's messages."""
    ending = f"Path('result').write_text(repr({call})); ended.append(1)"
    ran = script(JOB.format(program, attribute, work), ending)
    return ast.literal_eval(Path("result").read_text()), ran.err


def needs_packages(program):
    for package in ("duckdb", "fsspec", "numpy", "polars", "scipy", "tqdm"):
        if package in program:
            import_or_skip(package, "test-extras")


UNRELATED = {
    "imported Polars": ("import polars", "pass"),
    "used Polars": (POLARS, "pass"),
    "used DuckDB": ("import duckdb; duckdb.sql('select 1').fetchall()", "pass"),
    "pool of SciPy": ("import scipy.fft as f, numpy; a = numpy.ones((99, 99)); "
        "f.fft2(a, workers=2)",
        "f.fft2(a, workers=2)"),
    "progress bar": ("import tqdm; bar = tqdm.tqdm(file=open(os.devnull, 'w'))",
        "list(tqdm.tqdm([1], disable=True))"),
    "loop of fsspec": ("import fsspec.asyn as a, asyncio; a.get_loop()",
        "a.sync(a.get_loop(), asyncio.sleep, 0)"),
    "other lock": ("own, its = threading.Lock(), threading.Event(); beside(its.wait)",
        "with own: pass"),
    "other pool": ("import concurrent.futures as f; p = f.ThreadPoolExecutor(); p.submit(int)",
        "f.ThreadPoolExecutor().submit(int).result()"),
}  # fmt: skip


@pytest.mark.parametrize("case", UNRELATED)
def test_thread_that_the_job_does_not_need_leaves_it_on_workers(case):
    needs_packages(UNRELATED[case][0])
    assert on_workers(*UNRELATED[case]) == (True, "")


BUSY = {
    "prints": ("beside(lambda: print('x' * 99))", "print(line)"),
    "logs": ("import logging; logging.basicConfig(filename=os.devnull); "
        "beside(lambda: logging.error('x'))", "logging.error(line)"),
    "multiplies": ("import numpy; a = numpy.ones((300, 300)); beside(lambda: a @ a)", "a @ a"),
    "runs jobs": ("beside(lambda: globals().get('is_on_workers', int)(), False)", "pass"),
}  # fmt: skip


@pytest.mark.parametrize("case", BUSY)
def test_busy_thread_disturbs_no_fork(monkeypatch, case):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    program, work = BUSY[case]
    needs_packages(program)
    program = f"sys.stdout = open(os.devnull, 'w'); {program}"
    assert on_workers(program, work, call="[is_on_workers() for _ in range(8)]") == ([True] * 8, "")


NEEDED = {
    "lock": ("lock = threading.Lock(); beside(lambda: (lock.locked(), time.sleep(99)))",
        "with lock: pass", "the thread other, which shares lock"),
    "event in an object": ("import types; s = [types.SimpleNamespace(e=threading.Event())]; "
        "beside(s[0].e.wait)", "s[0].e.is_set()", "the thread other, which shares s"),
    "library": (POLARS, "polars.Series([1]).sum()", "and the job uses polars"),
    "function": ("from duckdb import sql; sql('select 1').fetchall()",
        "sql('select 1').fetchall()", "and the job uses duckdb"),
}  # fmt: skip


@pytest.mark.parametrize("case", NEEDED)
def test_job_that_reaches_a_thread_runs_in_one_process(case):
    program, work, words = NEEDED[case]
    needs_packages(program)
    is_on_workers, errors = on_workers(program, work)
    (line,) = errors.splitlines()
    assert (is_on_workers, words in line, 'on="spawn"' in line) == (False, True, True), line


def test_compiled_function_leads_to_its_library():
    assert "engine" in Reachable([("checksum", crc32c)]).used_packages


@pytest.mark.parametrize("argument", ["on='spawn'", "record_timeout=1e6"])
def test_new_processes_are_given_on_request(argument):
    needs_packages(POLARS)
    program, work, _ = NEEDED["library"]
    assert on_workers(program, work, call=f"is_on_workers({argument})") == (True, "")


HIDDEN_POOL = (
    "import concurrent.futures as f, string; string.pool = f.ThreadPoolExecutor(1, 'hidden'); "
    "string.pool.submit(int).result(); wait_until(lambda: "
    "string.pool._idle_semaphore._value, None); from engine.runtime.workers import stalls; "
    "stalls.POLLING_SECONDS = 1"
)
SUBMIT = "vars(string)['pool'].submit(int)"
WAITS = {
    "in map": (f"{SUBMIT}.result()", "pass"),
    "with a timeout": (f"{SUBMIT}.result(1e6)", "pass"),
    "in a loop": (f"wait_until({SUBMIT}.done, None)", "pass"),
    "in setup": ("pass", f"setup = hook(lambda self: {SUBMIT}.result())"),
    "in the fork": ("pass", f"os.register_at_fork(after_in_child=lambda: {SUBMIT}.result())"),
    "in teardown": ("pass", f"teardown = hook(lambda self: {SUBMIT}.result())"),
    "while sampling": (
        f"{SUBMIT}.result()",
        "total_order = True; reduce = lambda s, k, v: [(k, v[0])]",
    ),
}


@pytest.mark.parametrize("case", WAITS)
def test_copy_that_waits_for_a_missing_thread_is_ended(case):
    _, errors = on_workers(HIDDEN_POOL, *WAITS[case])
    (line,) = errors.splitlines()
    assert f"{ONE_PROCESS}, in this process, since it has stalled" in line
    assert "lacks the thread hidden_0" in line


def test_stalled_job_that_needs_workers_fails_with_the_cause():
    job = JOB.format(HIDDEN_POOL, "pass", WAITS["in map"][0])
    ran = script(job, "is_on_workers(record_timeout=1e6, skip_bad=9)", code=1)
    assert (
        "The job has stalled in a copy of its program, which lacks the thread hidden_0" in ran.err
    )


def test_records_for_a_log_listener_are_not_lost():
    program = (
        "import logging.handlers as h, logging, queue; q = queue.Queue(); "
        "logging.root.addHandler(h.QueueHandler(q)); "
        "h.QueueListener(q, logging.FileHandler('log')).start()"
    )
    assert on_workers(program, "logging.error(line)") == (True, "")
    assert Path("log").read_text() == "a\nb\n"
