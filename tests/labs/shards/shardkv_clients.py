"""Clients of the sharded store's lab tests, which use keys in all shards and know their values."""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence

from labs.kv.kv_cases import check_order, unique_text
from labs.kv.kv_lab import Clerk, ClientThreads
from labs.shards.shardkv_lab import ShardLab

VALUE_BYTES = 20
READ_SECONDS = 2.0
"""Time in which the labs expect a read to end, unless its group is down."""
UNRELIABLE_SECONDS = 15.0
"""Time for a few requests while messages are lost. The lab only requires that they end."""


def check_value(clerk: Clerk, key: str, value: str) -> None:
    found = clerk.get(key)
    assert found == value, f"{key} is {found!r} instead of {value!r}"


class Records:
    """Keys in all shards, written and read by one client."""

    def __init__(self, lab: ShardLab, number: int, size: int = VALUE_BYTES) -> None:
        self.lab, self.clerk = lab, lab.clerk()
        self.values = {key: f"{key} ".ljust(size, ".") for key in lab.keys(number)}
        """Value that each key must have."""
        for key, value in self.values.items():
            self.clerk.put(key, value)

    def in_shards(self, shards: Collection[int]) -> list[str]:
        return [key for key in self.values if self.lab.shard_of(key) in shards]

    def check(self, keys: Collection[str] = ()) -> None:
        """Read these keys, or all."""
        for key in keys or self.values:
            check_value(self.clerk, key, self.values[key])

    def append(self, keys: Collection[str] = ()) -> None:
        """Read these keys, or all, and append to each."""
        for key in keys or self.values:
            check_value(self.clerk, key, self.values[key])
            self.clerk.append(key, "+")
            self.values[key] += "+"

    # --- missing groups ---------------------------------------------------------------------------

    def check_without(self, *groups: int) -> None:
        """Kill groups, check that exactly the keys of the others can be read, and restart the
        groups."""
        lab = self.lab
        lab.kill_groups(*groups)
        threads = self.start_readers([lab.clerk() for _ in range(lab.shards)])
        self.check_readers(threads, groups)
        lab.restart_groups(*groups)
        threads.stop()
        threads.close_clerks()

    def start_readers(self, clerks: Sequence[Clerk]) -> ClientThreads:
        """Let each client read the keys of one shard."""

        def read(clerk: Clerk, me: int, _: threading.Event) -> None:
            for key in self.in_shards([me]):
                check_value(clerk, key, self.values[key])

        return self.lab.start_threads(clerks, read)

    def check_readers(self, threads: ClientThreads, missing: Collection[int]) -> None:
        """Check that all shards are read in time, but those of the missing groups. These must stay
        unread for `READ_SECONDS`, and while another client reads all others again."""
        lab, began, owners = self.lab, self.lab.now(), self.lab.operator.query().owners
        served = {shard for shard, owner in enumerate(owners) if owner not in missing}
        assert 0 < len(served) < len(owners)
        with lab.within(UNRELIABLE_SECONDS if lab.may_be_unlucky() else READ_SECONDS, "reading"):
            lab.until(lambda: threads.failed or served <= threads.results.keys(), "readers")
        self.check(self.in_shards(served))
        lab.run_for(max(0.0, began + READ_SECONDS - lab.now()))
        threads.check()
        assert threads.results.keys() == served, f"{[*threads.results]} were read, not {served}"


class Appenders:
    """Clients that append to a key of their own, each in another shard, until `finish`."""

    def __init__(self, lab: ShardLab, pause: float) -> None:
        self.lab, self.pause, self.keys = lab, pause, lab.keys(lab.shards)
        self.counts = [0] * lab.shards
        """Number of completed appends of each client."""
        self._threads = lab.start_clients(lab.shards, self._append)

    def _append(self, clerk: Clerk, me: int, over: threading.Event) -> None:
        # A first write that is lost before the clerk knows of shards may have an unknown outcome.
        clerk.get(self.keys[me])
        while not over.is_set():
            clerk.append(self.keys[me], unique_text(me, self.counts[me]))
            self.counts[me] += 1
            over.wait(self.pause)

    def await_more(self, number: int = 1) -> None:
        """Wait until each client has completed this many more appends."""
        targets = [count + number for count in self.counts]
        self.lab.until(
            lambda: self._threads.failed or all(map(int.__ge__, self.counts, targets)),
            f"{targets} appends",
        )

    def finish(self) -> None:
        """Stop the clients, and check that each append is present once, in order."""
        self._threads.stop()
        clerk = self.lab.clerk()
        for me, key in enumerate(self.keys):
            check_order(clerk.get(key), me, range(self.counts[me]))
