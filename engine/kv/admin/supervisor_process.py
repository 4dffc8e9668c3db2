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
    """Child process that runs `engine kv up` or `engine raft up`. Its messages are appended to
    `up.log` in the cluster's folder."""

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
                """Path of the log file, and the offset at which this process's messages begin. The
                path is /dev/null if the disk is too full to create the file."""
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
        """Wait for the JSON object that the supervisor prints with `--json`, and return it. It has
        "replicas" if the cluster is serving. Otherwise the process has exited, and the object has
        "error" and "exit_code", or is empty."""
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
