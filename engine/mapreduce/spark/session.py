"""A program's session on a Spark cluster: starts the driver process, and submits tasks to it."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from engine.errors import ConnectionFailed, JobFailed, UsageError
from engine.extras import install_advice
from engine.mapreduce.planner import HASH_SEED
from engine.mapreduce.request import Request
from engine.mapreduce.spark.messages import (
    DONE,
    STATUS,
    ClusterStatus,
    Submission,
    TaskReport,
    pack,
    receive_all,
    unpack,
)
from engine.storage.files import remove_tree

CONNECT_SECONDS = 10.0

Settings = dict[str, str]

DEFAULT_SETTINGS: Settings = {
    "spark.app.name": "engine",
    "spark.ui.enabled": "false",  # it has no authentication
    "spark.ui.showConsoleProgress": "false",
}
REQUIRED_SETTINGS: Settings = {
    "spark.executorEnv.PYTHONHASHSEED": str(HASH_SEED),
    # It would join small partitions into one task, and run map and reduce as separate jobs.
    "spark.sql.adaptive.enabled": "false",
    # With it, tasks would look for the archive in another folder.
    "spark.sql.artifact.isolation.enabled": "false",
    # Two attempts of a map task may differ in their bytes, and are still interchangeable.
    "spark.sql.shuffle.orderIndependentChecksum.enabled": "false",
    "spark.sql.shuffle.orderIndependentChecksum.enableFullRetryOnMismatch": "false",
}


class Session:
    """A driver process with its JVM. Raises UsageError or ConnectionFailed if it cannot start."""

    def __init__(self, settings: Settings) -> None:
        import subprocess
        import tempfile

        _check_installation()
        self.settings = settings
        self.cores = 0
        """Cores of the executors at the end of the last submission."""
        self.usable = True
        """False once a submission has been interrupted, or Spark itself has failed."""
        if _is_on_this_computer(settings["spark.master"]):
            settings = {"spark.driver.host": "127.0.0.1", **settings}
        self.folder = tempfile.mkdtemp(prefix="engine-spark-")
        """Directory for the archives and Spark's log, until the session is closed."""
        warehouse = {"spark.sql.warehouse.dir": os.path.join(self.folder, "warehouse")}
        environment = os.environ | {"PYTHONHASHSEED": str(HASH_SEED), "TMPDIR": self.folder}
        environment["PYSPARK_DRIVER_PYTHON"] = sys.executable
        java_flags = f'"-Djava.io.tmpdir={self.folder}" {os.environ.get("SPARK_SUBMIT_OPTS", "")}'
        environment["SPARK_SUBMIT_OPTS"] = java_flags  # a killed JVM leaves its files behind
        if "spark.pyspark.python" in settings:  # only spark-submit reads this setting
            environment["PYSPARK_PYTHON"] = settings["spark.pyspark.python"]
        self._connection, theirs = socket.socketpair()
        command = [sys.executable, "-P", "-m", "engine.mapreduce.spark.driver"]
        with theirs, open(os.path.join(self.folder, "log"), "wb") as file:
            log = 2 if "spark.log.level" in settings else file.fileno()
            self._process = subprocess.Popen(
                [*command, str(theirs.fileno()), self.folder],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        self._messages = receive_all(self._connection)
        self._connection.sendall(pack(list((warehouse | settings).items())))

    def submit(
        self, submission: Submission, on_status: Callable[[ClusterStatus], None]
    ) -> tuple[list[TaskReport], ClusterStatus]:
        """Run a Spark job; return its reports and the last status. Raises JobFailed."""
        self.usable = False
        try:
            self._connection.sendall(pack(submission))
        except ConnectionError:
            pass  # the driver has ended, which the loop below reports
        for kind, *fields in self._messages:
            if kind == STATUS:
                on_status(ClusterStatus(*fields[0]))
            elif kind == DONE:
                status = ClusterStatus(*fields[1])
                self.usable, self.cores = True, status.cores
                return [TaskReport(*unpack(report)) for report in fields[0]], status
            else:
                raise JobFailed(fields[0])
        raise JobFailed(
            "Spark's driver process has ended unexpectedly; run the job again with "
            "--conf spark.log.level=WARN, which shows Spark's log."
        )

    def close(self) -> None:
        """Cancel what runs, and wait until the driver process and its JVM have ended."""
        self._connection.shutdown(socket.SHUT_WR)  # also ends the copies of forked processes
        try:
            self._process.wait()
        finally:
            self._connection.close()
        remove_tree(self.folder)


def _check_installation() -> None:
    import importlib.util
    import shutil

    for module in ("pyspark", "pyarrow", "pandas"):
        if importlib.util.find_spec(module) is None:
            raise UsageError(f"--on spark:// needs {module}; {install_advice('spark')}")
    home = os.environ.get("JAVA_HOME")
    if not shutil.which(os.path.join(home, "bin", "java") if home else "java"):
        where = f"JAVA_HOME ({home})" if home else "PATH"
        raise UsageError(
            f"--on spark:// needs Java 17 or later, and {where} has none; "
            "install it (Debian: openjdk-17-jre-headless), or set JAVA_HOME."
        )


def _is_on_this_computer(master: str) -> bool:
    """Return whether the master, or a standby, answers at 127.0.0.1. Raises ConnectionFailed."""
    reason = ""
    for address in _master_addresses(master):
        try:
            with socket.create_connection(address, CONNECT_SECONDS) as connection:
                return bool(connection.getsockname()[0] == "127.0.0.1")
        except (OSError, UnicodeError) as error:
            reason = getattr(error, "strerror", None) or str(error)
    raise ConnectionFailed(
        f"No Spark master answers at {master} ({reason}); start it, or correct --on."
    )


def _master_addresses(master: str) -> list[tuple[str, int]]:
    parts = [one.rpartition(":") for one in master.removeprefix("spark://").split(",")]
    if not all(host and port.isdecimal() and 0 < int(port) < 1 << 16 for host, _, port in parts):
        raise UsageError(f"--on {master}: the address of a Spark master is spark://HOST:PORT.")
    return [(host.strip("[]"), int(port)) for host, _, port in parts]


def session_settings(request: Request) -> Settings:
    """Return the configuration of the Spark session of a request. Raises UsageError."""
    required = REQUIRED_SETTINGS | {"spark.master": request.on}
    if request.workers is not None:
        required["spark.cores.max"] = str(request.workers)
    for name, value in request.spark_settings:
        if not name.startswith("spark."):
            raise UsageError(f"--conf {name}: the names of Spark's settings begin with spark.")
        if required.get(name, value) != value:
            raise UsageError(f"--conf {name}: this job needs {required[name]} there; leave it out.")
    return DEFAULT_SETTINGS | dict(request.spark_settings) | required


# --- reuse of a session --------------------------------------------------------------------------

_idle_session: ContextVar[Session | None] = ContextVar("idle_session", default=None)
_sharing: ContextVar[bool] = ContextVar("sharing", default=False)


@contextmanager
def shared_session() -> Iterator[None]:
    """Let the jobs that this thread runs in the block use one Spark session, which starts once.

    A job with another master or other settings replaces the session.
    """
    token = _sharing.set(True)
    try:
        yield
    finally:
        _sharing.reset(token)
        if not _sharing.get():
            close_idle_session()


def close_idle_session() -> None:
    """Close the session that this thread keeps for its next job, which frees the executors."""
    if session := _take_idle_session():
        session.close()


@contextmanager
def open_session(request: Request) -> Iterator[Session]:
    """Yield a session for one job. It stays open for the next step of a pipeline."""
    settings, session = session_settings(request), _take_idle_session()
    if session is not None and session.settings != settings:
        session.close()
        session = None
    session = session or Session(settings)
    keep = _sharing.get()
    try:
        yield session
        keep |= request.step[0] < request.step[1]
    finally:
        if keep and session.usable:
            _idle_session.set(session)
        else:
            session.close()


def _take_idle_session() -> Session | None:
    session = _idle_session.get()
    _idle_session.set(None)
    return session
