"""Common part of the KV labs on real processes (`kv_process_lab`) and in the simulator
(`kv_simulated_lab`): clerks, partitions, and the final checks.

One thread drives a lab. Clients (`Clerk`) use the client library's `Store`, each in a thread of its
own if it belongs to `ClientThreads`.

All operations of clerks are recorded, and `finish` checks them: the history of each key must be
linearizable, where an operation of unknown outcome may or may not have been executed. The search
has no limit, so there is always a verdict. Writes that were reported as not executed must not be
visible.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic_ns
from typing import Any, Self

from support import check_speed

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.store import CompareFailed, Store, VersionUnknown
from engine.kv.state.limits import by_position
from engine.storage.snapshots import HEADER
from engine.testing.simulator.message_faults import LABRPC_UNRELIABLE, NO_FAULTS
from engine.verify.history import Operation
from engine.verify.linearizable import LINEARIZABLE, UNLIMITED, check
from engine.verify.models import MODELS

POLL_SECONDS = 0.01
ENTRY_BYTES = 24
"""Maximum overhead of the codec for an entry's body: numbers, lengths, and the checksum."""
TEST_SECONDS_MAX = 120.0


class Clerk:
    """Client with the return values of the labs' clerks, which records its operations.

    It raises the errors of `Store` after recording them: an operation of unknown outcome as such,
    and one that was not executed in `refused`. One thread uses it, and any may close it.
    """

    def __init__(self, lab: Lab, name: str, store: Store) -> None:
        self.lab, self.name, self.store = lab, name, store
        self.close = store.close
        self.refused: list[tuple[str, str]] = []
        """(key, value) of writes that were certainly not executed."""

    # --- the labs' first store -------------------------------------------------------------------

    def get(self, key: str) -> str:
        """Return the value, or "" if the key does not exist."""

        def request() -> str:
            found = self.store.get(key)
            return "" if found is None else found.value.decode()

        return str(self._do("append", "get", key, (), request))

    def put(self, key: str, value: str) -> None:
        self._do("append", "put", key, value, lambda: self.store.put(key, value))

    def append(self, key: str, value: str) -> None:
        self._do("append", "append", key, value, lambda: self.store.append(key, value))

    def append_old(self, key: str, value: str) -> str:
        """Append and return the previous value, in one transaction."""
        name, text = key.encode(), value.encode()
        both = [commands.get(name), commands.append(name, text)]

        def request() -> str:
            found = self.store.txn([], both).answers[0]
            return found[2].decode() if found[0] == commands.OK else ""

        return str(self._do("append", "append", key, value, request))

    # --- with versions ---------------------------------------------------------------------------

    def get_version(self, key: str) -> tuple[str, int]:
        """Return (value, version), or ("", 0) if the key does not exist."""

        def request() -> tuple[str, int] | None:
            found = self.store.get(key)
            return None if found is None else (found.value.decode(), found.version)

        return self._do("versioned", "get", key, (), request) or ("", 0)

    def put_version(self, key: str, value: str, version: int) -> str:
        """Return "ok", "version", "nokey", or "maybe"."""

        def request() -> str:
            try:
                self.store.put_version(key, value, version)
            except CompareFailed:
                return "version"
            except NotFoundError:
                return "nokey"
            except VersionUnknown:
                return "maybe"
            return "ok"

        return str(self._do("versioned", "put", key, (value, version), request))

    # --- recording --------------------------------------------------------------------------------

    def _do(self, model: str, kind: str, key: str, what: Any, request: Callable[[], Any]) -> Any:
        began = monotonic_ns()
        note = Operation(self.name, kind, key, what, began)
        text = what[0] if model == "versioned" and what else what
        try:
            result = request()
        except OutcomeUnknown:
            self.lab.record_operation(model, note)
            raise
        except ConnectionFailed:
            if kind != "get":
                self.refused.append((key, text))
            raise
        self.lab.record_operation(model, note._replace(returned=monotonic_ns(), result=result))
        return result


ClientWork = Callable[[Clerk, int, threading.Event], Any]
"""Work of a client: `work(clerk, me, over)`, where `me` is its number, until `over` is set."""


class ClientThreads:
    """Clerks with one thread each, which run `work` until `stop`."""

    def __init__(self, lab: Lab, clerks: Sequence[Clerk], work: ClientWork) -> None:
        self.clerks, self.over = list(clerks), lab.clock.event()
        self.failed: list[BaseException] = []
        """Errors of the clients that were not raised yet."""
        self.results: dict[int, Any] = {}
        self._lab, self._work, self._running = lab, work, set(range(len(clerks)))
        for me in range(len(clerks)):
            lab.clock.start(partial(self._run, me))

    def _run(self, me: int) -> None:
        try:
            self.results[me] = self._work(self.clerks[me], me, self.over)
        except BaseException as error:
            self.failed.append(error)
        finally:
            self._running.remove(me)

    @property
    def ended(self) -> bool:
        return not self._running

    def stop(self) -> dict[int, Any]:
        """Tell the clients to finish, wait for all threads, and return their results by number.
        Raises the first error."""
        self.over.set()
        self._lab.until(lambda: self.ended or self.failed, "the end of all clients")
        self.check()
        return self.results

    def check(self) -> None:
        """Raise the first error of a client, once."""
        failed, self.failed = self.failed, []
        if failed:
            raise failed[0]

    def close_clerks(self) -> None:
        """Close the clerks and their sockets."""
        for clerk in self.clerks:
            clerk.close()

    def abort(self) -> None:
        """End all threads at once: their clerks are closed, so pending requests fail."""
        if not self.ended:
            earlier = self.failed[:]
            self.over.set()
            self.close_clerks()
            self._lab.until(lambda: self.ended, "the end of aborted clients")
            self.failed = earlier


class Lab:
    """A store with a number of replicas, as a context manager. AssertionError for every violation.

    `group` has the replicas, like a `ReplicaGroup`, and `clock` the time and the threads, like a
    `VirtualClock`. A wait fails after `wait_seconds`.
    """

    is_simulated = False
    pause = 0.015
    """Seconds between two operations of a client under load."""

    def __init__(
        self, group: Any, clock: Any, seed: int, *, unreliable: bool, wait_seconds: float
    ) -> None:
        self.group, self.clock, self.wait_seconds = group, clock, wait_seconds
        self.names, self.proxy, self.servers = group.names, group.proxy, len(group.names)
        self.rng = random.Random(seed)
        self._began = clock.now()
        self._unreliable = unreliable
        self._sides: dict[str, int] = {}
        """Partition of each replica, and of clerks that are confined to one. All others reach every
        replica."""
        self._cuts: set[tuple[str, str]] = set()
        self._clerks: list[Clerk] = []
        self._client_threads: list[ClientThreads] = []
        self._history: dict[str, list[Operation]] = {model: [] for model in MODELS}
        self.measurements: list[str] = []
        """Figures that are shown even if nothing failed."""

    def __enter__(self) -> Self:
        try:
            self.set_unreliable(self._unreliable)
            self.restart(*range(self.servers))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        try:
            self._end_clerks()
        finally:
            self.group.__exit__(*error)  # raises if a replica has crashed by itself

    def close(self) -> None:
        """End all clients and replicas."""
        self.__exit__()

    def _end_clerks(self) -> None:
        for threads in self._client_threads:
            threads.abort()
        for clerk in self._clerks:
            clerk.close()
        self._client_threads, self._clerks = [], []

    # --- time ------------------------------------------------------------------------------------

    def now(self) -> float:
        return float(self.clock.now() - self._began)

    def run_for(self, seconds: float) -> None:
        """Let the time pass."""
        self.clock.event().wait(seconds)

    def until(self, condition: Callable[[], Any], description: str) -> None:
        """Let the time pass until a condition holds."""
        deadline = self.now() + self.wait_seconds
        while not condition():
            assert self.now() < deadline, f"timed out waiting for {description}: {self.describe()}"
            self.run_for(POLL_SECONDS)

    def check_time(self, began: float, limit: float, label: str) -> None:
        """Check that at most `limit` seconds have passed: always in the simulator, and on real
        processes in a soak."""
        seconds = self.now() - began
        if self.is_simulated:
            assert seconds <= limit, f"{label} took {seconds:.3g} s; the limit is {limit:.3g} s"
        check_speed(seconds, limit, label)

    # --- replicas --------------------------------------------------------------------------------

    def kill(self, *servers: int) -> None:
        """Kill these replicas at once, with SIGKILL."""
        self.group.kill(*[self.names[at] for at in servers])

    def restart(self, *servers: int) -> None:
        """Start replicas from their disks. Running ones are killed first."""
        running = self.group.running()
        self.kill(*[at for at in servers if self.names[at] in running])
        for at in servers:
            self.group.start(self.names[at])

    def statuses(self) -> dict[int, Any]:
        """Return the statuses of all running replicas."""
        statuses = self.group.statuses()
        return {self.names.index(name): status for name, status in statuses.items()}

    def leader(self, among: Sequence[int] = ()) -> int:
        """Return the leader of the latest term, of all replicas or of these, once there is one."""
        found = [-1]

        def leads() -> bool:
            statuses = {at: s for at, s in self.statuses().items() if not among or at in among}
            term = max((s.term for s in statuses.values()), default=0)
            leaders = [at for at, s in statuses.items() if (s.role, s.term) == ("leader", term)]
            found[0] = max(leaders, default=-1)
            return found[0] >= 0

        self.until(leads, "a leader")
        return found[0]

    def wait_until_equal(self, *servers: int) -> None:
        """Wait until these replicas, or all, have applied the same number of entries, and check
        that they have the same state: equal checksums over the entries and the responses."""

        def same() -> bool:
            statuses = [s for at, s in self.statuses().items() if not servers or at in servers]
            states = {(s.applied, s.commands, s.digest) for s in statuses}
            assert len(states) == len({s.applied for s in statuses}), f"digests differ: {states}"
            return len(statuses) == (len(servers) or self.servers) and len(states) == 1

        self.until(same, "equal replicas")

    def describe(self) -> str:
        """Describe all running replicas, for an error message."""
        return "; ".join(
            f"{self.names[at]}: {s.role} of term {s.term}, log {s.base} to {s.last}, applied "
            f"{s.applied}, revision {s.commands}, digest {s.digest:08x}"
            for at, s in self.statuses().items()
        )

    # --- network ---------------------------------------------------------------------------------

    def partition(self, *sides: Sequence[int]) -> None:
        """Partition the replicas into these sides. Clerks reach all of them, except for those of
        `restrict_clerk`."""
        of = {self.names[at]: side for side, those in enumerate(sides) for at in those}
        clerks = {name: side for name, side in self._sides.items() if name not in self.names}
        self._sides = of | clerks
        self._cut()

    def partition_at_random(self) -> None:
        sides: tuple[list[int], list[int]] = ([], [])
        for at in range(self.servers):
            sides[self.rng.randrange(2)].append(at)
        self.partition(*sides)

    def restrict_clerk(self, clerk: Clerk, side: int) -> None:
        """Let a clerk reach only one side of a `partition`, until `connect_all`."""
        self._sides[clerk.name] = side
        self._cut()

    def connect_all(self) -> None:
        self._sides = {}
        self._cut()

    def _cut(self) -> None:
        cuts = {
            (source, name)
            for source in self._sides
            for name in self.names
            if source != name and self._sides[source] != self._sides.get(name, self._sides[source])
        }
        for pair in cuts - self._cuts:
            self.proxy.cut(*pair)
        for pair in self._cuts - cuts:
            self.proxy.heal(*pair)
        self._cuts = cuts

    def set_unreliable(self, unreliable: bool) -> None:
        """Use labrpc's unreliable network: a tenth of requests and responses is lost, and requests
        are delayed."""
        self.proxy.set_message_faults("*", "*", LABRPC_UNRELIABLE if unreliable else NO_FAULTS)
        self._unreliable = unreliable

    def may_be_unlucky(self) -> bool:
        """Return whether a fresh seed decides which messages are lost. A client doubles its timeout
        after losses, so one seed in a hundred then misses a limit of a few seconds."""
        return self._unreliable and "ENGINE_FIRST_SEED" in os.environ

    # --- clients ---------------------------------------------------------------------------------

    def endpoints(self) -> list[str]:
        return [self.group.client_address(name) for name in self.names]

    def connect(self, name: str, seconds: float) -> Store:
        """Return a client with this name, and this timeout for each request."""
        raise NotImplementedError

    def clerk(self, seconds: float | None = None) -> Clerk:
        """Create a clerk with this timeout for each request. Without one it retries as long as the
        lab waits."""
        name = f"c{len(self._clerks)}"
        self._clerks.append(Clerk(self, name, self.connect(name, seconds or self.wait_seconds)))
        return self._clerks[-1]

    def start_clients(self, count: int, work: ClientWork) -> ClientThreads:
        """Create clerks, and run `work` with each of them in a thread of its own."""
        return self.start_threads([self.clerk() for _ in range(count)], work)

    def start_threads(self, clerks: Sequence[Clerk], work: ClientWork) -> ClientThreads:
        """Run `work` with each of these clerks in a thread of its own."""
        threads = ClientThreads(self, clerks, work)
        self._client_threads.append(threads)
        return threads

    def configure(self, **limits: int) -> None:
        """Change limits of the store by name."""
        with self.clerk().store as store:
            store.run(operations.configure(by_position(limits)))

    # --- sizes -----------------------------------------------------------------------------------

    def log_bytes(self) -> int:
        """Return the size of the longest live log, as the codec might write it at most."""
        sizes = (s.log_bytes + ENTRY_BYTES * (s.last - s.base) for s in self.statuses().values())
        return max(sizes)

    def snapshots(self) -> list[int]:
        """Return the size of each replica's newest snapshot, without the member list and its
        addresses, which the labs' snapshots do not have."""
        files = filter(None, map(self.group.newest_snapshot, self.names))
        return [len(data) - HEADER.unpack_from(data)[-2] for data in files]

    def disk_bytes(self) -> int:
        """Return the size of all files on the fullest disk."""
        return max(status.disk_bytes for status in self.statuses().values())

    # --- final checks -----------------------------------------------------------------------------

    def record_operation(self, model: str, operation: Operation) -> None:
        """Record an operation; may be called by any thread."""
        self._history[model].append(operation)

    def operations(self, model: str) -> list[Operation]:
        return list(self._history[model])

    def finish(self) -> None:
        """Check that no client has failed, that replicas are equal, that all histories are
        linearizable, and the labs' time limit. It also follows a case that has failed. Every check
        runs, and their errors are chained."""
        _call_all(
            lambda: self.check_time(0, TEST_SECONDS_MAX, "the test"),
            *[step for threads in self._client_threads for step in (threads.check, threads.abort)],
            self._check_replicas,
            self._check_refused,
            self._check_histories,
        )

    def _check_replicas(self) -> None:
        """End all faults, restart replicas that are down, and compare their states."""
        self.connect_all()
        self.proxy.heal()
        self.set_unreliable(False)
        running = self.group.running()
        self.restart(*[at for at, name in enumerate(self.names) if name not in running])
        self.wait_until_equal()

    def _check_histories(self) -> None:
        for model, history in self._history.items():
            for result in check(history, MODELS[model], UNLIMITED):
                many = len(result.operations)
                what = f"{result.key}: {many} operations are {result.verdict} for {model}"
                assert result.verdict == LINEARIZABLE, what

    def _check_refused(self) -> None:
        """Check that writes reported as not executed are not visible. Values are unique, so any
        read shows it."""
        refused = {one for clerk in self._clerks for one in clerk.refused}
        for operation in (o for one in self._history.values() for o in one if o.kind == "get"):
            result = operation.result or ""
            for key, value in refused if operation.returned else ():
                there = value in result if isinstance(result, str) else value == result[0]
                what = f"{value!r} of {key} was reported as not applied, but is in {operation}"
                assert not (there and value and key == operation.key), what


def _call_all(first: Callable[[], None], *others: Callable[[], None]) -> None:
    """Call all functions, and chain their errors. An `ExitStack` would drop the error that the
    caller is handling."""
    try:
        first()
    finally:
        if others:
            _call_all(*others)
