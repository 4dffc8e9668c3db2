"""Hooks of jobs, kills for memory and debuggers, in this process and in workers."""

import gzip
import os
import re
import subprocess
from pathlib import Path
from random import Random
from typing import ClassVar

import pytest
from mapreduce import hook_jobs
from mapreduce.corpora import run_inline, write
from mapreduce.hook_jobs import Keys, NoReduce, Rows, Splits
from support import engine_command, import_or_skip

from engine.errors import JobFailed
from engine.mapreduce import Job, JoinJob, Loop, Pipeline, Sum, hook, messages, progress, run
from engine.mapreduce.apps.index import Index
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.execution.task_runner import TaskRunner, make_executor
from engine.mapreduce.execution.worker_start import HEARTBEAT_PHASES
from engine.mapreduce.job import HOOKS

APP = f"{hook_jobs.__file__}:Splits"


@pytest.fixture(autouse=True)
def inputs(in_tmp_path):
    write("a", "1\n2\n3\n")
    write("b", "4\n")


def command(*words):
    return subprocess.run(engine_command("mr", *words), capture_output=True, text=True, input="")


def check_calls():
    """Check the order of the hooks in each process; return the pids."""
    logs = {int(path.name[6:]): path.read_text() for path in Path().glob("calls-*")}
    assert logs
    for text in logs.values():
        assert re.fullmatch(r"setup\n(start_split\nend_split\n)*teardown\n", text)
    return set(logs)


@pytest.mark.parametrize("where", [{"on": "inline"}, {"workers": 2}])
def test_setup_and_teardown_run_once_in_each_worker(where):
    result = run(Splits, "a", "b", options={"log": True}, **where)
    assert dict(result) == {("a", "1"): 3, ("b", "4"): 1}
    assert (result.counters, result.summary.warnings) == ({"splits": 2}, ())
    assert (os.getpid() in check_calls()) == ("on" in where)


@pytest.mark.parametrize(("at", "code"), [("", 0), ("teardown", 1), ("2", 1)])
def test_joined_worker_runs_the_hooks(at, code):
    flags = ("--out", "out", "--listen", "ipc://join", "--set", "log=yes", "--set", f"at={at}")
    with subprocess.Popen(engine_command("mr", "coordinator", APP, "a", *flags)) as coordinator:
        assert command("worker", "--join", "ipc://join").returncode == 0
    assert coordinator.returncode == code
    assert coordinator.pid not in check_calls()


@pytest.mark.parametrize("where", [{"on": "inline"}, {"workers": 1}])
@pytest.mark.parametrize("name", HOOKS)
def test_exception_in_a_hook_fails_the_job_without_an_output(name, where):
    with pytest.raises(JobFailed, match=rf"hook_jobs.py, line \d+, in {name}\b.*ZeroDivision"):
        run(Splits, "a", "b", options={"at": name, "log": True}, out="out", skip_bad=9, **where)
    assert not list(Path().glob("out/mr-out*"))
    if "on" in where:
        calls = Path(f"calls-{os.getpid()}").read_text().split()
        assert (calls.count("setup"), calls.count("teardown")) == (1, name != "setup")


@pytest.mark.parametrize("name", ["setup", "end_split", "teardown"])
def test_crash_in_a_hook_is_named(name, worker_crashes):
    with pytest.raises(JobFailed, match=rf"^{name} .*ended .*SIGSEGV"):
        run(Splits, "a", options={"at": name, "fault": "crash"}, workers=1, skip_bad=9)
    worker_crashes.clear()


def test_hooks_have_a_heartbeat():
    assert all(HEARTBEAT_PHASES >> phase & 1 for phase in progress.HOOK_PHASES)


@pytest.mark.parametrize("job", [Splits, NoReduce])
def test_end_split_gives_the_same_pairs_with_any_workers_and_kills(job):
    rng = Random(1)
    text = "".join(f"{rng.getrandbits(300)}\n" for _ in range(5000))
    write("in/plain", text + "77\n")
    write("in/stream.gz", gzip.compress(text.encode()))
    for number in range(200):
        write(f"in/small-{number}", "1\n" * (number % 3))
    expected = run(job, "in", on="inline")
    pairs = list(expected)
    assert sum(count for _, count in pairs) == 10_001 + 199
    assert sum(key[0].startswith("small") for key, _ in pairs) == 133
    assert sum(key[0].startswith("stream") for key, _ in pairs) > 2
    for workers, at in ((2, "77"), (3, "end_split")):
        result = run(job, "in", workers=workers, options={"at": at, "fault": "kill-once"})
        assert (list(result), result.counters) == (pairs, expected.counters)
        os.rmdir("killed")


def test_failed_attempt_leaves_nothing_for_the_next_split():
    def task(number, path):
        found = os.stat(path)
        identity = (found.st_size, found.st_mtime_ns, found.st_ino)
        return messages.Map(number, number, path, 0, found.st_size, identity, ())

    config = messages.JobConfig(1, APP, (), 1, 1 << 24, ".", ".", "", 0, 0, "")
    page, sent = memoryview(bytearray(8 * progress.PAGE_WORDS)).cast("Q"), []
    runner = TaskRunner(make_executor(config, page, Splits(at="3")), sent.append)
    for message in (task(1, "a"), task(2, "b"), messages.Commit(2)):
        runner.handle(message)
    failed, _, committed = sent
    runner.handle(messages.Reduce(3, 0, ((1, *committed[1:4]),)))
    assert (failed.reason, committed.job_counters) == ("user", (("splits", 1),))
    assert Path(sent[-1].path).read_text() == "('b', '4') 1\n"


def test_end_split_may_yield_more_than_fits_into_memory():
    class Many(Splits):
        def end_split(self):
            self.increment("calls")
            yield from ((f"{number:0500}", 1) for number in range(50_000))

    result = run_inline(Many, "a", memory=16 << 20)
    assert ([value for _, value in result], result.counters) == ([1] * 50_000, {"calls": 1})


def test_end_split_of_a_join_yields_for_the_side_of_its_split():
    class Join(JoinJob):
        left_input = "b"

        def map_left(self, line):
            self.last = line
            return ()

        map_right = map_left

        @hook
        def end_split(self):
            yield "last", self.last

    assert dict(run_inline(Join, "a", "b")) == {"last": ("4", "3")}


@pytest.mark.parametrize("aggregation", [Sum(), None])
def test_end_split_of_batches_yields_columns(aggregation):
    import_or_skip("pyarrow", "parquet")

    class Batches(Job):
        records, reduce = "csv", aggregation
        batch_columns: ClassVar = {"k": str, "n": int}

        def map_batch(self, document, batch):
            self.batch = batch
            yield "first", 0

        @hook
        def end_split(self):
            yield self.batch["k"], self.batch["n"]

    result = run_inline(Batches, write("a.csv", "k,n\nx,1\ny,2\n"))
    assert list(result) == [("first", 0), ("x", 1), ("y", 2)]


def test_copy_after_a_loop_does_not_repeat_end_split():
    class Step(Job):
        reduce = Sum()

        @hook
        def end_split(self):
            yield "rounds", 1

    class Twice(Loop):
        steps, rounds = (Step,), 2

    class Whole(Pipeline):
        steps = (Splits, Twice)

    assert sorted(run_inline(Whole, "b"), key=str) == [("rounds", 2), (("b", "4"), 1)]


@pytest.mark.parametrize("words", ["marks", "unicode"])
@pytest.mark.parametrize(("base", "value"), [(WordCount, 1), (Index, "x")])
def test_built_in_job_calls_the_hook_of_a_mixin(base, value, words):
    class Mixin:
        @hook
        def end_split(self):
            yield "end", value

    class Mixed(base, Mixin):
        pass

    result = run_inline(Mixed, write("c", "word"), options={"words": words})
    assert list(dict(result)) == ["end", "word"]


# --- kills for memory, and debuggers -------------------------------------------------------------


def test_record_that_gets_its_workers_killed_is_skipped():
    result = run(Splits, "a", options={"at": "2", "fault": "kill"}, workers=1, skip_bad=1)
    assert (dict(result), result.summary.skipped) == ({("a", "1"): 2}, 1)


def test_row_of_a_batch_that_ends_its_workers_is_found(worker_crashes):
    import_or_skip("pyarrow", "parquet")
    with pytest.raises(JobFailed, match=r"a row in the batch from record 0 .*--skip-bad 1 would"):
        run(Rows, write("a.csv", "n\n1\n2\n3\n"), workers=1)
    result = run(Rows, "a.csv", workers=1, skip_bad=1)
    assert (dict(result), result.summary.skipped) == ({"1": 1, "3": 1}, 1)
    worker_crashes.clear()


def test_key_that_gets_its_workers_killed_is_named():
    with pytest.raises(JobFailed, match=r"key '2' of .* memory runs out; --skip-bad 1 would"):
        run(Keys, "a", workers=1)


@pytest.mark.parametrize(("at", "fault"), [("2", "breakpoint"), ("2", "pdb"), ("setup", "pdb")])
def test_debugger_in_a_worker_gets_advice_at_once(at, fault):
    options = ("--set", f"at={at}", "--set", f"fault={fault}", "--set", "log=yes")
    done = command("run", APP, "a", "--out", "out", "--skip-bad", 5, *options)
    assert re.fullmatch(r".*hook_jobs.py, line \d+ starts a debugger.*--on inline.*\n", done.stderr)
    assert (done.returncode, len(list(Path().glob("calls-*")))) == (1, 1)
