"""The Spark session of a job: the caller's own, or one in a driver process that is started here."""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from engine import errors
from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.extras import install_advice, install_command
from engine.mapreduce.request import MEMORY_BYTES, ClusterFailed, Request
from engine.mapreduce.spark.messages import (
    DONE,
    STATUS,
    ClusterStatus,
    Submission,
    TaskReport,
    pack,
    unpack,
)
from engine.mapreduce.spark.resources import Resources, read_settings
from engine.mapreduce.spark.status import awaiting_connect, notice
from engine.mapreduce.spark.submitter import Submitter, explain_failure, is_connect
from engine.runtime.packets import (
    receive_packet,
    send_packet,
)
from engine.storage.files import remove_tree

__all__ = ["shared_session"]

CONNECT_SECONDS = 10.0
CONNECT_PORT = 15002
_GATEWAY = "PYSPARK_GATEWAY_PORT"
"""Environment variable through which spark-submit tells Python the port of its JVM. That JVM
already has the master and the settings."""

Settings = dict[str, str]

DEFAULT_SETTINGS: Settings = {
    "spark.app.name": "engine",
    "spark.ui.enabled": "false",  # it has no authentication
    "spark.ui.showConsoleProgress": "false",
    "spark.sql.adaptive.enabled": "false",  # it has nothing to adapt, and costs time
    "spark.sql.execution.arrow.maxRecordsPerBatch": "64",  # so that rows can be large
    "spark.sql.shuffle.orderIndependentChecksum.enabled": "false",
    "spark.sql.shuffle.orderIndependentChecksum.enableFullRetryOnMismatch": "false",
}


Result = tuple[list[TaskReport], ClusterStatus]
OnStatus = Callable[[ClusterStatus], None]


class Session:
    """Base class of the two kinds of Spark session: the caller's own, and one in a driver process.

    A later request can reuse the session if its `key` is equal.
    """

    def __init__(self, key: object) -> None:
        self.key = key
        self.cores = 0
        """Number of cores of all executors. It is 0 until `TaskSender.check_executors` has run its
        test task in this session."""
        self.resources = Resources({})
        """Cores and memory according to the session's settings. They are known at the latest after
        `TaskSender.check_executors`."""
        self.warnings: set[str] = set()
        """Warnings that were printed, so that further jobs do not repeat them."""
        self.usable = True
        """False once a submission has been interrupted, or Spark itself has failed."""
        self.folder = tempfile.mkdtemp(prefix="engine-spark-")
        """Directory for the archives and Spark's log, until the session is closed."""

    def submit(self, submission: Submission, on_status: OnStatus) -> Result:
        """Run a Spark job; return its reports and the last status. Raises ClusterFailed."""
        self.usable = False
        reports, status = self._run(submission, on_status)
        self.usable, self.cores = True, status.cores or self.cores
        return [TaskReport(*unpack(report)) for report in reports], status

    def _run(
        self, submission: Submission, on_status: OnStatus
    ) -> tuple[list[bytes], ClusterStatus]:
        raise NotImplementedError

    def close(self) -> None:
        """Delete the session's temporary folder."""
        remove_tree(self.folder)


class CallerSession(Session):
    """A session of the calling program, which stays open and unchanged."""

    def __init__(self, spark: Any) -> None:
        _check_packages("--on spark", "pyarrow", "pandas")
        with _explain_errors(), awaiting_connect(is_connect(spark)):
            self._submitter = Submitter(spark)
        super().__init__(spark)
        self.resources = Resources(self._submitter.resource_settings)

    def _run(
        self, submission: Submission, on_status: OnStatus
    ) -> tuple[list[bytes], ClusterStatus]:
        with _explain_errors():
            return self._submitter.run(submission, on_status)


@contextmanager
def _explain_errors() -> Iterator[None]:
    try:
        yield
    except EngineError:
        raise
    except Exception as error:
        text = explain_failure(f"{type(error).__name__}: {error}")
        text = text.replace("--conf spark.log.level=WARN shows Spark's log", "see Spark's log")
        raise ClusterFailed(text.replace("with --conf ", "in ").replace("=PATH", "")) from error


class DriverSession(Session):
    """A Spark session in a separate driver process with its own JVM, which this object starts and
    ends.

    The constructor raises UsageError or ConnectionFailed if it cannot start.
    """

    def __init__(self, settings: Settings, memory: int) -> None:
        import subprocess

        given, self._is_connect = settings, "spark.remote" in settings
        if self._is_connect:
            _check_connect(settings["spark.remote"])
        else:
            _check_installation()
            if _is_on_this_computer(settings["spark.master"]):
                settings = {"spark.driver.host": "127.0.0.1", **settings}
        super().__init__(given)
        if "spark.master" in settings:
            settings = {"spark.sql.warehouse.dir": f"{self.folder}/warehouse", **settings}
            settings |= Resources(settings).overhead_setting(memory)
        self._connection, theirs = socket.socketpair()
        command = [sys.executable, "-P", "-m", "engine.mapreduce.spark.driver"]
        with theirs, open(os.path.join(self.folder, "log"), "wb") as file:
            log = 2 if "spark.log.level" in settings else file.fileno()
            self._process = subprocess.Popen(
                [*command, str(theirs.fileno()), self.folder],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=_driver_environment(settings, self.folder),
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        send_packet(self._connection, pack(list(settings.items())))

    def _run(
        self, submission: Submission, on_status: OnStatus
    ) -> tuple[list[bytes], ClusterStatus]:
        try:
            send_packet(self._connection, pack(submission))
        except ConnectionError:
            pass  # the driver has ended, which the loop below reports
        with awaiting_connect(self._is_connect) as on_answer:
            while packet := receive_packet(self._connection):
                kind, *fields = unpack(packet)
                on_answer()
                if kind == STATUS:
                    on_status(ClusterStatus(*fields[0]))
                elif kind == DONE:
                    self.resources = Resources(fields[2])
                    return fields[0], ClusterStatus(*fields[1])
                else:
                    raise getattr(errors, fields[0], ClusterFailed)(fields[1])
        raise ClusterFailed(
            "Spark's driver process has ended unexpectedly; run the job again with "
            "--conf spark.log.level=WARN, which shows Spark's log."
        )

    def close(self) -> None:
        """Cancel any running Spark job, and wait for the driver process and its JVM to end."""
        self._connection.shutdown(socket.SHUT_WR)  # also ends the copies of forked processes
        try:
            self._process.wait()
        finally:
            self._connection.close()
        super().close()


def _driver_environment(settings: Settings, folder: str) -> dict[str, str]:
    environment = os.environ | {"TMPDIR": folder}
    environment["PYSPARK_DRIVER_PYTHON"] = sys.executable
    java_flags = f'"-Djava.io.tmpdir={folder}" {os.environ.get("SPARK_SUBMIT_OPTS", "")}'
    environment["SPARK_SUBMIT_OPTS"] = java_flags  # a killed JVM leaves its files behind
    if "spark.pyspark.python" in settings:  # only spark-submit reads this setting
        environment["PYSPARK_PYTHON"] = settings["spark.pyspark.python"]
    of_other_sessions = ["SPARK_REMOTE", "SPARK_CONNECT_MODE_ENABLED"]
    if _active_session() is not None:
        of_other_sessions.append(_GATEWAY)
    return {name: value for name, value in environment.items() if name not in of_other_sessions}


def _check_packages(place: str, *modules: str) -> None:
    from importlib.util import find_spec

    for module in modules:
        if find_spec(module) is None:
            advice = install_advice("spark")
            if module == "grpc":
                advice = f"install it with: {install_command('pyspark[connect]')}"
            raise UsageError(f"{place} needs {module}; {advice}")


def _check_connect(address: str) -> None:
    """Raise an error unless the packages for Spark Connect are installed and its server answers.
    Spark's own client would retry for ten minutes."""
    _check_packages("--on sc://", "pyspark", "pyarrow", "pandas", "grpc")
    place = address.removeprefix("sc://").partition("/")[0].partition(";")[0]  # without a token
    host, _, port = place.rpartition(":") if place[-1:].isdigit() else ("", "", "")
    try:
        peer = (host.strip("[]"), int(port)) if host else (place.strip("[]"), CONNECT_PORT)
        socket.create_connection(peer, CONNECT_SECONDS).close()
    except (OSError, ValueError, OverflowError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise ConnectionFailed(
            f"No Spark Connect server answers at {place} ({reason}); start it, or correct --on."
        ) from None


def _check_installation() -> None:
    import shutil

    _check_packages("--on spark://", "pyspark", "pyarrow", "pandas")
    home = os.environ.get("JAVA_HOME")
    if not shutil.which(os.path.join(home, "bin", "java") if home else "java"):
        where = f"JAVA_HOME ({home})" if home else "PATH"
        raise UsageError(
            f"--on spark:// needs Java 17 or later, and {where} has none; "
            "install it (Debian: openjdk-17-jre-headless), or set JAVA_HOME."
        )


def _is_on_this_computer(master: str) -> bool:
    """Return whether the Spark master, or the first standby that answers, is reached through
    127.0.0.1. Raises ConnectionFailed if none answers."""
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
    defaults, required = DEFAULT_SETTINGS, {"spark.master": request.on}
    if not request.on.startswith("spark://"):
        defaults = {}
        required = {} if request.on == "spark" else {"spark.remote": request.on}
        if request.workers is not None:
            raise UsageError(
                "--workers cannot limit the cores of this Spark session; leave it out."
            )
    elif request.workers is not None:
        required["spark.cores.max"] = str(request.workers)
    for name, value in request.spark_settings:
        if not name.startswith("spark."):
            raise UsageError(f"--conf {name}: the names of Spark's settings begin with spark.")
        if required.get(name, value) != value:
            raise UsageError(f"--conf {name}: this job needs {required[name]} there; leave it out.")
    return defaults | dict(request.spark_settings) | required


# --- the caller's session ------------------------------------------------------------------------


def _active_session() -> Any:
    """Return the session that this program has open, or None."""
    if "pyspark.sql" not in sys.modules:
        return None
    try:
        return sys.modules["pyspark.sql"].SparkSession.active()
    except Exception:  # there is none; the class of the error differs between versions
        return None


def _callers_session(request: Request, settings: Settings) -> Any:
    """Return this program's own Spark session if the request should run in it. Return None if a
    separate driver process must be started."""
    spark = _active_session() if request.spark_session is None else request.spark_session
    if request.on != "spark":
        if spark is None or is_connect(spark) or spark.sparkContext.master != request.on:
            return None
        if not request.spark_settings and request.workers is None:
            return spark
        notice(
            f"this program's own session may hold all cores of {request.on}, and the job then "
            "waits; to use that session, leave out conf and workers."
        )
        return None
    if spark is None:
        return _start_submitted_session(settings, request.memory or MEMORY_BYTES)
    if settings and spark not in _submitted:
        raise UsageError("--conf cannot change a session that is open already; configure that.")
    return spark


_submitted: list[Any] = []


def _start_submitted_session(settings: Settings, memory: int) -> Any:
    """Start the Spark session that spark-submit or `SPARK_REMOTE` has configured for this program.
    It lasts until the program ends."""
    if _GATEWAY not in os.environ and "SPARK_REMOTE" not in os.environ:
        raise UsageError(
            "--on spark takes the session of spark-submit, of SPARK_REMOTE or of this program, and "
            "there is none; start the job's file with spark-submit, or give spark://HOST:PORT."
        )
    _check_packages("--on spark", "pyspark")
    import atexit

    from pyspark.sql import SparkSession

    with _explain_errors():
        if "SPARK_REMOTE" not in os.environ:
            resources = Resources(_submitted_settings() | settings)
            settings = settings | resources.overhead_setting(memory)
        builder = SparkSession.builder
        for name, value in settings.items():
            builder = builder.config(name, value)
        _submitted.append(spark := builder.getOrCreate())
    atexit.register(spark.stop)
    return spark


def _submitted_settings() -> Settings:
    """Return the settings about cores and memory that come from the flags of spark-submit and from
    `spark-defaults.conf`."""
    from pyspark import SparkConf, SparkContext

    SparkContext._ensure_initialized()  # connects to the JVM, without which `SparkConf` is empty
    return read_settings(SparkConf().get)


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
    """Yield a session for one job. Within `shared_session`, it stays open for the next."""
    settings = session_settings(request)
    spark, session = _callers_session(request, settings), _take_idle_session()
    if session is not None and session.key != (settings if spark is None else spark):
        session.close()
        session = None
    if session is None:
        memory = request.memory or MEMORY_BYTES
        session = DriverSession(settings, memory) if spark is None else CallerSession(spark)
    try:
        yield session
    finally:
        if _sharing.get() and session.usable:
            _idle_session.set(session)
        else:
            session.close()


def _take_idle_session() -> Session | None:
    session = _idle_session.get()
    _idle_session.set(None)
    return session
