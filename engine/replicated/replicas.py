"""Replicas of a class as child processes of a program: `engine raft up` from Python."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from typing import Any, Self

from engine import errors
from engine.arguments import as_integer, as_path, as_seconds, invalid_argument
from engine.errors import EngineError, UsageError
from engine.kv.admin.supervisor_process import SupervisorProcess
from engine.kv.cluster_config import REPLICAS_MAX
from engine.replica.election_timeout import ELECTION_SECONDS
from engine.replicated.definition import definition_of
from engine.runtime.forks import process_identity
from engine.runtime.stderr_log import log_error

_ERRORS = (errors.UsageError, errors.NotFoundError, errors.ConnectionFailed, errors.RefusedError)


class Replicas:
    """Runs the replicas of a class as child processes of this program. Their data is kept in
    `folder`, which is created if missing.

    They run from `start` to `close`, or during a `with` or `async with` block; any thread may start
    them. A replica that exits is restarted, and all of them end when this process ends. Their
    supervisor logs to `up.log` in the folder, and is restarted too if it is killed.

    `replicas` is their number, by default 3 for a new folder. `election_timeout` is the time in
    seconds for which a command may keep the leader busy before another leader is elected.
    """

    def __init__(
        self,
        cls: type,
        folder: str | os.PathLike[str],
        replicas: int | None = None,
        *,
        election_timeout: float | None = None,
    ) -> None:
        if not isinstance(folder, str | bytes | os.PathLike) or not folder:
            raise UsageError(f"{folder!r:.60} is no folder: name one for the replicas.")
        self.folder = os.path.abspath(as_path(folder, "folder"))
        self._arguments = [definition_of(cls).import_name(), "--dir", self.folder, "--json"]
        if replicas is not None:
            self._arguments += [f"--replicas={as_integer(replicas, 'replicas', 1, REPLICAS_MAX)}"]
        if election_timeout is not None:
            seconds, (low, high) = (
                as_seconds(election_timeout, "election_timeout"),
                ELECTION_SECONDS,
            )
            if not low <= seconds <= high:
                expected = f"{low:g} to {high:g} seconds"
                raise invalid_argument("election_timeout", expected, election_timeout)
            self._arguments += [f"--election-timeout={seconds}"]
        self._owner = process_identity()
        self._supervisor: SupervisorProcess | None = None
        self._lock = threading.Lock()
        """Held while the supervisor is started, so that `close` does not miss it."""
        self._is_closed = False

    def start(self) -> Self:
        """Start the replicas, and return once they have a leader. Raises EngineError."""
        if self._supervisor is not None or self._is_closed:
            raise UsageError("These replicas were started before: create another `Replicas`.")
        from queue import SimpleQueue

        results: SimpleQueue[Exception | None] = SimpleQueue()
        threading.Thread(target=self._run, args=(results.put,), daemon=True).start()
        try:
            if error := results.get():
                raise error
        except BaseException:
            self.close()
            raise
        return self

    def _run(self, report: Callable[[Exception | None], None]) -> None:
        """Start the supervisor, call `report` with None or with the error, and then restart the
        supervisor whenever it is killed. This thread must stay alive, because the operating system
        kills the supervisor when the thread that started it ends."""
        try:
            supervisor = self._start_supervisor()
        except Exception as error:
            report(error)
            return
        report(None)
        # A supervisor that is asked to stop, as by `engine raft down`, exits with code 0.
        while supervisor.process.wait() < 0 and not self._is_closed:
            log_error(f"the supervisor of {self.folder} was killed, and is restarted")
            try:
                supervisor = self._start_supervisor()
            except EngineError as error:
                if not self._is_closed:
                    log_error(f"the replicas in {self.folder} stay down: {error}")
                return

    def _start_supervisor(self) -> SupervisorProcess:
        """Start the supervisor, and wait until its replicas have a leader. Raises EngineError."""
        arguments = ["raft", "up", *self._arguments, "--parent", str(os.getpid())]
        paths, supervisor = os.pathsep.join(map(os.path.abspath, sys.path)), None
        with self._lock:
            if not self._is_closed:
                # Ctrl-C is for the program, which may still need the replicas.
                self._supervisor = supervisor = SupervisorProcess(
                    arguments, self.folder, new_session=True, PYTHONPATH=paths
                )
        _check_start(supervisor.read_report() if supervisor else {}, self.folder)
        assert supervisor is not None
        return supervisor

    def close(self) -> None:
        """Stop the replicas, and wait for them to exit. In a forked child of the process that
        created this object, do nothing."""
        if self._owner != process_identity():
            return
        with self._lock:
            self._is_closed = True
        if self._supervisor is not None:
            self._supervisor.stop()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        from engine.replicated.aio import in_thread

        try:
            await in_thread(self.start)
        except BaseException:  # also if the task is cancelled
            self.close()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        from engine.replicated.aio import in_thread

        await in_thread(self.close)


def _check_start(report: dict[str, Any], folder: str) -> None:
    """Raise an EngineError unless the supervisor's start-up `report` shows that the replicas are
    running."""
    if "replicas" not in report:
        kind = {one.exit_code: one for one in _ERRORS}.get(report.get("exit_code", 1), EngineError)
        raise kind(report.get("error") or f"The replicas did not start: see {folder}/up.log.")
