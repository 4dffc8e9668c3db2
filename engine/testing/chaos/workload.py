"""Clients and watchers that use a store through the proxy and record what they see.

Some clients may use every replica. One client is pinned to each replica, to see the responses of a
replica that the others cannot reach. A few clients share each key set, because the cost of checking
a history grows with the number of overlapping operations.
"""

from __future__ import annotations

import random
import threading
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from time import monotonic_ns
from typing import TYPE_CHECKING

from engine.errors import EngineError, NoSpaceError, NotFoundError, OutcomeUnknown
from engine.kv.client.store import Compacted, CompareFailed, Store, VersionUnknown, WatchStream
from engine.kv.sharding import ShardedEndpoints, shard_of
from engine.runtime.health import start_thread
from engine.testing.chaos.generator import (
    PREFIX,
    READS,
    SET_TYPES,
    GeneratedOperation,
    KeySet,
    choose_operation,
    read_whole_set,
    stored_text,
    with_raw_response,
)
from engine.testing.chaos.invariants import Undecided, Violation, WatchChecker, WrongData
from engine.verify.history import Operation

if TYPE_CHECKING:
    from engine.testing.chaos.nemesis import Nemesis

CLIENTS_PER_GROUP_MAX = 5
"""Maximum number of clients that share key sets."""
SETS_PER_GROUP = ("registers", "registers", "text", "text", "versions")
"""Types of the key sets that a group of clients uses at a time."""
UNPINNED_SECONDS, PINNED_SECONDS = 4.0, 0.3
"""Request timeouts of a client that may use every replica, and of one that is pinned to a single
replica. The former soon finds a replica that responds."""
PINNED_READ_SHARE = 0.5
"""Probability that a client that is pinned to one replica reads its whole key set instead of a
random operation. These reads detect stale data at a replica that is cut off."""
UNKNOWN_WRITES_MAX = 8
"""Number of writes of unknown outcome after which a key set ends early: each may double the cost of
checking its history."""
PAUSE_SECONDS = 0.008
POLL_SECONDS = 0.1
MAYBE = "maybe"
"""Result of a `put_version` that may have been executed."""


class SharedState:
    """The state that clients, watchers and the checker share. Any thread may use it.

    The first violation ends the run. Each shard has its own revisions; a store that is not sharded
    counts as one shard.
    """

    def __init__(
        self,
        client_groups: int,
        stop_event: threading.Event,
        nemesis: Nemesis,
        shard_count: int = 1,
    ) -> None:
        """`stop_event` ends all threads; `nemesis` knows whether there is a partition."""
        self.lock = threading.RLock()
        self.stop_event = stop_event
        self.violations: list[Violation] = []
        self.undecided: list[Undecided] = []
        """One error for each history that could not be checked. These errors do not end the run."""
        self.thread_errors: list[BaseException] = []
        """Unexpected errors in threads."""
        self.acknowledged: Counter[str] = Counter()
        self.unknown: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        """`acknowledged`, `unknown` and `refused` count the operations with each outcome, by kind.
        Refused ones were certainly not executed."""
        self.refused_for_space = 0
        self.partitioned_reads = 0
        """Number of reads that were answered during partitions."""
        self.shard_count = shard_count
        self.latest_revisions = [0] * shard_count
        """The latest revision of each shard in any response."""
        self.acknowledged_revisions = [0] * shard_count
        """The latest revision of an acknowledged write in each shard."""
        self.watch_checkers: list[list[WatchChecker]] = [[] for _ in range(shard_count)]
        """The checkers of all watchers, by shard."""
        self.retired_sets: deque[KeySet] = deque()
        self.nemesis = nemesis
        self._set_count = 0
        self._client_groups = [
            [self._new_key_set(set_type) for set_type in SETS_PER_GROUP]
            for _ in range(client_groups)
        ]

    def _new_key_set(self, set_type: str) -> KeySet:
        self._set_count += 1
        return KeySet(f"{set_type[0]}{self._set_count}", set_type, self.shard_count)

    # --- clients ---------------------------------------------------------------------------------

    def begin_operation(self, client_group: int, rng: random.Random) -> KeySet:
        """Pick one of the sets of keys that this group of clients currently uses, count a new
        operation as in flight on it, and return it."""
        with self.lock:
            sets = self._client_groups[client_group]
            index = rng.randrange(len(sets))
            key_set = sets[index]
            key_set.in_flight += 1
            key_set.remaining -= 1
            if key_set.remaining <= 0:
                sets[index] = self._new_key_set(key_set.set_type)
            return key_set

    def end_operation(self, key_set: KeySet) -> None:
        """Count an operation as ended. After the last operation on a key set, hand the set to the
        checker."""
        with self.lock:
            key_set.in_flight -= 1
            if key_set.in_flight == 0 and key_set.remaining <= 0:
                self.retired_sets.append(key_set)

    def retire_all(self) -> None:
        """Hand all key sets that were used to the checker. Call it after all clients have
        stopped."""
        with self.lock:
            for sets in self._client_groups:
                for key_set in sets:
                    if key_set.history:
                        self.retired_sets.append(key_set)
                sets.clear()

    def record_response(
        self, key_set: KeySet, entry: Operation, operation: GeneratedOperation, revision: int
    ) -> None:
        """Record an operation that the store has answered. `revision` is the revision of the key
        set's shard in the response."""
        shard = key_set.shard
        with self.lock:
            key_set.history.append(entry)
            self.acknowledged[entry.kind] += 1
            if entry.kind in READS and self.nemesis.partitioned:
                self.partitioned_reads += 1
            self.latest_revisions[shard] = max(self.latest_revisions[shard], revision)
            if entry.result == MAYBE:
                key_set.unknown += operation.tokens
            elif was_applied(entry):
                key_set.acknowledged += operation.tokens
                acknowledged = max(self.acknowledged_revisions[shard], revision)
                self.acknowledged_revisions[shard] = acknowledged
                for name, token in operation.writes.items():
                    for checker in self.watch_checkers[shard]:
                        checker.on_acknowledged(revision, key_set.key(name).decode(), token)
            else:
                self._record_refused_tokens(key_set, operation)
            update_last_seen(key_set, entry, operation)

    def record_unknown(self, key_set: KeySet, entry: Operation, tokens: list[str]) -> None:
        """Record an operation that may have been executed, or may still be."""
        with self.lock:
            self.unknown[entry.kind] += 1
            if entry.kind not in READS:  # a failed read carries no information
                key_set.history.append(entry)
                key_set.unknown += tokens
                key_set.unknown_writes += 1
                if key_set.unknown_writes >= UNKNOWN_WRITES_MAX:
                    key_set.remaining = min(key_set.remaining, 1)

    def record_refused(self, key_set: KeySet, operation: GeneratedOperation) -> None:
        """Record an operation that was certainly not executed."""
        with self.lock:
            self.refused[operation.kind] += 1
            self._record_refused_tokens(key_set, operation)

    def _record_refused_tokens(self, key_set: KeySet, operation: GeneratedOperation) -> None:
        key_set.refused += operation.tokens
        for token in operation.tokens:
            for checker in self.watch_checkers[key_set.shard]:
                checker.on_refused(token)

    # --- errors ----------------------------------------------------------------------------------

    def guard(self, work: Callable[[], None]) -> None:
        """Run a thread's work; a violation or an error ends the run."""
        try:
            work()
        except Undecided as error:
            self.undecided.append(error)
        except Violation as error:
            self.violations.append(error)
            self.stop_event.set()
        except BaseException as error:
            self.thread_errors.append(error)
            self.stop_event.set()


def was_applied(entry: Operation) -> bool:
    """Return whether a completed operation has written or deleted a value."""
    if entry.kind in READS:
        return False
    if entry.kind in ("put", "append"):
        return True
    return bool(entry.result if entry.kind == "delete" else entry.result[0])


def update_last_seen(key_set: KeySet, entry: Operation, operation: GeneratedOperation) -> None:
    """Remember the values that an operation's result shows, so that later conditional writes can
    expect them."""
    result = entry.result
    if entry.kind == "get":
        key_set.last_seen[entry.argument] = result or (None, 0, 0)
    elif entry.kind == "range":
        key_set.last_seen = {result[at]: result[at + 1 : at + 4] for at in range(0, len(result), 4)}
    elif entry.kind == "delete":
        key_set.last_seen[entry.argument] = (None, 0, 0)
    elif entry.kind == "put":
        key_set.last_seen[entry.argument[0]] = (entry.argument[1], *result)
    elif entry.kind == "txn" and result[0]:
        for name, token in operation.writes.items():
            key_set.last_seen[name] = (token, result[1], 0)
    elif entry.kind in ("cas", "cas_revision", "put_version") and result != MAYBE:
        name, _, value = entry.argument
        succeeded, revision, version = result
        value = value if succeeded else key_set.last_value(name)[0]
        key_set.last_seen[name] = (value, revision, version)


class StoreThread:
    """A thread with its own `Store` client. It starts as soon as it is created, and a violation or
    an error in it ends the run."""

    def __init__(
        self, shared: SharedState, servers: Sequence[str], via: Mapping[str, str], timeout: float
    ) -> None:
        self.shared = shared
        self._servers = ShardedEndpoints(servers) if shared.shard_count > 1 else list(servers)
        self._via, self._timeout = via, timeout
        self._thread = start_thread("client", lambda: shared.guard(self._open_store))

    def _open_store(self) -> None:
        with Store(self._servers, timeout=self._timeout, via=self._via) as store:
            self._run(store)

    def _run(self, store: Store) -> None:
        raise NotImplementedError

    def join(self, seconds: float) -> bool:
        """Wait for the thread, and return whether it has ended."""
        self._thread.join(seconds)
        return not self._thread.is_alive()


class WorkloadClient(StoreThread):
    """Client thread that runs random operations and records their results; `join` it after the stop
    event.

    A client with a single server is pinned to it: it gives up sooner, and reads more. `factor`
    multiplies the timeout of clients that are not pinned.
    """

    def __init__(
        self,
        shared: SharedState,
        name: str,
        client_group: int,
        servers: Sequence[str],
        via: Mapping[str, str],
        seed: int,
        factor: float,
    ) -> None:
        self.name, self.client_group = name, client_group
        pinned = len(servers) == 1
        self._read_share = PINNED_READ_SHARE if pinned else 0.0
        timeout = PINNED_SECONDS if pinned else UNPINNED_SECONDS * factor
        self._rng = random.Random(f"{seed} {name}")
        self._writes = 0
        super().__init__(shared, servers, via, timeout)

    def _run(self, store: Store) -> None:
        shared, rng = self.shared, self._rng
        while not shared.stop_event.is_set():
            if shared.nemesis.pauses_clients:
                shared.stop_event.wait(POLL_SECONDS)
                continue
            key_set = shared.begin_operation(self.client_group, rng)
            try:
                self._execute(store, key_set, self._choose(key_set))
            finally:
                shared.end_operation(key_set)
            shared.stop_event.wait(rng.expovariate(1 / PAUSE_SECONDS))

    def _choose(self, key_set: KeySet) -> GeneratedOperation:
        if self._read_share and self._rng.random() < self._read_share:
            return read_whole_set(key_set)
        return choose_operation(key_set, self._rng, self._next_token)

    def _next_token(self) -> str:
        self._writes += 1
        return f"<{self.name}.{self._writes}>"

    def _execute(self, store: Store, key_set: KeySet, operation: GeneratedOperation) -> None:
        shared, nemesis, kind = self.shared, self.shared.nemesis, operation.kind
        floor = revision = shared.latest_revisions[key_set.shard]
        duplications, duplicated = nemesis.duplication_count, nemesis.duplicates_messages
        entry = Operation(self.name, kind, key_set.name, operation.argument, monotonic_ns())
        try:
            response = store.run(with_raw_response(operation.request))
            revision, result = response[1], operation.to_result(response)
        except VersionUnknown:
            result = MAYBE
        except CompareFailed as error:
            result = (False, error.modified, error.version)
            # A `put_version` has no session. If the network duplicates it, which TCP never does,
            # the client sees only the second result.
            duplicated = duplicated or duplications != nemesis.duplication_count
            if kind == "put_version" and duplicated:
                result = MAYBE
        except NotFoundError:
            result = (False, 0, 0)
        except OutcomeUnknown:
            shared.record_unknown(key_set, entry, operation.tokens)
            return
        except EngineError as error:
            if isinstance(error, NoSpaceError):
                with shared.lock:
                    shared.refused_for_space += 1
            shared.record_refused(key_set, operation)
            return
        entry = entry._replace(returned=monotonic_ns(), result=result)
        shared.record_response(key_set, entry, operation, revision)
        if revision < floor:
            raise WrongData(
                f"{self.name} got a stale response to {kind} of {key_set.name}: of revision "
                f"{revision}, after revision {floor} was acknowledged."
            )


class Watcher(StoreThread):
    """A thread that watches all keys of a run, with a checker for each shard.

    A watcher that is pinned to one replica may be cut off for so long that the events it missed are
    compacted. For any other watcher that is a violation. In a sharded store no watcher is pinned.
    """

    def __init__(
        self,
        shared: SharedState,
        name: str,
        servers: Sequence[str],
        via: Mapping[str, str],
        *,
        pinned_to: str = "",
    ) -> None:
        self.name, self.pinned_to = name, pinned_to
        self.checkers = [WatchChecker(name) for _ in range(shared.shard_count)]
        self.stop_event = threading.Event()
        """Event that ends this watcher. It is separate from the run's stop event, because watchers
        must outlive the clients."""
        for checkers, checker in zip(shared.watch_checkers, self.checkers, strict=True):
            checkers.append(checker)
        super().__init__(shared, servers, via, UNPINNED_SECONDS)

    def _run(self, store: Store) -> None:
        revision = 0
        while not self.stop_event.is_set():
            try:
                with store.watch(PREFIX, prefix=True, after=revision) as stream:
                    self._follow(stream)
            except Compacted as error:
                if not self.pinned_to:
                    raise Violation(f"{self.name} failed: {error}") from error
                revision = error.revision
                with self.shared.lock:
                    self.checkers[0].on_compacted(revision)

    def _follow(self, stream: WatchStream) -> None:
        lock, shard_count = self.shared.lock, self.shared.shard_count
        while not self.stop_event.is_set():
            event = stream.wait(POLL_SECONDS)
            if event is not None:
                value = None if event.deleted else stored_text(event.value)
                checker = self.checkers[shard_of(event.key, shard_count)]
                with lock:
                    checker.on_event(event.revision, stored_text(event.key), value)


def client_group_count(clients: int) -> int:
    """Return the number of groups into which this many clients are divided. The clients of a group
    share their key sets."""
    return -(-clients // CLIENTS_PER_GROUP_MAX)


assert set(SETS_PER_GROUP) <= SET_TYPES.keys()
