"""The parts of a job on Spark that need no cluster; `tests/mapreduce/spark/test_spark.py` has
one."""

from __future__ import annotations

import errno
import os
import signal
import socket
import subprocess
import sys
import tarfile
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from support import eventually, import_or_skip, is_running

from engine.errors import ConnectionFailed, NotFoundError, UsageError
from engine.mapreduce import Job, client
from engine.mapreduce.loading.job_loader import find_job_class
from engine.mapreduce.messages import Committed, JobConfig, Map
from engine.mapreduce.request import Request
from engine.mapreduce.spark import cluster_job, supervisor
from engine.mapreduce.spark import messages as spark_messages
from engine.mapreduce.spark.archive import JobArchive
from engine.mapreduce.spark.bootstrap import task_function
from engine.mapreduce.spark.messages import ClusterStatus, TaskReport, TaskSettings, pack, unpack
from engine.mapreduce.spark.session import session_settings
from engine.mapreduce.spark.status import NOTICE_SECONDS, StatusLine
from engine.mapreduce.spark.status_reader import StatusReader
from engine.mapreduce.spark.submitter import explain_failure
from engine.runtime.workers.fresh_process import stop_zygote

JOB = """
from engine.mapreduce import Job

class Words(Job):
    shipped_files = {shipped!r}

    def map(self, document, line):
        from spark_lazy.inner import LATE
        yield LATE, 1

    def reduce(self, key, values):
        yield key, sum(values)
"""


@pytest.fixture
def no_master(monkeypatch):
    """Return a request whose master is a port of this test that accepts no connections."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("in.txt").write_text("a b\n")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        master = f"spark://127.0.0.1:{unused.getsockname()[1]}"
        yield Request("wordcount", ("in.txt",), "out", on=master)
    assert not Path("out").exists()


@pytest.fixture
def installed(monkeypatch):
    """Let the check of the installation find Java and the extra."""
    monkeypatch.setattr("engine.mapreduce.spark.session._check_installation", lambda: None)


# --- refusals ------------------------------------------------------------------------------------


def test_master_that_does_not_answer(no_master, installed):
    with pytest.raises(ConnectionFailed, match=f"No Spark master answers at {no_master.on} "):
        client.run(no_master)


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({"on": "spark://no-port"}, "spark://HOST:PORT"),
        ({"on": "local", "spark_settings": (("spark.a", "1"),)}, "add --on spark://"),
        ({"spark_settings": (("executor.memory", "1g"),)}, "begin with spark"),
        ({"on": "spark"}, "start the job's file with spark-submit"),
        ({"on": "sc://127.0.0.1", "workers": 2}, "cannot limit the cores"),
        ({"spark_settings": (("spark.cores.max", "3"),), "workers": 2}, "needs 2 there"),
        ({"listen": ""}, "others cannot join"),
    ],
)
def test_flags_that_cannot_apply_are_refused(no_master, installed, fields, sentence):
    with pytest.raises(UsageError, match=sentence):
        client.run(no_master._replace(**fields))


@pytest.mark.parametrize(
    ("call", "need"),
    [
        ("fcntl.flock", "lock files"),
        ("os.fsync", "sync files"),
        ("os.pwrite", "change written files"),
        ("os.ftruncate", "change written files"),
        ("os.rename", "rename folders"),
    ],
)
def test_unsuitable_file_system_is_refused_at_the_start(no_master, monkeypatch, call, need):
    def refuse(*arguments):
        raise OSError(errno.ENOTSUP, "Operation not supported")

    with monkeypatch.context() as patch:
        patch.setattr(call, refuse)
        with pytest.raises(UsageError, match=f"of {os.getcwd()} cannot {need} .* give a URL"):
            client.run(no_master)
    assert os.listdir() == ["in.txt"]


def test_missing_extra_is_named(no_master, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyspark", None)
    with pytest.raises(UsageError, match=r"needs pyspark; .* install .*pyspark>="):
        client.run(no_master)


def test_missing_java_is_named(no_master, monkeypatch, tmp_path):
    import_or_skip("pyspark", "spark")
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with pytest.raises(UsageError, match="needs Java 17 or later, and JAVA_HOME"):
        client.run(no_master)


@pytest.mark.parametrize("version", ["3.5.10", "2.4.8-amzn-1"])
def test_old_session_is_refused_before_it_is_used(no_master, version):
    import_or_skip("pyarrow", "spark")
    session = SimpleNamespace(version=version)
    with pytest.raises(UsageError, match=f"version {version}, but jobs need Spark 4 or later"):
        client.run(no_master._replace(on="spark", spark_session=session))


def test_old_package_is_refused_before_java_starts(no_master, monkeypatch):
    monkeypatch.setattr("engine.mapreduce.spark.session._is_on_this_computer", lambda _: True)
    monkeypatch.setattr("engine.mapreduce.spark.session._check_installation", lambda: None)
    Path("old/pyspark").mkdir(parents=True)
    Path("old/pyspark/version.py").write_text("__version__ = '3.5.10'")
    Path("old/pyspark/__init__.py").touch()
    monkeypatch.setenv("PYTHONPATH", os.path.abspath("old"))
    with pytest.raises(UsageError, match=r"pyspark has version 3\.5\.10, but jobs need Spark 4"):
        client.run(no_master)


def test_connect_server_that_does_not_answer(no_master):
    import_or_skip("grpc", "test-extras")
    address = no_master.on.replace("spark://", "sc://") + "/;token=secret"
    with pytest.raises(ConnectionFailed, match="No Spark Connect server answers") as caught:
        client.run(no_master._replace(on=address))
    assert "secret" not in str(caught.value)


@pytest.mark.processes
@pytest.mark.parametrize("on", ["address", "SparkSession.builder.remote(address).getOrCreate()"])
def test_wait_for_a_silent_connect_server_is_reported(tmp_path, on):
    import_or_skip("grpc", "test-extras")
    (tmp_path / "in.txt").write_text("a b\n")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        program = f"""
from pyspark.sql import SparkSession
from engine.mapreduce import run
from engine.mapreduce.spark import status
status.NOTICE_SECONDS, address = 0, "sc://127.0.0.1:{silent.getsockname()[1]}"
run("wordcount", "in.txt", out="out", on={on})
"""
        options = {"cwd": tmp_path, "env": os.environ | {"TMPDIR": str(tmp_path)}, "text": True}
        with subprocess.Popen(
            [sys.executable, "-c", program], stderr=subprocess.PIPE, **options
        ) as process:
            try:
                assert any("Connect server has not answered" in line for line in process.stderr)
            finally:
                process.kill()


def test_workers_limit_the_cores(no_master):
    assert session_settings(no_master._replace(workers=3))["spark.cores.max"] == "3"
    assert "spark.cores.max" not in session_settings(no_master)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("Reason: All masters are unresponsive! Giving up.", "No Spark master answers"),
        (
            "Py4JJavaError: An error occurred while calling o1.x.\n: a.SparkException: aborted\n"
            "\tat a.B.c(B.scala:1)\nCaused by: java.io.IOException: disk is gone\n\tat a.B.d()",
            "Spark cannot run the job: disk is gone; ",
        ),
    ],
)
def test_exception_of_spark_becomes_one_sentence(text, sentence):
    assert sentence in explain_failure(text)
    assert "\n" not in explain_failure(text)


# --- the archive ---------------------------------------------------------------------------------


def write_job(shipped) -> type[Job]:
    Path("job.py").write_text(JOB.format(shipped=shipped))
    return find_job_class(str(Path("job.py").resolve()))


def test_archive_has_the_job_and_nothing_else_of_its_folder(no_master, tmp_path):
    wanted = {"spark_lazy/__init__.py", "spark_lazy/inner.py", "spark_deep.py", "tables/a/b.txt"}
    for name in (*wanted, "unused.py", "secret.txt", "spark_lazy/data.bin"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("from spark_deep import LATE" if "inner" in name else "")
    cls = write_job(("tables",))
    path = JobArchive(cls, b"").write(str(tmp_path)).path
    with tarfile.open(path) as archive:
        names = {member.name for member in archive if member.isfile()}
    prefix = f"files{tmp_path}/"
    shipped = {name.removeprefix(prefix) for name in names if name.startswith("files")}
    assert shipped == {"job.py", *wanted}
    assert any(name.startswith("lib/engine/kernels/words.") and ".so" in name for name in names)
    assert ("lib/isal/__init__.py" in names) == bool(find_spec("isal"))
    assert JobArchive(cls, b"").write(str(tmp_path)).path == path
    Path("tables/a/b.txt").write_text("changed")
    assert JobArchive(cls, b"").write(str(tmp_path)).path != path


def test_shipped_file_must_exist_and_be_relative(no_master, tmp_path):
    with pytest.raises(NotFoundError, match="this shipped file cannot be read"):
        JobArchive(write_job(("missing.txt",)), b"")
    with pytest.raises(UsageError, match="name it relative"):
        JobArchive(write_job((str(tmp_path / "in.txt"),)), b"")


# --- tasks ---------------------------------------------------------------------------------------


def test_task_function_is_unpickled_without_engine():
    cloudpickle = import_or_skip("pyspark.cloudpickle", "spark")
    function = task_function(spark_messages.ArchiveFile("/archive", "digest", "library"), "map")
    script = "import pickle, sys; sys.modules['engine'] = None; pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", script], input=cloudpickle.dumps(function), check=True)


@pytest.mark.parametrize(
    ("sizes", "cores", "lengths"),
    [
        ([], 2, [0]),
        ([0, 0], 2, [1, 1]),
        ([100] * 8, 2, [2, 2, 2, 2]),
        ([(2 << 20) - 1] * 640, 2, [64] * 10),
        ([1000, 1, 1, 1], 2, [1, 3]),
    ],
)
def test_splits_are_grouped_in_order(sizes, cores, lengths):
    splits = [Map(1, task, "a", 0, size, (0, 0, 0), ()) for task, size in enumerate(sizes)]
    groups = cluster_job.group_splits(splits, cores)
    assert [len(group) for group in groups] == lengths
    assert [split for group in groups for split in group] == splits


@pytest.mark.parametrize(
    ("is_native", "cores", "tasks"), [(True, 3, 6), (True, 0, 16), (False, 0, 128)]
)
def test_number_of_tasks_follows_from_input_and_settings(is_native, cores, tasks):
    size = 64 << 10
    splits = [("a", at, at + size, (16 << 20, 0, 0)) for at in range(0, 16 << 20, size)]
    plan = SimpleNamespace(splits=splits, streams=(), job=SimpleNamespace(native=is_native))
    assert len(cluster_job.map_tasks(plan, cores)) == tasks


def test_executor_without_the_shared_folder_says_so(tmp_path):
    arrow = import_or_skip("pyarrow", "spark")
    from engine.mapreduce.spark.tasks import run_tasks

    settings = pack(TaskSettings(str(tmp_path / "out"), str(tmp_path / "out/failure")))
    batch = arrow.record_batch({"number": [0]})
    (answer,) = run_tasks(str(tmp_path), [batch], spark_messages.PROBE, settings, 1024, False)
    report = TaskReport(*unpack(answer["report"][0].as_py()))
    assert report.kind == spark_messages.FAILED
    assert "cannot write to the output (No such file or directory); on Spark" in report.fields[0]


COUNTED = """
import os
from engine.mapreduce import Job

class Counted(Job):
    calls = 0

    def map(self, document, line):
        self.calls += 1
        for name, value in ("pid", os.getpid()), ("calls", self.calls):
            self.increment(name, value)
        yield line, 1
"""


@pytest.mark.processes
def test_tasks_of_one_job_share_a_process_until_it_is_idle(no_master, tmp_path, monkeypatch):
    Path("files").mkdir()
    Path("files/job.py").write_text(COUNTED)
    Path("paths").write_bytes(pack(("/", ())))
    found, folder = os.stat("in.txt"), str(tmp_path)
    split = Map(1, 0, f"{folder}/in.txt", 0, 4, (4, found.st_mtime_ns, found.st_ino), ())

    def run_task(job):
        config = JobConfig(job, "/job.py", (), 1, 1 << 20, "", "", "", 0, 0, "")
        settings = TaskSettings(folder, "", job_config=config)
        call = spark_messages.TaskCall(folder, settings, spark_messages.MAP, [split], folder)
        task = supervisor.TaskSupervisor(lambda *_: "", 0, None)
        counters = dict(Committed(*task.run(call, [0])).job_counters)
        return counters["pid"], counters["calls"]

    monkeypatch.setattr(supervisor, "IDLE_SECONDS", 3600)
    first, _ = run_task(job=1)
    assert run_task(job=1) == (first, 2)
    second, calls = run_task(job=2)
    assert (calls, is_running(first)) == (1, False)
    os.kill(second, signal.SIGKILL)
    monkeypatch.setattr(supervisor, "IDLE_SECONDS", 0)
    third, calls = run_task(job=2)
    assert calls == 1
    eventually(lambda: not psutil.pid_exists(third), "the end of the idle process")
    stop_zygote()


# --- progress ------------------------------------------------------------------------------------


def test_session_that_hides_its_statistics_has_an_unknown_status():
    reader = StatusReader(SimpleNamespace(defaultParallelism=8))
    reader.begin("tag", has_shuffle=True)
    assert not reader.current().is_known
    assert reader.final() == ClusterStatus(cores=8, is_known=False)


def test_notice_appears_once_when_there_is_no_executor(no_master, capsys):
    line = StatusLine(spark_messages.PROBE, no_master, 0)
    for now in (100, 100 + NOTICE_SECONDS - 1):
        line.update(ClusterStatus(), now)
    assert capsys.readouterr().err == ""
    for now in (100 + NOTICE_SECONDS, 1000):
        line.update(ClusterStatus(), now)
    assert capsys.readouterr().err.count("has no executor for this job") == 1


@pytest.mark.parametrize("terminal", [True, False])
def test_progress_shows_phase_and_tasks(no_master, capsys, monkeypatch, terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    monkeypatch.setenv("TERM", "xterm")
    line = StatusLine(spark_messages.MAP, no_master._replace(progress=True, step=(1, 2)), 0)
    line.update(ClusterStatus(cores=2, tasks=4, tasks_done=1), 1)
    line.update(ClusterStatus(cores=1, executors_lost=1, in_last_stage=True, tasks=3), 2)
    line.erase()
    lines = [
        "step 1/2 map  1/4 tasks  3.0 s left  2 cores",
        "step 1/2 reduce  0/3 tasks  1 core  1 executor lost",
    ]
    drawn = "".join(f"\r\x1b[K{one}" for one in [*lines, ""])
    logged = "".join(f"engine: {one}\n" for one in lines)
    assert capsys.readouterr().err == (drawn if terminal else logged)


def test_time_left_counts_down_and_starts_over_in_each_phase(no_master, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    line = StatusLine(spark_messages.MAP, no_master._replace(progress=True), 100)
    for now, reduces, done, expected in [
        (105, False, 0, ""),
        (110, False, 2, "10 s left"),
        (114, False, 2, "6.0 s left"),
        (130, False, 2, ""),  # the estimate was too low
        (133, False, 3, "11 s left"),
        (140, True, 0, ""),
        (143, True, 3, "1.0 s left"),
        (144, True, 4, ""),
    ]:
        line.update(ClusterStatus(cores=2, in_last_stage=reduces, tasks=4, tasks_done=done), now)
        assert capsys.readouterr().err.split("  ")[2:-1] == ([expected] if expected else [])
