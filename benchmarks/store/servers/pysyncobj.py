"""PySyncObj: three Python processes, with the load generator inside the leader."""

from __future__ import annotations

import json
import select
import subprocess
import sys
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from engine.bench.stopwatch import last_lines
from store.servers.base import PEERS, VALUE_BYTES, Servers

ANSWER_SECONDS = 90.0
"""Timeout for an answer from a PySyncObj process; longer than any run takes."""


class PySyncObj(Servers):
    name = "pysyncobj"
    guarantee = (
        "an acknowledged write is in the journals of two of three servers, which are never synced; "
        "a read goes through the log and is linearizable; there is no network client, so the load "
        "runs inside the leader, and the CPU use of the servers includes it"
    )
    busy_when_idle = True  # a fifth of a core, for its timer

    @classmethod
    def unmet_requirements(cls) -> str:
        return "" if find_spec("pysyncobj") else "install pysyncobj (PyPI; extra `peers`)"

    @classmethod
    def build(cls, work: Path) -> Path:
        return PEERS / "pysyncobj_node.py"

    def server(self, number: int) -> list[str]:
        partners = ",".join(a for n, a in enumerate(self.addresses) if n != number)
        journal = str(self.folder / f"n{number}.journal")
        return [sys.executable, str(self.load), self.addresses[number], partners, journal]

    def spawn(self, number: int) -> subprocess.Popen[Any]:
        with open(self.folder / f"{number}.log", "ab") as log:
            return subprocess.Popen(
                self.server(number), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
            )

    def _request(self, number: int, *command: object) -> dict[str, Any]:
        process = self.processes[number]
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps(command).encode() + b"\n")
        process.stdin.flush()
        ready, _, _ = select.select([process.stdout], [], [], ANSWER_SECONDS)
        assert ready, f"{self.name}: no answer to {command[0]} within {ANSWER_SECONDS:g} s"
        answer = process.stdout.readline()
        log = self.folder / f"{number}.log"
        assert answer, f"{self.name} ended: {last_lines(log)}"
        return dict(json.loads(answer))

    def leader(self) -> int | None:
        """Return the leader once all three agree on it."""
        known = {self._request(number, "status")["leader"] for number in self.processes}
        leader = known.pop()
        return self.addresses.index(leader) if leader and not known else None

    def run(self, protocol: str, clients: int, seconds: float) -> dict[str, Any]:
        return self._request(self.at, protocol, clients, seconds, VALUE_BYTES)

    @classmethod
    def version(cls) -> str:
        return metadata.version("pysyncobj")
