"""Harness of the KV labs on real processes: `engine kv serve`, in real time, with clients.

A crash is SIGKILL, and a restarted replica has what is on its disk. All links between replicas and
from clients run through the fault proxy; operator requests bypass it. One thread drives a lab.
Clients (`Clerk`) use the client library's `Store`, each in a thread of its own if it belongs to
`ClientThreads`.

All operations of clerks are recorded, and `finish` checks them: the history of each key must be
linearizable, where an operation of unknown outcome may or may not have been executed. The search
has no limit, so there is always a verdict. Writes that were reported as not executed must not be
visible.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic, monotonic_ns
from types import MethodType
from typing import Any, Self

from raft_group import RaftGroup
from support import TIME_FACTOR, check_speed, scaled_timeout

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.store import CompareFailed, Store, VersionUnknown
from engine.kv.state.limits import Limits
from engine.replica.client_messages import Status
from engine.sansio import Nanos
from engine.storage.snapshots import HEADER
from engine.testing.simulator.message_faults import LABRPC_UNRELIABLE, NO_FAULTS
from engine.testing.simulator.mutation import Patch
from engine.verify.history import Operation
from engine.verify.linearizable import LINEARIZABLE, UNLIMITED, check
from engine.verify.models import MODELS

CLERK_SECONDS = 120.0
"""Longer than any test case: the labs' clerks retry forever."""
END_SECONDS = 60.0
POLL_SECONDS = 0.01
ENTRY_BYTES = 24
"""Maximum overhead of the codec for an entry's body: numbers, lengths, and the checksum."""
TEST_SECONDS_MAX = 120.0


class RunEnded(Exception):
    """The run was cancelled while the lab was busy."""


class KvGroup(RaftGroup):
    """Group of key/value replicas, instead of those of the labs' log."""

    def __init__(self, folder: Path, members: int, **how: Any) -> None:
        super().__init__(folder, members, verb="kv", **how)


def request_timer(store: Store) -> Callable[[], None]:
    """Return a function that makes the store's latest request time out at once."""
    core: Any = store._connections().direct.core
    submit, latest = core.submit, []

    def submit_and_record(*arguments: Any, **options: Any) -> Any:
        latest[:] = [submit(*arguments, **options)]
        return latest[0]

    def time_out() -> None:
        for request in latest:
            request.deadline = 1

    core.submit = submit_and_record
    return time_out


class Clerk:
    """Client with the return values of the labs' clerks, which records its operations.

    It raises the errors of `Store` after recording them: an operation of unknown outcome as such,
    and one that was not executed in `refused`. It is used by one thread; only `time_out_request` is
    for others.
    """

    def __init__(self, lab: KvLab, name: str, seconds: float, bug: Sequence[Patch]) -> None:
        self.lab, self.name = lab, name
        self.store = Store(lab.endpoints(), timeout=seconds, via=lab.via(name))
        self._closed = False
        self.refused: list[tuple[str, str]] = []
        """(key, value) of writes that were certainly not executed."""
        self.unknown: list[tuple[str, str]] = []
        self.time_out_request = request_timer(self.store)
        connections = self.store._connections()
        for patch in bug:
            for connection in (connections.direct, connections.thread().connection):
                core = connection.core.plain
                make = patch.wrap(getattr(type(core), patch.name))
                setattr(core, patch.name, MethodType(make, core))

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
            self.unknown.append((key, text))
            self.lab.record_operation(model, note)
            raise
        except ConnectionFailed:
            if kind != "get":
                self.refused.append((key, text))
            raise
        self.lab.record_operation(model, note._replace(returned=monotonic_ns(), result=result))
        return result

    def close(self) -> None:
        """Close the store. A second call does nothing."""
        if not self._closed:
            self._closed = True
            self.store.close()


ClientWork = Callable[[Clerk, int, threading.Event], Any]
"""Work of a client: `work(clerk, me, over)`, where `me` is its number, until `over` is set."""


class ClientThreads:
    """Clerks with one thread each, which run `work` until `stop`."""

    def __init__(self, clerks: Sequence[Clerk], work: ClientWork) -> None:
        self.clerks, self.over = list(clerks), threading.Event()
        self.failed: list[BaseException] = []
        self.results: dict[int, Any] = {}
        self._work = work
        self._threads = [
            threading.Thread(target=self._run, args=(me,), daemon=True) for me in range(len(clerks))
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, me: int) -> None:
        try:
            self.results[me] = self._work(self.clerks[me], me, self.over)
        except BaseException as error:
            self.failed.append(error)

    @property
    def ended(self) -> bool:
        return not any(thread.is_alive() for thread in self._threads)

    def stop(self, seconds: float = END_SECONDS) -> dict[int, Any]:
        """Tell the clients to finish, wait for all threads, and return their results by number.
        Raises the first error."""
        self.over.set()
        deadline = monotonic() + scaled_timeout(seconds)
        for thread in self._threads:
            thread.join(max(0.0, deadline - monotonic()))
        if self.failed:
            raise self.failed[0]
        assert self.ended, f"clients have no answer after {seconds} s of a healed network"
        return self.results

    def close_clerks(self) -> None:
        """Close the clerks and their sockets after `stop`."""
        for clerk in self.clerks:
            clerk.close()

    def abort(self) -> None:
        """End all threads at once: their pending requests time out."""
        self.over.set()
        while not self.ended:
            for clerk in self.clerks:
                clerk.time_out_request()
            for thread in self._threads:
                thread.join(POLL_SECONDS)


class KvLab:
    """A store with a number of replicas, as a context manager. AssertionError for every
    violation."""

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
        clerk_bug: Sequence[Patch] = (),
        over: threading.Event | None = None,
    ) -> None:
        """`snapshot_bytes` is the labs' maxraftstate, 0 for no snapshots. `program` runs instead of
        `engine`, with additional `flags`; `clerk_bug` is planted in every clerk. `over` cancels the
        run."""
        segment = 4096 if snapshot_bytes else 1 << 20
        shape = ("--timing", "labs", "--snapshot-bytes", str(snapshot_bytes))
        shape = (*shape, "--segment-bytes", str(segment))
        self.rng = random.Random(seed)
        self.servers, self.snapshot_bytes = servers, snapshot_bytes
        self.over = over or threading.Event()
        self.group = KvGroup(
            folder, servers, seed=seed, flags=(*shape, *flags), factor=TIME_FACTOR, program=program
        )
        self.names, self.proxy = self.group.names, self.group.proxy
        self._clerk_bug = tuple(clerk_bug)
        self._began = monotonic()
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

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            for name in self.names:
                node = self.group.cluster._nodes.get(name)
                if node is not None and node.crashed:
                    error.add_note(f"{name} ended by itself: {node.stderr_text().strip()}")
            self.close()
            return
        self._end_clerks()
        self.group.__exit__(None, None, None)  # raises if a replica has crashed by itself

    def close(self) -> None:
        """Stop the replicas first, and then the clients: some wait as long as a replica runs."""
        self.group.close()
        self._end_clerks()

    def _end_clerks(self) -> None:
        for clerk in self._clerks:  # first, because only this ends the wait for a watch
            clerk.close()
        for threads in self._client_threads:
            threads.abort()
        self._client_threads, self._clerks = [], []

    # --- time ------------------------------------------------------------------------------------

    def now(self) -> float:
        return monotonic() - self._began

    def run_for(self, seconds: float) -> None:
        """Let the time pass."""
        if self.over.wait(seconds):
            raise RunEnded("the run was ended")

    def until(self, condition: Callable[[], Any], seconds: float) -> bool:
        deadline = monotonic() + scaled_timeout(seconds)
        while not condition():
            if monotonic() > deadline:
                return False
            self.run_for(POLL_SECONDS)
        return True

    # --- replicas --------------------------------------------------------------------------------

    def kill(self, *servers: int) -> None:
        """Kill these replicas at once, with SIGKILL."""
        self.group.kill(*[self.names[at] for at in servers])

    def restart(self, *servers: int) -> None:
        """Start replicas from their disks. Running ones are killed first."""
        running = self.group.running()
        self.kill(*[at for at in servers if self.names[at] in running])
        for at in servers:
            if self.over.is_set():
                raise RunEnded("the run was ended")
            self.group.start(self.names[at])

    def statuses(self) -> dict[int, Status]:
        """Return the statuses of all running replicas."""
        statuses = self.group.statuses()
        return {self.names.index(name): status for name, status in statuses.items()}

    def leader(self, among: Sequence[int] = (), seconds: float = 10) -> int:
        """Return the leader of the latest term, of all replicas or of these, once there is one."""
        found = [-1]

        def leads() -> bool:
            statuses = {at: s for at, s in self.statuses().items() if not among or at in among}
            term = max((s.term for s in statuses.values()), default=0)
            found[0] = max((at for at, s in statuses.items() if _is_leader(s, term)), default=-1)
            return found[0] >= 0

        assert self.until(leads, seconds), f"no leader: {self.describe()}"
        return found[0]

    def wait_until_equal(self, *servers: int, seconds: float = 10) -> None:
        """Wait until these replicas, or all, have the same state: equal checksums over all applied
        entries and the responses to them."""

        def same() -> bool:
            statuses = [s for at, s in self.statuses().items() if not servers or at in servers]
            states = {(s.applied, s.commands, s.digest) for s in statuses}
            return len(statuses) == (len(servers) or self.servers) and len(states) == 1

        assert self.until(same, seconds), f"replicas differ: {self.describe()}"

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

    # --- clients ---------------------------------------------------------------------------------

    def endpoints(self) -> list[str]:
        return [self.group.client_address(name) for name in self.names]

    def via(self, source: str) -> dict[str, str]:
        """Return the proxy addresses of all replicas for a client with this name."""
        link, clients = self.proxy.link, self.group.client_address
        return {clients(name): link(source, name, clients(name)) for name in self.names}

    def clerk(self, seconds: float = CLERK_SECONDS) -> Clerk:
        """Create a clerk with this timeout for each request."""
        clerk = Clerk(self, f"c{len(self._clerks)}", scaled_timeout(seconds), self._clerk_bug)
        self._clerks.append(clerk)
        return clerk

    def start_clients(self, count: int, work: ClientWork) -> ClientThreads:
        """Create clerks, and run `work` with each of them in a thread of its own."""
        return self.start_threads([self.clerk() for _ in range(count)], work)

    def start_threads(self, clerks: Sequence[Clerk], work: ClientWork) -> ClientThreads:
        """Run `work` with each of these clerks in a thread of its own."""
        threads = ClientThreads(clerks, work)
        self._client_threads.append(threads)
        return threads

    def configure(self, **limits: int) -> None:
        """Change limits of the store by name."""
        values = [limits.get(name) for name in Limits._fields]
        with Store(self.endpoints(), timeout=scaled_timeout(10)) as store:
            store.run(operations.configure(values))

    # --- sizes -----------------------------------------------------------------------------------

    def log_bytes(self) -> int:
        """Return the size of the longest live log, as the codec might write it at most."""
        sizes = (s.log_bytes + ENTRY_BYTES * (s.last - s.base) for s in self.statuses().values())
        return max(sizes)

    def snapshots(self) -> list[int]:
        """Return the size of each replica's newest snapshot, without the member list and its
        addresses, which the labs' snapshots do not have."""
        found = []
        for name in self.names:
            files = [p for p in self.group.data_dir(name).rglob("snapshot-*") if not p.suffix]
            newest = max(files, default=None, key=lambda path: path.name)
            if newest is not None:
                begin = newest.read_bytes()
                found.append(len(begin) - HEADER.unpack_from(begin)[-2])
        return found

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
        """Check that all histories are linearizable, that replicas are equal, and the labs' time
        limit."""
        self.connect_all()
        self.set_unreliable(False)
        self.wait_until_equal()
        for model, history in self._history.items():
            for result in check(history, MODELS[model], UNLIMITED):
                many = len(result.operations)
                what = f"{result.key}: {many} operations are {result.verdict} for {model}"
                assert result.verdict == LINEARIZABLE, what
        self._check_refused()
        check_speed(self.now(), TEST_SECONDS_MAX, "the test")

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


def _is_leader(status: Status, term: Nanos) -> bool:
    return status.role == "leader" and status.term == term
