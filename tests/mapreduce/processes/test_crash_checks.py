"""The harness fails a test in which a process has crashed, although the job has recovered."""

import os
import resource
import signal

import pytest
from harness import checked_workers
from mapreduce.processes.fault_bench import fault_bench
from support import engine

from engine.mapreduce import Job, run

pytestmark = [pytest.mark.processes, pytest.mark.forked_programs]


def crash(pid):
    resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
    os.kill(pid, signal.SIGSEGV)


def crash_worker(bench):
    job = bench.run("wait", "map", FAULT_NO_COPIES=1)
    crash(bench.victim(job).pid)
    bench.check_success(job)


def crash_coordinator(bench):
    job = bench.run("wait", "map", FAULT_NO_COPIES=1)
    bench.victim(job)
    crash(job.pid)
    job.wait()


def crash_worker_and_fail(bench):
    crash_worker(bench)
    raise ZeroDivisionError


def raise_in_worker(bench):
    bench.check_success(bench.run("escape", "map", FAULT_NO_COPIES=1))


@pytest.mark.parametrize(
    ("scenario", "hash_seed", "finding"),
    [
        (crash_worker, "0", "Segmentation fault"),
        (crash_worker_and_fail, "random", "Segmentation fault"),  # new interpreters
        (crash_coordinator, "0", "Segmentation fault"),
        (raise_in_worker, "0", "GeneratorExit"),
    ],
)
def test_crash_in_a_program_fails_the_block(tmp_path, monkeypatch, scenario, hash_seed, finding):
    monkeypatch.setenv("PYTHONHASHSEED", hash_seed)
    with (
        pytest.raises(AssertionError, match=f"(?s)has crashed.*{finding}") as caught,
        fault_bench(tmp_path) as bench,
    ):
        scenario(bench)
    own_failure = ZeroDivisionError if scenario is crash_worker_and_fail else type(None)
    assert type(caught.value.__context__) is own_failure


def test_crash_in_a_child_of_a_command_fails_the_test(tmp_path):
    with pytest.raises(AssertionError, match="has crashed"):
        engine(code="import os; os.wait() if os.fork() else os.abort()", cwd=tmp_path)


def test_crash_in_a_worker_of_this_process_fails_the_block(tmp_path):
    class CrashesOnce(Job):
        def map(self, document, line):
            if not (tmp_path / "crashed").exists():
                (tmp_path / "crashed").touch()
                signal.signal(signal.SIGSEGV, signal.SIG_DFL)  # pytest's handler would print
                crash(os.getpid())
            yield line, 1

    (tmp_path / "text").write_text("a\n")
    with pytest.raises(AssertionError, match="workers have crashed"), checked_workers():
        assert len(list(run(CrashesOnce, tmp_path / "text", workers=1))) == 1
