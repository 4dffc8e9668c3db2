"""Replica of a dictionary on PySyncObj. It has no external client, so the load generator is in
here.

    python pysyncobj_node.py ADDRESS PARTNER,PARTNER JOURNAL

Reads lines of JSON from standard input and answers each with one: `["status"]` returns the leader;
`["put", CLIENTS, SECONDS, BYTES]`, or `get`, `mix`, `fill`, returns the results of a closed loop
with so many calls, as in loop.go. The process ends at the end of the input.

A get is a command of the log, like a put: reading the local copy would be fast, but possibly stale.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, replicated  # type: ignore[import-not-found, import-untyped, unused-ignore]

KEYS = 10_000


class Replica(SyncObj):  # type: ignore[misc, unused-ignore]
    """Dictionary of keys, replicated through the log."""

    def __init__(self, address: str, partners: list[str], journal: str) -> None:
        # By default a batch waits for the next tick of 100 ms, which limits a client to 10 or 20
        # calls per second. Without this each command is sent at once. The benchmark stops the
        # process while others are measured, which breaks no connection.
        configuration = SyncObjConf(
            journalFile=journal,
            fullDumpFile=f"{journal}.dump",
            appendEntriesUseBatch=False,
            connectionTimeout=3600.0,
        )
        super().__init__(address, partners, configuration)
        self.values: dict[str, bytes] = {}

    @replicated  # type: ignore[untyped-decorator, unused-ignore]
    def put(self, key: str, value: bytes) -> None:
        self.values[key] = value

    @replicated  # type: ignore[untyped-decorator, unused-ignore]
    def get(self, key: str) -> bytes | None:
        return self.values.get(key)


class Load:
    """Load generator that keeps `clients` calls outstanding on a replica: each answer starts the
    next call. `measure` runs it."""

    def __init__(self, replica: Replica, protocol: str, clients: int, size: int) -> None:
        self.replica, self.protocol, self.clients = replica, protocol, clients
        self.value = b"v" * size
        self.random = random.Random(time.monotonic())
        self.took: list[float] = []
        self.done = self.outstanding = self.filled = 0
        self.warm = self.end = 0.0
        self.failed = ""
        self.over = threading.Event()
        self.lock = threading.RLock()
        """Protects the counters, because PySyncObj's thread may already answer calls while
        `measure` is starting the first ones."""

    def measure(self, seconds: float) -> dict[str, Any]:
        begin = time.monotonic()
        self.warm, self.end = begin + seconds / 10, begin + seconds
        self.outstanding = self.clients
        for _ in range(self.clients):
            with self.lock:
                self._submit()
        self.over.wait()
        if self.failed:
            return {"failed": self.failed}
        if self.protocol == "fill":
            return {"done": self.done}
        wall = time.monotonic() - self.warm
        took = sorted(self.took)
        if not took:
            return {"failed": "nothing was done"}
        return {
            "ops": len(took) / wall,
            "p50_ms": took[len(took) // 2] * 1e3,
            "p99_ms": took[len(took) * 99 // 100] * 1e3,
            "max_ms": took[-1] * 1e3,
            "done": self.done,
        }

    def _submit(self) -> None:
        at = time.monotonic()
        over = self.filled >= KEYS if self.protocol == "fill" else at > self.end
        if over or self.failed:
            self.outstanding -= 1
            if not self.outstanding:
                self.over.set()
            return
        number = self.filled if self.protocol == "fill" else self.random.randrange(KEYS)
        self.filled += 1
        key = f"key-{number:012d}"

        write = self.protocol in ("put", "fill") or (
            self.protocol == "mix" and self.random.randrange(10) == 0
        )

        def answered(value: bytes | None, reason: int) -> None:
            with self.lock:
                if reason:
                    self.failed = f"a command failed with reason {reason}"
                elif not write and value != self.value:
                    self.failed = f"{key} has not the value that was put"
                self.done += 1
                if at > self.warm:
                    self.took.append(time.monotonic() - at)
                self._submit()

        if write:
            self.replica.put(key, self.value, callback=answered)
        else:
            self.replica.get(key, callback=answered)


def main(address: str, partners: str, journal: str) -> None:
    replica = Replica(address, partners.split(","), journal)
    for line in sys.stdin:
        command, *rest = json.loads(line)
        if command == "status":
            status = replica.getStatus()
            result: Any = {"leader": str(status["leader"] or "")}
        else:
            clients, seconds, size = rest
            result = Load(replica, command, clients, size).measure(seconds)
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
