"""An interrupted `make test` leaves no process, not even a paused replica or a JVM of Spark."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
from code_rules import ROOT
from mapreduce.spark.spark_cluster import spark_home
from support import WATCHDOG, eventually, is_running, needs_linux

NEVER_ENDS = """
import json, os, pathlib, signal
import psutil
from mapreduce.spark.spark_cluster import SparkCluster
from support import engine

def test_never_ends(tmp_path):
    store = str(tmp_path / "store")
    assert engine("kv", "up", "--dir", store, "--detach").code == 0
    status = json.loads(engine("kv", "status", "--cluster", store, "--json").out)
    psutil.Process(status["replicas"][0]["pid"]).suspend()
    if os.environ["WITH_SPARK"]:
        SparkCluster(tmp_path).start(workers=1)
    pathlib.Path("started").touch()
    signal.pause()
"""


def processes_below(folder):
    """Return all processes whose working directory is in the folder, whoever their parent is."""
    found = psutil.process_iter(["cwd"])
    return [one for one in found if f"{one.info['cwd']}/".startswith(f"{folder}/")]


def kill_group_while_the_supervisor_is_paused(make, number):
    """Linux then sends SIGHUP to the supervisor, since its process group has become an orphan."""
    supervisor = next(
        one for one in psutil.Process(make).children(recursive=True) if os.getpgid(one.pid) != make
    )
    supervisor.suspend()
    eventually(lambda: supervisor.status() == psutil.STATUS_STOPPED)
    os.killpg(make, number)


@needs_linux
@pytest.mark.parametrize(
    ("kill", "number", "with_spark"),
    [
        (os.killpg, signal.SIGINT, ""),
        (os.kill, signal.SIGTERM, ""),
        (os.killpg, signal.SIGKILL, "yes"),
        (kill_group_while_the_supervisor_is_paused, signal.SIGKILL, ""),
    ],
    ids=["Ctrl-C", "make is terminated", "the group is killed", "the supervisor is paused"],
)
def test_interrupted_run_leaves_no_process(kill, number, with_spark, tmp_path):
    spark_home()
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    (tmp_path / ".ci").symlink_to(ROOT / ".ci")
    (tmp_path / "test_planted.py").write_text(NEVER_ENDS)
    (tmp_path / "pytest.ini").write_text(
        f"[pytest]\npythonpath = '{ROOT}/tests/shared' '{ROOT}/tests'\n"
    )
    command = ["make", "-f", ROOT / "Makefile", "test", "TOOLS=", f"PY={sys.executable}"]
    command += ["TEST_WORKERS=1", "PYTEST_ARGS=--basetemp=temp test_planted.py"]
    variables = os.environ | {"WITH_SPARK": with_spark, "MAKEFLAGS": ""}
    make = subprocess.Popen(command, cwd=tmp_path, env=variables, start_new_session=True)
    try:
        eventually(lambda: (tmp_path / "started").exists() or make.poll() is not None)
        assert make.poll() is None
        started = {*processes_below(tmp_path), *psutil.Process(make.pid).children(recursive=True)}
        described = [one.as_dict(["name", "status"]) for one in started if is_running(one)]
        assert "stopped" in [one["status"] for one in described], json.dumps(described)
        assert bool(with_spark) == ("java" in [one["name"] for one in described])
        kill(make.pid, number)
        assert make.wait(WATCHDOG) != 0
        eventually(lambda: not any(map(is_running, started)), "the end of all processes")
    finally:
        for process in processes_below(tmp_path):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        make.wait()
