"""The measurements of the benchmark. Each gets a new store, whose links have no limit yet."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import combinations
from time import monotonic
from typing import NamedTuple

from engine.waiting import pause, wait_until
from store.links.stores import MEBIBYTE, Client, Command, Engine, LinkedStore, Outcomes

BURST_BYTES = 2000
"""Data has begun to flow when so many bytes arrive within 5 ms."""
QUIET_BYTES, QUIET_SECONDS = 30_000, 0.3
"""The links are quiet when they carry fewer bytes in this time."""
SMALL_VALUE = MEBIBYTE // 8
WATCHED_MAX = 30
"""Number of values of 1 MiB that fit into engine's history."""


class Setting(NamedTuple):
    megabits: float
    round_trip: float
    """In seconds."""
    mebibytes: int
    """Size of the values that a transfer carries."""
    timeout: float
    """Seconds after which a measurement counts as unfinished."""
    outage: float = 0


class Result(NamedTuple):
    """The figures of one measurement. `seconds` is None if it did not finish."""

    seconds: float | None
    elections: int
    failed: int
    unknown: int
    sent_bytes: int = 0
    payload_bytes: int = 0
    bytes_ratio: float | None = None
    time_ratio: float | None = None


class Trial:
    """A running store with a client, and the counters at the start of the measurement."""

    def __init__(self, store: LinkedStore, setting: Setting) -> None:
        self.store, self.setting, self.network = store, setting, store.network
        if setting.round_trip:  # TCP would take a delay that begins later for congestion
            self.network.delay(setting.round_trip)
        store.start(*store.hosts)
        store.leader()
        self.client = Client(store, store.client_host)
        self.client.prepare("write")
        self.begin()

    def fill(self, size: int) -> int:
        """Write values of this size, and return their number."""
        count = self.setting.mebibytes * MEBIBYTE // size
        self.client.prepare("fill", count, size)
        self.late_bytes()  # or the slower follower's copies would count in the measurement
        return count

    def slow_down(self) -> None:
        self.network.limit(self.setting.megabits, self.network.hosts)

    def begin(self) -> None:
        self._elections, self._sent = self.store.elections(), self.network.sent_bytes()
        self._began = monotonic()
        self.deadline = self._began + self.setting.timeout

    def begin_at_first_bytes(self, *hosts: int) -> None:
        """Begin once data arrives at one of these hosts, which leaves out the start of a
        process. Only a burst counts, since heartbeats arrive all the time."""
        counts = [0] * len(hosts)

        def has_burst() -> bool:
            before = counts.copy()
            counts[:] = map(self.network.received_bytes, hosts)
            return any(now - then > BURST_BYTES for then, now in zip(before, counts, strict=True))

        has_burst()
        self.begin()
        elections = self._elections
        wait_until(has_burst, self.setting.timeout, 0.005)
        self.begin()
        self._elections = elections

    def result(self, outcomes: Outcomes | None) -> Result:
        """End the measurement. `outcomes` is None if it did not finish."""
        seconds = monotonic() - self._began if outcomes else None
        _, failed, unknown = outcomes or Outcomes(failed=1)
        sent = self.network.sent_bytes() - self._sent
        return Result(seconds, len(self.store.elections() - self._elections), failed, unknown, sent)

    def late_bytes(self) -> int:
        """Return the bytes that are sent until the links are quiet: those for the slower follower,
        and repeated messages."""
        first = last = self.network.sent_bytes()
        while monotonic() < self.deadline:
            pause(QUIET_SECONDS)
            if (now := self.network.sent_bytes()) - last < QUIET_BYTES:
                break
            last = now
        return last - first

    def rated(self, result: Result, size: int, copies: int, hops: int, serial: int = 0) -> Result:
        """Add the ratios. `copies` of `size` bytes must be sent, and `serial` of them, by default
        all, one after the other. `hops` is the number of round trips that do not count."""
        payload = size * copies
        result = result._replace(payload_bytes=payload, bytes_ratio=result.sent_bytes / payload)
        if result.seconds is None or result.failed:
            return result
        link_seconds = size * (serial or copies) * 8 / (self.setting.megabits * 1e6)
        seconds = result.seconds - hops * self.setting.round_trip
        return result._replace(time_ratio=seconds / link_seconds)


def snapshot(trial: Trial) -> Result:
    store, lagging = trial.store, trial.store.follower()
    store.stop(lagging)
    trial.fill(SMALL_VALUE)
    store.drop_log(trial.client)
    trial.slow_down()
    store.start(lagging)
    trial.begin_at_first_bytes(lagging)
    done = wait_until(lambda: store.INSTALLED in store.log(lagging), trial.setting.timeout, 0.01)
    result = trial.result(Outcomes(1) if done else None)
    return trial.rated(result, store.snapshot_bytes(store.leader()), copies=1, hops=1)


def move(trial: Trial) -> Result:
    """The new group's leader receives the shard, and meanwhile sends it to two followers."""
    store = trial.store
    assert isinstance(store, Engine)
    trial.fill(SMALL_VALUE)
    size, group = store.shard_bytes(), store.other_group()
    trial.slow_down()
    command = Command(store, "shards", "move", 0, group, "--wait")
    trial.begin_at_first_bytes(*store.hosts)
    result = trial.result(command.outcomes(trial.deadline))
    return trial.rated(result, size, copies=3, hops=2, serial=2)


def backup(trial: Trial) -> Result:
    size = trial.fill(SMALL_VALUE) * SMALL_VALUE
    trial.slow_down()
    command = trial.store.start_backup(trial.client)
    trial.begin_at_first_bytes(trial.store.client_host)
    result = trial.result(command.outcomes(trial.deadline))
    file = trial.store.folder / "backup"
    return trial.rated(result, file.stat().st_size if file.exists() else size, copies=1, hops=1)


def requests(name: str, copies: int, hops: int, trial: Trial) -> Result:
    """Run a command of the client on values of 1 MiB. Each request has `hops`."""
    count, client = trial.setting.mebibytes, trial.client
    if copies == 1:
        trial.fill(MEBIBYTE)
    if name.startswith("redis"):  # without TLS, the Redis port serves only its own host
        client = Client(trial.store, trial.store.follower())
        client.prepare("write")
    trial.slow_down()
    trial.begin()
    client.send(name, count, MEBIBYTE)
    outcomes = client.outcomes(trial.deadline)
    hops *= outcomes.requests if outcomes else 0
    result = trial.result(outcomes)
    result = result._replace(sent_bytes=result.sent_bytes + trial.late_bytes())
    return trial.rated(result, count * MEBIBYTE, copies, hops)


def watch(trial: Trial) -> Result:
    """Replay past writes, but no more than the history for watches keeps."""
    trial.setting = trial.setting._replace(mebibytes=min(trial.setting.mebibytes, WATCHED_MAX))
    return requests("watch", 1, 1, trial)


def outage(trial: Trial) -> Result:
    """Cut all links, and time the end of a write that the client repeats meanwhile."""
    trial.slow_down()
    with trial.network.cut(combinations(trial.network.hosts, 2)):
        trial.client.send("write")
        pause(trial.setting.outage)
        trial.begin()
    # Elections and failed attempts are no fault during an outage.
    return Result(trial.result(trial.client.outcomes(trial.deadline)).seconds, 0, 0, 0)


def unreachable_leader(trial: Trial) -> Result:
    """Time a small put and a get, after the link between the client and the leader was cut."""
    trial.slow_down()
    with trial.network.cut([(trial.store.client_host, trial.store.leader())]):
        trial.begin()
        steps = []
        for name in ("put", "get"):
            trial.client.send(name, 1, 100)
            if not (outcomes := trial.client.outcomes(trial.deadline)):
                return trial.result(None)
            steps.append(outcomes)
        return trial.result(Outcomes(*map(sum, zip(*steps, strict=True))))


class Row(NamedTuple):
    title: str
    measure: Callable[[Trial], Result]
    in_etcd: bool = True
    replica_hosts: int = 3


TRANSFERS = {
    "snapshot": Row("snapshot to a lagging replica", snapshot),
    "move": Row("shard move", move, in_etcd=False, replica_hosts=6),
    "backup": Row("backup", backup),
    # A write goes to the leader, and from there to two followers. A read waits for a quorum.
    "put": Row("puts of 1 MiB", partial(requests, "put", 3, 2)),
    "get": Row("gets of 1 MiB", partial(requests, "get", 1, 2)),
    "scan": Row("scan of values of 1 MiB", partial(requests, "scan", 1, 2)),
    "watch": Row("watch of values of 1 MiB", watch),
    "redis-set": Row("SET of 1 MiB at a follower", partial(requests, "redis_set", 3, 2), False),
    "redis-get": Row("GET of 1 MiB at a follower", partial(requests, "redis_get", 1, 2), False),
}
CUTS = {
    "outage": Row("first write after an outage of {outage:g} s", outage),
    "unreachable": Row("put and get without a link to the leader", unreachable_leader),
}
ROWS = TRANSFERS | CUTS
