"""A standalone Spark cluster on 127.0.0.1, from the pip package, whose Python lacks the engine."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import urllib.request
import venv
from pathlib import Path

import psutil
import pytest
from support import IN_CI, ci_or_full, eventually, is_running

PACKAGES = ("pyspark", "py4j", "pyarrow", "pandas", "numpy", "dateutil", "pytz", "tzdata", "six")
"""Packages that PySpark needs for Arrow."""
POLARS = ("polars", "_polars_runtime_32")
JVM_FLAGS = (
    "-XX:TieredStopAtLevel=1 -XX:CompileThresholdScaling=4 -XX:+UseSerialGC -XX:-UsePerfData "
    "-XX:MetaspaceSize=256m -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
)
"""For short-lived JVMs: these flags save more than half of the processor time of their start."""
FREEZE_SURVIVORS = """
import gc, sys

def freeze(phase, info):
    if phase == "stop" and info["generation"] == 2:
        gc.freeze()

if "pyspark.daemon" in sys.orig_argv:
    gc.callbacks.append(freeze)
"""
"""Spark's Python workers collect garbage after each task, which takes longer than a small task.
With this code, a collection skips the objects that survived an earlier one, such as all modules."""
COMPILE_ONCE = """
import _imp, hashlib, marshal, os, sys
from importlib.machinery import SourceFileLoader

def source_to_code(loader, data, path, *more, original=SourceFileLoader.source_to_code, **named):
    if named or "/lib/engine/" not in str(path):
        return original(loader, data, path, *more, **named)
    cached = f"{sys.prefix}/bytecode/{hashlib.sha256(data).hexdigest()}"
    if not os.path.exists(cached):
        with open(new := f"{cached}.{os.urandom(8).hex()}", "wb") as file:
            marshal.dump(original(loader, data, path, *more), file)
        os.rename(new, cached)
    with open(cached, "rb") as file:
        code = marshal.loads(file.read())
    _imp._fix_co_filename(code, path)
    return code

SourceFileLoader.source_to_code = source_to_code
"""
"""Each session unpacks engine into a new folder, and would compile it again. With this code, the
sessions of a cluster share the bytecode of equal sources."""
OPEN_MODULES = [
    f"--add-opens=java.base/{name}=ALL-UNNAMED"
    for name in ("java.nio", "sun.nio.ch", "java.lang", "java.lang.invoke", "java.util")
]
PORTS = ("--host", "127.0.0.1", "--port", "0", "--webui-port", "0")
OLD_SPARK = Path(sys.prefix, "spark-4.0")
"""Folder with the oldest pyspark that is supported, which `make test-spark` installs."""


def spark_home() -> Path:
    """Return the folder of PySpark. Without it or Java the test is skipped, or fails in CI."""
    spec = importlib.util.find_spec("pyspark")
    if spec is None or not shutil.which("java"):
        advice = "Spark needs Java 17 and pip install -e '.[spark]'"
        (pytest.fail if IN_CI else pytest.skip)(advice)
    return Path(spec.origin).parent


def make_python(folder: Path, packages=PACKAGES + POLARS) -> Path:
    """Return the interpreter of a new environment that has links to these packages only."""
    venv.create(folder, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    for spec in filter(None, map(importlib.util.find_spec, packages)):
        source = Path((spec.submodule_search_locations or [spec.origin])[0])
        for path in (source, source.with_suffix(".libs")):
            if path.exists():
                (site / path.name).symlink_to(path)
    if ci_or_full(ci=True, full=False):
        (folder / "bytecode").mkdir()
        (site / "savings.py").write_text(FREEZE_SURVIVORS + COMPILE_ONCE)
        (site / "savings.pth").write_text("import savings")
    return folder / "bin" / "python"


def python_with_extras(folder: Path, *first: Path) -> Path:
    """Return an interpreter with the packages in `first`, and ours without the engine."""
    python = make_python(folder, ())
    site = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    (site / "borrowed.pth").write_text("\n".join(map(str, [*first, sysconfig.get_path("purelib")])))
    return python


class SparkCluster:
    """A master, and workers with one core each. Each process has a process group of its own."""

    def __init__(self, folder: Path, *, has_extras: bool = False, is_old: bool = False) -> None:
        self.home = spark_home()
        self.environment: dict[str, str] = {}
        """Variables with which a program has this cluster's version of pyspark."""
        if is_old:
            if not OLD_SPARK.exists():
                (pytest.fail if IN_CI else pytest.skip)("`make test-spark` installs Spark 4.0")
            self.home, self.environment = OLD_SPARK / "pyspark", {"PYTHONPATH": str(OLD_SPARK)}
        # The home lacks pyspark.zip, which each Python worker would compile and each task reread.
        self._folder, self._jars = folder, folder / "jars"
        self._jars.symlink_to(self.home / "jars")
        make = python_with_extras if has_extras else make_python
        self.python = make(folder / "python", *[OLD_SPARK] * is_old)
        self._processes: list[subprocess.Popen] = []
        self.address = self._page = ""

    def start(self, workers: int) -> None:
        """Start the master and its workers."""
        self._start("master.Master", *PORTS)
        pattern = r"(?s)master at (spark://\S+).*MasterWebUI.* started at (http://\S+)"
        self.address, self._page = self._await_log(pattern)
        for _ in range(workers):
            self._start_worker()

    def start_connect(self) -> str:
        """Start a Spark Connect server, which takes all cores, and return its address."""
        settings = self.settings() | self.event_log_settings()
        settings |= {
            "spark.connect.grpc.binding.address": "127.0.0.1",
            "spark.connect.grpc.binding.port": "0",
            "spark.ui.enabled": "false",
        }
        flags = [f"--conf={name}={value}" for name, value in settings.items()]
        flags += ["--class", "org.apache.spark.sql.connect.service.SparkConnectServer"]
        self._start("SparkSubmit", "--master", self.address, *flags, "spark-internal")
        return "sc://127.0.0.1:{}".format(*self._await_log(r"Connect server started at.*:(\d+)"))

    def _await_log(self, pattern: str) -> tuple[str, ...]:
        """Return the groups of a pattern in the log of the newest process."""
        log = self._folder / f"process-{len(self._processes) - 1}/log"

        def has_started():
            assert self._processes[-1].poll() is None, log.read_text()
            return re.search(pattern, log.read_text())

        return eventually(has_started, pattern).groups()

    def _start_worker(self) -> None:
        """Start a worker, which registers in the background."""
        work = self._folder / f"work-{len(self._processes)}"
        self._start("worker.Worker", "-c", "1", "-m", "1g", "-d", str(work), *PORTS, self.address)

    def _start(self, name: str, *arguments: str) -> None:
        folder = self._folder / f"process-{len(self._processes)}"
        folder.mkdir()
        environment = {name: value for name, value in os.environ.items() if "PYTHON" not in name}
        (core,) = self._jars.glob("spark-core_*")
        environment |= {
            "SPARK_HOME": str(self._folder),
            "SPARK_SCALA_VERSION": core.name.split("_")[1].partition("-")[0],
            "PYSPARK_PYTHON": str(self.python),
            "SPARK_LOCAL_IP": "127.0.0.1",
            "SPARK_LOCAL_DIRS": str(folder),
            "JAVA_TOOL_OPTIONS": f"{JVM_FLAGS} -Djava.io.tmpdir={folder}",
        }
        command = ["java", "-Xmx1g", "-Dspark.master.rest.enabled=false", "-cp", self._jars / "*"]
        command += [*OPEN_MODULES, f"org.apache.spark.deploy.{name}", *arguments]
        with open(folder / "log", "wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(
                command, cwd=folder, env=environment, start_new_session=True, **streams
            )
        self._processes.append(process)

    def settings(self) -> dict[str, str]:
        """Return the settings of a session on this cluster."""
        return {
            "spark.pyspark.python": str(self.python),
            "spark.executor.memory": "512m",
            "spark.default.parallelism": "2",
            "spark.driver.extraJavaOptions": JVM_FLAGS,
        }

    def event_log_settings(self) -> dict[str, str]:
        """Return the settings of a session that writes its events as text, for `logs`."""
        (events := self._folder / "events").mkdir(exist_ok=True)
        names = {"enabled": "true", "dir": str(events), "compress": "false"}
        return {f"spark.eventLog.{name}": value for name, value in names.items()}

    def logs(self) -> dict[str, bytes]:
        """Return the event logs, and the logs of the master, workers, executors and Connect."""
        patterns = ("events/**/*", "process-*/log", "work-*/*/*/std*")
        paths = [path for one in patterns for path in self._folder.glob(one) if path.is_file()]
        return {str(path.relative_to(self._folder)): path.read_bytes() for path in paths}

    def state(self) -> dict:
        """Return the master's own description of its workers and applications."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{self._page}/json/") as answer:
            return json.load(answer)

    def executor_processes(self) -> list[psutil.Process]:
        """Return the executors with their Python workers and tasks."""
        running = [psutil.Process(one.pid) for one in self._processes if one.poll() is None]
        return [child for process in running for child in process.children(recursive=True)]

    def kill_worker_of(self, pid: int) -> None:
        """Kill the worker below which a process runs, with its executor, and delete its disk."""
        above = {process.pid for process in psutil.Process(pid).parents()}
        (number,) = [n for n, process in enumerate(self._processes) if process.pid in above]
        _kill_tree(self._processes[number])
        shutil.rmtree(self._folder / f"process-{number}")

    def kill_executor_of(self, pid: int) -> None:
        """Kill the JVM below which a process runs, which its worker then replaces."""
        next(one for one in psutil.Process(pid).parents() if one.name() == "java").kill()

    def close(self) -> None:
        """Kill all processes, and delete their files."""
        for process in reversed(self._processes):
            if process.poll() is None:
                _kill_tree(process)
        shutil.rmtree(self._folder)


def _kill_tree(process: subprocess.Popen) -> None:
    below = psutil.Process(process.pid).children(recursive=True)
    os.killpg(process.pid, signal.SIGKILL)
    for child in below:  # Spark's Python daemon has a process group of its own
        try:
            child.kill()
        except psutil.NoSuchProcess:
            continue
    process.wait()
    eventually(lambda: not any(map(is_running, below)), description="the end of the executor")
