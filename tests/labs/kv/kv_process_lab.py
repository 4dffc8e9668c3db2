"""Harness of the KV labs on real processes: `engine kv serve`, in real time.

A crash is SIGKILL, and a restarted replica has what is on its disk. All links between replicas and
from clients run through the fault proxy; requests for statuses bypass it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any

from labs.kv.kv_lab import Lab
from raft_group import RaftGroup
from support import WATCHDOG, ci_or_full

from engine.kv.client.store import Store


class RealClock:
    """Real time and ordinary threads, with the interface of `VirtualClock`."""

    now, event = staticmethod(monotonic), threading.Event

    def start(self, function: Callable[[], None]) -> None:
        threading.Thread(target=function, daemon=True).start()


class KvGroup(RaftGroup):
    """Group of key/value replicas, instead of those of the labs' log."""

    def __init__(self, folder: Path, members: int, **how: Any) -> None:
        super().__init__(folder, members, verb="kv", **how)

    def newest_snapshot(self, name: str) -> bytes:
        """Return the content of a replica's newest snapshot, or b"" if it has none."""
        while files := [p for p in self.data_dir(name).rglob("snapshot-*") if not p.suffix]:
            with suppress(FileNotFoundError):  # newer ones have replaced it meanwhile
                return max(files, key=lambda path: path.name).read_bytes()
        return b""


class KvLab(Lab):
    """A store whose replicas are real processes."""

    pause = ci_or_full(Lab.pause, 0.0)

    def __init__(
        self,
        folder: Path,
        seed: int,
        servers: int,
        *,
        unreliable: bool = False,
        snapshot_bytes: int = 0,
        flags: Sequence[str] = (),
        program: str = "engine_cmd.main",
        wait_seconds: float = WATCHDOG,
    ) -> None:
        """`snapshot_bytes` is the labs' maxraftstate, 0 for no snapshots. `program` runs instead of
        `engine`, with additional `flags`."""
        segment = 4096 if snapshot_bytes else 1 << 20
        shape = ("--timing", "labs", "--snapshot-bytes", str(snapshot_bytes))
        flags = (*shape, "--segment-bytes", str(segment), *flags)
        self.snapshot_bytes = snapshot_bytes
        group = KvGroup(folder, servers, seed=seed, flags=flags, program=program)
        super().__init__(group, RealClock(), seed, unreliable=unreliable, wait_seconds=wait_seconds)

    def via(self, source: str) -> dict[str, str]:
        """Return the proxy addresses of all replicas for a client with this name."""
        link, clients = self.proxy.link, self.group.client_address
        return {clients(name): link(source, name, clients(name)) for name in self.names}

    def connect(self, name: str, seconds: float) -> Store:
        return Store(self.endpoints(), timeout=seconds, via=self.via(name))
