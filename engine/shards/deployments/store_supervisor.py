"""Supervisor of a sharded store on this machine: restarts the supervisor of a group, or of the
controller, that has died.

Parts are started by several commands (`up`, `join`, the recoveries), each with its own flags, so
they are not all children of this process. It finds them by their records
(`engine.kv.admin.supervisor_record`): a part must run as long as it has one, with the flags in it.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, EngineError, RefusedError
from engine.kv.admin.lifecycle import SignalReceiver
from engine.kv.admin.log_rotation import SUPERVISOR_LOG, rotate_if_large
from engine.kv.admin.supervisor import (
    ChildSupervisor,
    SupervisedReplica,
    last_error_message,
    open_log,
)
from engine.kv.admin.supervisor_process import SupervisorProcess
from engine.kv.admin.supervisor_record import RecordWriter, SupervisorRecord, read_record
from engine.kv.cluster_config import create_directory, lock_directory
from engine.kv.part_list import REMOVED
from engine.kv.store_parts import part_name
from engine.runtime.health import Health
from engine.runtime.stderr_log import log_error
from engine.shards.deployments.store_folders import (
    folder_problem,
    list_parts,
    part_folder,
    supervisor_folder,
)

if TYPE_CHECKING:
    import subprocess


class StoreSupervisor(ChildSupervisor):
    """Supervisor of the parts of the store in a folder. Its children are the parts that it has
    restarted. If `parent` is a pid, they stop when that process exits."""

    def __init__(self, folder: str, parent: int) -> None:
        super().__init__(())
        self.folder, self._parent = folder, parent
        self._records: dict[int, SupervisorRecord] = {}
        self._running: dict[int, int] = {}
        """Pid of the supervisor of each part that has a record and runs."""
        self._parts: list[int] = []
        self._lock_error = ""

    def run(
        self, health: Health, on_started: Callable[[], None], is_up: Callable[[], bool]
    ) -> bool:
        """Supervise until SIGINT or SIGTERM, or until no part has a record and `is_up` returns
        False; return whether a signal has arrived. While another process supervises the store,
        this one stands by, unless it is detached. The working directory changes, so that the
        store's folder may be moved."""
        os.chdir(self.folder)
        with SignalReceiver() as signals, ExitStack() as stack:
            writer = self._take_over(stack)
            on_started()
            while not signals.pop_received() & {signal.SIGINT, signal.SIGTERM}:
                self._read_records()
                if not (self._records or is_up()) or not (writer or self._parent):
                    return False
                seconds = self.check() if writer else 1.0
                if writer:
                    writer.update(self.child_records())
                    rotate_if_large(os.path.join(supervisor_folder("."), SUPERVISOR_LOG))
                health.report(True, self._status())
                self.wait(seconds, signals.wakeup_fd)
                writer = writer or self._take_over(stack)
        return True

    def _take_over(self, stack: ExitStack) -> RecordWriter | None:
        """Become the store's supervisor until `stack` is closed. Return None if it has one, or if
        there is no place for the lock."""
        if not _needs_supervisor("."):
            return None
        try:
            create_directory(own := supervisor_folder("."))
            stack.enter_context(closing(lock_directory(own)))
        except RefusedError:
            return None
        except EngineError as error:  # such as a full disk, on which the store must still serve
            if str(error) != self._lock_error:
                log_error(f"parts that die are not restarted: {error}")
            self._lock_error = str(error)
            return None
        writer = stack.enter_context(closing(RecordWriter(folder=own)))
        writer.update({})
        return writer

    def _read_records(self) -> None:
        """Find the parts that must run. None is left if the store's folder was removed."""
        try:
            self.folder = os.getcwd()
        except FileNotFoundError:
            self._records, self._running = {}, {}
            return
        with suppress(EngineError):  # a damaged `parts.json` leaves the parts as they were
            self._parts = [n for n, one in list_parts(self.folder).items() if one.state != REMOVED]
        records = {part: read_record(self._path(part)) for part in self._parts}
        self._records = {part: one for part, one in records.items() if one and one.arguments}
        self._running = {
            part: one.pid for part, one in self._records.items() if one.is_running(self._path(part))
        }

    def _path(self, part: int) -> str:
        return part_folder(self.folder, part)

    def check(self) -> float:
        """Start the parts that have died, and return the seconds until the next check."""
        own = {0, *[child.pid for child in self.children.values()]}
        needed = [part for part in self._records if self._running.get(part, 0) in own]
        for part in set(needed) - self.children.keys():
            log_error(f"{self._name(part)} has ended, and is restarted")
        self._keep_children(needed)
        return super().check()

    def _watched_pids(self) -> list[int]:
        return list({*super()._watched_pids(), *self._running.values()})

    def _status(self) -> str:
        down = [part_name(part) for part in self._records if part not in self._running]
        running = f"{len(self._records) - len(down)} of {len(self._records)} parts run"
        return running + (f"; down: {', '.join(down)}" if down else "")

    def _spawn(self, number: int, child: SupervisedReplica) -> subprocess.Popen[bytes]:
        import subprocess

        path = self._path(number)
        if problem := folder_problem(self.folder, number):
            raise RefusedError(problem)
        if (record := read_record(path)) is None:
            raise RefusedError("it was stopped meanwhile")
        # The last value of a repeated flag counts. Those of an earlier restart are left out.
        own = {"--dir=": path, "--replicas=": 0, "--parent=": self._parent}
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv", "up", "--only"]
        command += [word for word in record.arguments if not word.startswith(("--only", *own))]
        command += [f"{flag}{value}" for flag, value in own.items()]
        with open_log(os.path.join(path, SUPERVISOR_LOG)) as log:
            child.log_offset = log.tell()
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
                cwd=record.cwd if os.path.isdir(record.cwd) else "/",
                env=self._environment,
                start_new_session=not self._parent,
            )

    def _name(self, number: int) -> str:
        return f"the supervisor of {part_name(number)}"

    def _last_error(self, number: int, child: SupervisedReplica) -> str:
        log = os.path.join(self._path(number), SUPERVISOR_LOG)
        return last_error_message(log, child.log_offset)

    def _on_refusal(self, child: SupervisedReplica, now: float) -> None:
        child.schedule_restart(now)  # the old replicas may still hold their folders and ports


def _needs_supervisor(folder: str) -> bool:
    """Return whether a store has no supervisor, and can get one. If its folder `shards` is missing,
    it is not created, since that would hinder the operator from putting it back."""
    record = read_record(own := supervisor_folder(folder))
    return os.path.isdir(os.path.dirname(own)) and not (record and record.is_running(folder))


def start_in_background(folder: str) -> None:
    """Start the supervisor of a running store in a session of its own, unless the store has one.
    Raises EngineError."""
    if not _needs_supervisor(folder):
        return
    arguments = ["shards", "up", "--dir", folder, "--supervise"]
    supervisor = SupervisorProcess(arguments, supervisor_folder(folder), new_session=True)
    with supervisor.results:
        if not supervisor.results.readline():
            supervisor.process.wait()
            raise ConnectionFailed(f"Their supervisor did not start: see {supervisor.log_path}.")
