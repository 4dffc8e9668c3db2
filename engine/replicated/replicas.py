"""Replicas of a class as child processes of a program: `engine raft up` from Python."""

from __future__ import annotations

import json
import os
import sys
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

from engine import errors
from engine.errors import EngineError, UsageError
from engine.kv.admin.supervisor import open_log, replica_environment
from engine.kv.cluster_config import REPLICAS_MAX, create_directory, unusable_directory_error
from engine.replicated.definition import definition_of
from engine.runtime.forks import process_identity

if TYPE_CHECKING:
    import subprocess

_ERRORS = (errors.UsageError, errors.NotFoundError, errors.ConnectionFailed, errors.RefusedError)


class Replicas:
    """Replicas of a class in a folder, which is created if missing and keeps the object.

    They run from `start` to `close`, or in a `with` or `async with` block, in any thread. A replica
    that exits is restarted, and all end with this process. `replicas` is 3 for a new folder unless
    it is given. The supervisor logs to `up.log` in the folder.
    """

    def __init__(
        self, cls: type, folder: str | os.PathLike[str], replicas: int | None = None
    ) -> None:
        if replicas is not None and (
            type(replicas) is not int or not 1 <= replicas <= REPLICAS_MAX
        ):
            raise UsageError(f"A group has 1 to {REPLICAS_MAX} replicas, not {replicas!r}.")
        if not isinstance(folder, str | os.PathLike) or not folder:
            raise UsageError(f"{folder!r:.60} is no folder: name one for the replicas.")
        self.folder = os.path.abspath(folder)
        self._arguments = [definition_of(cls).import_name(), "--dir", self.folder]
        self._arguments += ["--json"] if replicas is None else ["--json", f"--replicas={replicas}"]
        self._owner = process_identity()
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        """Held while the supervisor is started, so that `close` does not miss it."""
        self._is_closed = False

    def start(self) -> Self:
        """Start the replicas, and return once they have a leader. Raises EngineError."""
        if self._process is not None or self._is_closed:
            raise UsageError("These replicas were started before: create another `Replicas`.")
        from queue import SimpleQueue

        create_directory(self.folder)
        results: SimpleQueue[bytes | OSError] = SimpleQueue()
        threading.Thread(target=self._run, args=(results.put,), daemon=True).start()
        try:
            _check_start(results.get(), self.folder)
        except BaseException:
            self.close()
            raise
        return self

    def _run(self, report: Any) -> None:
        """Run the supervisor, and report its first line. The system ends it with the thread that
        has started it, so this thread stays."""
        import subprocess

        command = [sys.executable, "-P", "-m", "engine_cmd.main", "raft", "up", *self._arguments]
        paths = os.pathsep.join(map(os.path.abspath, sys.path))
        try:
            with self._lock, open_log(os.path.join(self.folder, "up.log")) as log:
                if self._is_closed:
                    report(b"")
                    return
                process = self._process = subprocess.Popen(
                    [*command, "--parent", str(os.getpid())],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    env={**replica_environment(), "PYTHONPATH": paths},
                    start_new_session=True,  # Ctrl-C is for the program, which may still need them
                )
        except OSError as error:
            report(error)
            return
        with process:
            assert process.stdout is not None
            report(process.stdout.readline())

    def close(self) -> None:
        """Stop the replicas and wait for them. In a forked child it does nothing."""
        if self._owner != process_identity():
            return
        with self._lock:
            self._is_closed = True
        if self._process is not None:
            self._process.terminate()
            self._process.wait()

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


def _check_start(line: bytes | OSError, folder: str) -> None:
    """Raise the error that the first line of the supervisor reports, if there is one."""
    if isinstance(line, OSError):
        raise unusable_directory_error(folder, line)
    report = {}
    with suppress(ValueError):
        report = json.loads(line)
    if "replicas" not in report:
        kind = {one.exit_code: one for one in _ERRORS}.get(report.get("exit_code", 1), EngineError)
        raise kind(report.get("error") or f"The replicas did not start: see {folder}/up.log.")
