"""Starts the supervisor of a store or a class as a child process, and waits until it serves."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from typing import Any

from engine.kv.admin.log_rotation import SUPERVISOR_LOG
from engine.kv.admin.supervisor import open_log, replica_environment
from engine.kv.cluster_config import create_directory, unusable_directory_error


class SupervisorProcess:
    """`engine kv up` or `engine raft up`, which appends its messages to `up.log` in its folder."""

    def __init__(
        self, arguments: Sequence[str], folder: str, *, new_session: bool, **variables: str
    ) -> None:
        """Start `engine` with these arguments and further environment variables. With `new_session`
        it gets no signals from the terminal. Raises EngineError."""
        import subprocess

        create_directory(folder)
        self.log_path = os.path.join(folder, SUPERVISOR_LOG)
        try:
            with open_log(self.log_path) as log:
                self.log_start = log.name, log.tell()
                """File and position of its first message; /dev/null if the disk is full."""
                self.process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "engine_cmd.main", *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    env=replica_environment() | variables,
                    start_new_session=new_session,
                )
        except OSError as error:
            raise unusable_directory_error(folder, error) from None
        assert self.process.stdout is not None
        self.results = self.process.stdout

    def read_report(self) -> dict[str, Any]:
        """Wait for the object of `--json`, which has "replicas" if they serve. Otherwise the
        process has exited, and the object has "error" and "exit_code", or nothing."""
        with self.results:
            line = self.results.readline()
        report: dict[str, Any] = json.loads(line) if line.startswith(b"{") else {}
        if "replicas" not in report:
            self.process.wait()
        return report

    def stop(self) -> None:
        """Stop the supervisor and its replicas, and wait for them."""
        self.process.terminate()
        self.process.wait()
