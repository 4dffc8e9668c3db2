"""The store of this project: `engine kv up`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, ClassVar

from harness import HERE

from stores.base import Store, build_c, wait_until


class EngineStore(Store):
    name = "ours"
    packages: Path | None = None
    """Folder with the packages that it runs instead of the installed ones."""
    up_options: ClassVar[tuple[str, ...]] = ()
    guarantee = (
        "an acknowledged write is on the disks of two of three replicas; a retried write is "
        "applied once; reads are linearizable"
    )

    @classmethod
    def build(cls, work: Path) -> Path:
        return build_c(work / "load", HERE / "load.c")

    def start(self) -> None:
        options = ("--detach", "--json", "--no-restart", *self.up_options)
        started = self._engine("up", "--dir", str(self.folder), *options)
        assert "replicas" in started, f"the store did not start: {started}"

    def _engine(self, *words: str) -> Any:
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv", *words]
        env = {**os.environ, "PYTHONPATH": str(self.packages)} if self.packages else None
        # An interruption waits for the command, since `down` misses a store that is starting.
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = subprocess.Popen(command, cwd=self.packages, env=env, process_group=0, **pipes)
        try:
            out, errors = process.communicate()
        except (KeyboardInterrupt, SystemExit):
            process.communicate()
            raise
        assert out, f"{command}: {errors}"
        return json.loads(out)

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = self._engine("status", "--cluster", str(self.folder), "--json")
        return found

    def find_leader(self) -> None:
        found = wait_until("a leader", lambda: (s := self.status()).get("leader") and s)
        self.replicas = [one for one in found["replicas"] if one["reachable"]]
        self.pids = [one["pid"] for one in self.replicas]
        self.leader = next(one for one in self.replicas if one["id"] == found["leader"])

    def all_caught_up(self) -> bool:
        up = [one for one in self.status()["replicas"] if one["reachable"]]
        return len(up) == 3 and len({one["applied"] for one in up}) == 1

    @property
    def leader_address(self) -> str:
        return str(self.leader["client"])

    @property
    def leader_pid(self) -> int:
        return int(self.leader["pid"])

    def close(self) -> None:
        self._engine("down", "--dir", str(self.folder), "--json")
