"""`TemporaryStore`: a real store for the kill tests of a program; docs/instruments/kill-tests.md is
its manual.

A helper process (`engine.testing.chaos.keeper`) starts the replicas. It removes them and their
files when the process that created the store ends, in whatever way. The messages of replicas and of
clients pass the fault proxy, which listens at the addresses that clients know.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from random import Random
from threading import RLock
from time import monotonic, time
from typing import TYPE_CHECKING, Any
from warnings import warn

from engine.arguments import as_flag, as_integer, as_path, invalid_argument
from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, RefusedError, UsageError
from engine.runtime.forks import process_identity
from engine.testing.chaos.client_faults import aim
from engine.testing.chaos.client_faults.events import ClientErrors, count_errors
from engine.testing.chaos.keeper import Keeper
from engine.waiting import Deadline

if TYPE_CHECKING:
    from engine.kv.client.store import Store
    from engine.testing.kill_tests.store_group import StoreGroup

REPLICAS_MAX, GROUPS_MAX = 9, 16
SEED_VARIABLE = "ENGINE_SEED"
SEGMENT_BYTES = 1 << 20
"""Size of a log segment in a temporary store. It is below the default because each replica
preallocates a segment, which would take too long."""
LEADER_SECONDS = 60.0
POLL_SECONDS = 0.01
LOG_LINES = 200
PREFIX_BYTES_MAX = 1 << 16
REPLICA_MODULES = (
    "engine_cmd.kv",
    "engine_cmd.kv.serve",
    "engine.kv.cluster_config",
    "engine.store_replica",
    "engine.wire.listening_socket",
    *("locale", "_colorize"),  # argparse imports them when a parser is created
)
"""Modules that the keeper imports once for all replicas."""
REDIS_MODULES = ("engine.redis.gateway",)


def choose_seed() -> int:
    """Return the seed in `$ENGINE_SEED`, or a random one if that is not set. Raises UsageError if
    it is not a number."""
    text = os.environ.get(SEED_VARIABLE)
    if text and not text.isdecimal():
        raise UsageError(f"{SEED_VARIABLE} is {text!a}: set it to a number.")
    return int(text) if text else Random().randrange(1_000_000)


class TemporaryStore(Closeable):
    """A store of real processes for tests, with methods that inject faults.

        with TemporaryStore() as store:
            client = store.client()
            client.put("order/1", "paid")
            store.kill_leader()
            assert client.get("order/1").value == b"paid"

    The store serves when the constructor returns. Its arguments are:

    * `replicas`: the size of each group, 1 to 9.
    * `groups`: the number of groups of a sharded store, 1 to 16; 0 for a plain store.
    * `redis`: whether replicas serve Redis clients, at `redis_url` and `redis_ports`.
    * `proxy`: with False, connections are direct, as for a benchmark. That rules out `partition`
      and the faults of clients.
    * `dir`: where the store's new folder is created, by default among the temporary files.
    * `seed`: the seed of random choices, by default `$ENGINE_SEED` or a random one.
    * `patience`: a factor from 1 to 100 for the time that replicas have to start and to recover.

    **Faults of replicas** (`kill`, `pause`, `partition`, `lose_disk`) take the numbers of replicas,
    or choose one by the seed, and return the numbers that they have hit. Replicas are numbered from
    1, group by group, with the shard controller last. A fault lasts until it is undone. The call
    that undoes a group's last fault returns once the group has recovered.

    **Faults of clients** that take a `prefix`, such as `drop_reply`, return at once. The fault hits
    the next suitable request that has a key with this prefix. If no such request has come by the
    end of the `with` block, a warning is issued.

    All methods block, are thread-safe, and raise `EngineError` on failure. A coroutine calls them
    through `asyncio.to_thread`. A forked child may use the store, but not control it. In a
    notebook, leave out `with` and call `close`; interrupting a cell does not stop the store.

    If a replica has crashed, other than by SIGKILL or SIGTERM, the end of the `with` block raises
    `EngineError`, chained to any exception of the block. If the block ends by Ctrl-C or a failing
    `SystemExit`, that exception propagates instead, with the crash added as a note.
    """

    _replica_flags: tuple[str, ...] = ()

    def __init__(
        self,
        replicas: int = 3,
        *,
        groups: int = 0,
        redis: bool = False,
        proxy: bool = True,
        dir: str | os.PathLike[str] | None = None,  # noqa: A002 (as in `tempfile`)
        seed: int | None = None,
        patience: float = 1,
    ) -> None:
        replicas = as_integer(replicas, "replicas", 1, REPLICAS_MAX)
        groups = as_integer(groups, "groups", 0, GROUPS_MAX)
        redis, proxy = as_flag(redis, "redis"), as_flag(proxy, "proxy")
        if not isinstance(patience, int | float) or not 1 <= patience <= 100:
            raise invalid_argument("patience", "a number from 1 to 100", patience)
        self._engine_patience = patience
        parent = "" if dir is None else as_path(dir, "dir")
        self.seed = choose_seed() if seed is None else as_integer(seed, "seed", 0, None)
        """The seed that chooses replicas for faults; pass it again to repeat the choices."""
        self._rng, self._lock, self._owner = Random(self.seed), RLock(), process_identity()
        self.groups: dict[int, StoreGroup] = {}
        """The store's replica groups by number. Pass one to `engine.testing.chaos.nemesis.Nemesis`
        for further kinds of faults."""
        self._paused: set[int] = set()
        self._sides: dict[int, int] = {}
        """For each replica that a partition has cut off, a number that identifies its side.
        Replicas on the same side reach each other; those not listed are on side 0."""
        self._events: list[str] = []
        self._last_logs, self._engine_has_proxy, self._engine_has_armed = "", proxy, False
        self._resources = ExitStack()
        self._close = weakref.finalize(self, _close_in_owner, self._resources, self._owner)
        try:
            self._start(replicas, groups, redis, proxy, parent)
        except BaseException:
            self._close()
            raise

    def _start(self, replicas: int, groups: int, redis: bool, proxy: bool, parent: str) -> None:
        modules = (*REPLICA_MODULES, *REDIS_MODULES) if redis else REPLICA_MODULES
        self.keeper = keeper = self._resources.enter_context(Keeper(modules, parent))
        """The helper process that starts the replicas, and removes them at the end."""
        # These imports run while the keeper does its own.
        from engine.kv.store_parts import CONTROLLER
        from engine.runtime.tcp_owners import can_tell_accounts
        from engine.runtime.tcp_ports import reserve_port
        from engine.shards.deployments.store_folders import part_folder
        from engine.testing.chaos.process_cluster import Cluster
        from engine.testing.kill_tests.store_group import StoreGroup

        self.cluster = os.path.join(keeper.folder, "store")
        """The store's folder, for `Store(…)`, `--cluster` and $ENGINE_CLUSTER."""
        self._processes = Cluster(
            keeper.folder,
            seed=self.seed,
            factor=self._engine_patience,
            keeper=keeper,
            proxied=proxy,
        )
        self._resources.callback(self._processes.close)
        self._create_folder(replicas, groups)
        flags = ["--parent", str(keeper.pid)]
        if proxy:
            flags.append(f"--segment-bytes={SEGMENT_BYTES}")
        flags += self._replica_flags
        self._engine_redis_secret = ""
        if redis and not can_tell_accounts():
            flags += ["--keys", self._create_redis_user()]
        for part in [*range(1, groups + 1), CONTROLLER] if groups else [1]:
            folder, first = part_folder(self.cluster, part), len(self.replicas()) + 1
            group = self.groups[part] = StoreGroup(
                folder, first, self._processes, flags, self._engine_patience
            )
            self._resources.callback(group.close)
            keeper.request("lock_folder", folder)  # so commands know that the store is up
            for name in group.names if redis and part != CONTROLLER else ():
                port = self._resources.enter_context(reserve_port("127.0.0.1", 0, "Redis clients"))
                group.redis_ports[name] = port
            if proxy and part != CONTROLLER:
                group.proxy_clients()
        self._start_replicas(self.replicas())
        self._await_recovery()

    def _create_folder(self, replicas: int, groups: int) -> None:
        with open(os.path.join(self.keeper.folder, "creation"), "w+", errors="replace") as errors:
            arguments = self.cluster, str(replicas), str(groups)
            process = self.keeper.run_module(
                "engine.testing.kill_tests.new_store", arguments, stderr=errors.fileno()
            )
            if process.wait():
                errors.seek(0)
                reason = errors.read().strip().rpartition("\n")[2].rstrip(".")
                raise EngineError(f"No store can be created in {self.keeper.folder}: {reason}.")

    def _create_redis_user(self) -> str:
        """Create a key folder with the default user, who gets a random secret, and return it."""
        from engine.redis.acl import DEFAULT_USER
        from engine.redis.users import USERS_FILE, WRITE, new_user
        from engine.storage.files import write_atomically

        self._engine_redis_secret = os.urandom(24).hex()
        user = new_user(WRITE, DEFAULT_USER, self._engine_redis_secret.encode())
        os.mkdir(keys := os.path.join(self.keeper.folder, "keys"), 0o700)
        write_atomically(os.path.join(keys, USERS_FILE), f"{user}\n".encode(), mode=0o600)
        return keys

    def close(self) -> None:
        """Kill all replicas and remove their files. A second call does nothing, nor does a call in
        a forked child.

        If your process ends without calling this, even by `kill -9`, a helper process cleans up.
        Two temporary folders `engine-*` remain only if that helper is killed too.
        """
        if process_identity() == self._owner:
            with self._lock:
                try:
                    self._last_logs = self.logs()
                finally:
                    self._close()

    def __exit__(self, *error: object) -> None:
        """Close the store, and raise EngineError if a replica has crashed, even if the block raised
        another exception. The other replicas may have hidden the crash."""
        unused = []
        try:
            with suppress(EngineError), self._in_use():
                if self._engine_has_armed and not any(error):
                    unused = self._processes.proxy.clients("armed_kinds")
        finally:
            self.close()
        if process_identity() == self._owner and (crashes := self._processes.crashes()):
            from engine.testing.chaos.process_cluster import report_crashes

            report_crashes(f"Replica {'; replica '.join(crashes)}", *error)
        if unused:
            warn(f"No request met the fault {unused[0]}: check its prefix.", stacklevel=2)

    @contextmanager
    def _in_use(self) -> Iterator[None]:
        if process_identity() != self._owner:
            raise UsageError("Only the process that has created a temporary store can control it.")
        with self._lock:
            if not self._close.alive:
                raise UsageError("This temporary store is closed: create a new one.")
            self.keeper.check()
            yield

    # --- addresses and state ---------------------------------------------------------------------

    def client(self, **options: Any) -> Store:
        """Return a new `Store` that is connected to this store; `options` are passed to its
        constructor.

        The client is closed together with the temporary store. A forked child must close the
        clients that it creates itself.
        """
        from engine.kv.client.store import Store

        if process_identity() != self._owner and self._close.alive:
            return Store(self.cluster, **options)
        with self._in_use():
            return self._resources.enter_context(Store(self.cluster, **options))

    @property
    def redis_ports(self) -> dict[int, int]:
        """Return the Redis port on 127.0.0.1 of each replica, by replica number. A port stays the
        same after a restart."""
        tables = [group.proxy_ports or group.redis_ports for group in self.groups.values()]
        ports = {int(name): port for table in tables for name, port in table.items()}
        if not ports:
            raise UsageError("This temporary store has no Redis ports: create it with redis=True.")
        return ports

    @property
    def redis_url(self) -> str:
        """Return the URL of replica 1 for Redis clients. Every replica accepts all commands.

        The store serves only your account. Where it cannot tell accounts, as on macOS, the URL has
        a password, which all ports require.
        """
        login = f"default:{self._engine_redis_secret}@" if self._engine_redis_secret else ""
        return f"redis://{login}127.0.0.1:{self.redis_ports[1]}"

    def environment(self) -> dict[str, str]:
        """Return a copy of `os.environ` with the store's addresses, for a subprocess.

        It has `ENGINE_CLUSTER` and `ENGINE_SEED`, and lacks `ENGINE_KEYS`. With `redis=True` it
        also has `REDIS_URL`, `ENGINE_REDIS_PORT` and `ENGINE_REDIS_PORTS`.
        """
        variables = {**os.environ, "ENGINE_CLUSTER": self.cluster, SEED_VARIABLE: str(self.seed)}
        variables.pop("ENGINE_KEYS", None)
        if self.groups[1].redis_ports:
            variables["REDIS_URL"] = self.redis_url
            variables["ENGINE_REDIS_PORT"] = str(self.redis_ports[1])
            variables["ENGINE_REDIS_PORTS"] = ",".join(map(str, self.redis_ports.values()))
        return variables

    def replicas(self, group: int | None = None) -> list[int]:
        """Return the numbers of all replicas, or of those in one group. Group 0 is the shard
        controller."""
        groups = self.groups.values() if group is None else [self._group(group)]
        return [int(name) for one in groups for name in one.names]

    def pids(self) -> list[int]:
        """Return the process IDs of the replicas that are not down, in the order of their
        numbers."""
        with self._in_use():
            return [self._processes.node(str(number)).process.pid for number in self._alive()]

    def leader(self, group: int = 1) -> int:
        """Wait until a majority of a group follows one leader, and return that replica's number.
        Raises ConnectionFailed at once if the faults have left no majority."""
        with self._in_use():
            seconds = LEADER_SECONDS * self._engine_patience
            members, deadline = self._group(group), Deadline(seconds, POLL_SECONDS)
            while majority := self._majority(group):
                if name := members.agreed_leader(members.statuses([*map(str, majority)])):
                    return int(name)
                if not deadline.wait():
                    raise ConnectionFailed(f"Group {group} has no leader after {seconds:g} s.")
            raise ConnectionFailed(
                f"Group {group} has no leader, since no majority of its replicas runs and is "
                "connected: call heal()."
            )

    def logs(self) -> str:
        """Return a text with the faults injected so far and the last lines of each replica's log.
        This also works after `close`."""
        with self._lock:
            if not self._close.alive:
                return self._last_logs
            sections = {f"faults (seed {self.seed})": self._events or ["none"]}
            if lines := self._engine_client_fault_lines():
                sections["faults of clients"] = lines[-LOG_LINES:]
            for number in self.replicas():
                sections[f"replica {number}"] = self._processes.log_lines(str(number))[-LOG_LINES:]
            return "\n".join(
                "\n  ".join([f"{title}:", *lines]) for title, lines in sections.items()
            )

    def _engine_client_fault_lines(self) -> list[str]:
        if process_identity() == self._owner:
            with suppress(EngineError):  # there is no proxy, or it has ended
                events, offset = self._processes.proxy.client_events(), time() - monotonic()
                return [
                    f"{_timestamp(at + offset)} {text}" for at, text, met, _ in events if not met
                ]
        return []

    def client_errors(self) -> ClientErrors:
        """Return how many errors clients have met so far, as a record with these fields:

        * `unknown_outcomes`: writes that a client gave up without a response.
        * `broken_connections`: connections that broke while a request or a subscription waited on
          them, and outages through which a native read waited.
        * `lost_leases`: leases that had ended when their holder used them, or that another client
          took over.
        * `ended_watches`, `kills`: faults of `end_watch` and `kill_program` that have hit.

        The proxy counts these errors from the traffic, so your code may see other numbers. Each
        retry of redis-py counts. So does a reset from which a native client recovers by itself. A
        refused connection does not count. A native write that has timed out counts only when its
        client writes again or closes.
        """
        with self._in_use():
            return count_errors(self._processes.proxy.client_events())

    # --- faults ----------------------------------------------------------------------------------

    def kill_leader(self, group: int = 1) -> int:
        """Kill the leader of a group with SIGKILL, and return its number."""
        with self._in_use():
            return self.kill(self.leader(group))[0]

    def kill(self, *replicas: int) -> list[int]:
        """Kill replicas with SIGKILL. They stay down until `restart`."""
        with self._fault("kill", replicas, self._alive) as chosen:
            self._kill(chosen)
        return chosen

    def pause(self, *replicas: int) -> list[int]:
        """Stop replicas with SIGSTOP until `resume`; their connections stay open."""
        with self._fault("pause", replicas, self._responding) as chosen:
            for number in chosen:
                if number not in self._alive():
                    raise RefusedError(f"Replica {number} is down, so it cannot be paused.")
            for number in chosen:
                self._processes.pause(str(number))
                self._paused.add(number)
        return chosen

    def partition(self, *replicas: int) -> list[int]:
        """Drop all messages between these replicas and the others until `heal`. Clients still
        reach both sides."""
        with self._fault("partition", replicas, self._connected) as chosen:
            proxy, others = self._processes.proxy, set(self.replicas()) - set(chosen)
            if not others:
                raise UsageError("A partition needs a replica on each side.")
            for near in chosen:
                self._sides[near] = self._sides.get(near, 0) | 1 << len(self._events)
                for far in others:
                    proxy.cut(str(near), str(far))
                    proxy.cut(str(far), str(near))
        return chosen

    def lose_disk(self, *replicas: int) -> list[int]:
        """Kill replicas and delete their data. After `restart` they join as new members, and copy
        the data of the others. Raises RefusedError unless a majority keeps its data."""
        with self._fault("lose_disk", replicas, self.replicas) as chosen:
            for group in self.groups.values():
                lost = {*group.lost_disks, *map(str, chosen)} & set(group.names)
                if 2 * len(lost) >= len(group.names):
                    raise RefusedError(
                        f"Without the disks of replicas {_listed(sorted(map(int, lost)))}, no "
                        "majority would have the data, and the store could never recover."
                    )
            self._kill(chosen)
            for number in chosen:
                self._group_of(number).lose_disks(str(number))
        return chosen

    # --- faults of clients: each waits for the next request whose key begins with `prefix` -------

    def drop_reply(self, prefix: str | bytes = "") -> None:
        """Let the store apply the next write to a key with this prefix, but drop the reply. The
        client's call raises OutcomeUnknown; for a Redis client, the connection breaks.

        A native client does not wait for its timeout: it gets the response that its session has
        expired, as after a very long outage.
        """
        self._engine_arm(aim.LOST_REPLY, prefix)

    def drop_request(self, prefix: str | bytes = "") -> None:
        """Drop the next write to a key with this prefix, so that the store does not apply it.

        As with `drop_reply`, the client's call raises OutcomeUnknown; for a Redis client, the
        connection breaks.
        """
        self._engine_arm(aim.LOST_REQUEST, prefix)

    def break_connection(self, prefix: str | bytes = "") -> None:
        """Reset the connection that carries the next request for a key with this prefix, before the
        store receives that request."""
        self._engine_arm(aim.RESET, prefix)

    def end_watch(self, prefix: str | bytes = "") -> None:
        """End a watch on a key with this prefix when its next events are due: it raises `Compacted`
        instead. For a Redis subscriber, the connection breaks instead of delivering the next
        message."""
        self._engine_arm(aim.END_WATCH, prefix)

    def delay_write(self, prefix: str | bytes = "") -> None:
        """Delay the next write that a lease holder makes to a key with this prefix, until its lease
        has expired.

        The renewals of the lease are held back too. The write arrives only after other clients have
        had time to take over the lock.
        """
        self._engine_arm(aim.LATE_WRITE, prefix)

    def pause_program(self, pid: int, prefix: str | bytes = "") -> None:
        """Pause a child process with SIGSTOP when it next sends a request for a key with this
        prefix while it holds a lease. The process is resumed once that lease has expired.

        `pid` must be a process that the calling process has started. Only the last `pid` given to
        this method or to `kill_program` counts.
        """
        self._engine_arm(aim.PAUSE, prefix, pid)

    def kill_program(self, pid: int, prefix: str | bytes = "") -> None:
        """Kill a child process and its descendants when it next sends a request for a key with this
        prefix. The store does not receive that request."""
        self._engine_arm(aim.KILL_BEFORE, prefix, pid)

    def cut_off_clients(self) -> None:
        """Drop all requests of all clients until `heal` is called. Their connections stay open."""
        with self._in_use():
            self._processes.proxy.clients("begin_outage")

    def _engine_arm(self, kind: str, prefix: object, pid: int | None = None) -> None:
        key = prefix.encode(errors="surrogateescape") if isinstance(prefix, str) else prefix
        if not isinstance(key, bytes) or len(key) > PREFIX_BYTES_MAX:
            raise UsageError(f"prefix must be the beginning of a key, not {prefix!a:.60}.")
        with self._in_use():
            if kind in (aim.PAUSE, aim.KILL_BEFORE):
                pid = as_integer(pid, "pid")
                self._engine_check_program(pid)
                self._processes.proxy.clients("follow_program", pid)
            self._processes.proxy.clients("arm", kind, key)
            self._engine_has_armed = True

    def _engine_check_program(self, pid: int) -> None:
        import psutil

        own = [self.keeper.pid, self._processes.proxy.pid, *self.pids()]
        if pid in own or pid not in [one.pid for one in psutil.Process().children(recursive=True)]:
            raise UsageError(f"pid must be that of a program that this one started, not {pid!a}.")

    # --- repairs ---------------------------------------------------------------------------------

    def restart(self, *replicas: int) -> list[int]:
        """Start replicas again from their files, and return their numbers. The default is all that
        are down.

        A replica that is running is killed first. The call waits until each group without a
        remaining fault has recovered.
        """
        with self._in_use():
            chosen = self._checked(replicas) or sorted({*self.replicas()} - {*self._alive()})
            self._record("restart", chosen)
            self._kill(chosen)
            self._start_replicas(chosen)
            self._await_recovery()
            return chosen

    def resume(self, *replicas: int) -> list[int]:
        """Continue paused replicas, by default all."""
        with self._in_use():
            chosen = self._checked(replicas) or sorted(self._paused)
            self._record("resume", chosen)
            for number in chosen:
                self._processes.resume(str(number))
                self._paused.discard(number)
            self._await_recovery()
            return chosen

    def heal(self) -> None:
        """Undo all faults, and return when the store has recovered."""
        with self._in_use():
            if self._engine_has_proxy:
                self._processes.proxy.clients("heal")
            if self._sides:
                self._record("heal", sorted(self._sides))
                self._processes.proxy.heal()
                self._sides.clear()
            self.resume()
            self.restart()

    # --- replicas --------------------------------------------------------------------------------

    def _group(self, group: int) -> StoreGroup:
        group = as_integer(group, "group", None)
        if group not in self.groups:
            known = _listed(sorted(self.groups))
            raise UsageError(f"There is no group {group!a}: the store has {known}.")
        return self.groups[group]

    def _group_of(self, replica: int) -> StoreGroup:
        return next(group for group in self.groups.values() if str(replica) in group.names)

    def _checked(self, replicas: Sequence[int]) -> list[int]:
        last = len(self.replicas())
        return sorted({as_integer(number, "replica", 1, last) for number in replicas})

    def _alive(self) -> list[int]:
        return [int(name) for group in self.groups.values() for name in group.running()]

    def _responding(self) -> list[int]:
        return [number for number in self._alive() if number not in self._paused]

    def _connected(self) -> list[int]:
        return [number for number in self._responding() if number not in self._sides]

    def _majority(self, group: int) -> list[int]:
        """Return the replicas of a group that respond and reach each other, if they are a
        majority."""
        members = self.replicas(group)
        responding = [number for number in self._responding() if number in members]
        for side in {0, *self._sides.values()}:
            together = [number for number in responding if self._sides.get(number, 0) == side]
            if 2 * len(together) > len(members):
                return together
        return []

    @contextmanager
    def _fault(
        self, name: str, replicas: Sequence[int], candidates: Callable[[], list[int]]
    ) -> Iterator[list[int]]:
        """Context manager around the injection of a fault. It yields the given replicas, or else
        one random candidate, and afterwards logs the fault."""
        with self._in_use():
            if not replicas and not candidates():
                raise RefusedError(f"No replica is left for {name}(): call heal().")
            chosen = self._checked(replicas) or [self._rng.choice(candidates())]
            yield chosen
            self._record(name, chosen)

    def _record(self, action: str, replicas: Sequence[int]) -> None:
        if replicas:
            self._events.append(f"{_timestamp(time())} {action} {_listed(replicas)}")

    def _kill(self, replicas: Sequence[int]) -> None:
        for group in self.groups.values():
            group.kill(*[name for name in map(str, replicas) if name in group.names])
        self._paused -= set(replicas)

    def _start_replicas(self, replicas: Sequence[int]) -> None:
        for number in replicas:
            self._group_of(number).start(str(number), wait=False)
        for number in replicas:
            self._processes.await_start(str(number))

    def _await_recovery(self) -> None:
        """Wait until each group without a fault has a leader, and has replaced its lost disks."""
        connected = set(self._connected())
        for number, group in self.groups.items():
            if connected >= set(self.replicas(number)):
                self.leader(number)
                group.await_disk_recovery()


def _close_in_owner(resources: ExitStack, owner: int) -> None:
    if process_identity() == owner:
        resources.close()


def _timestamp(seconds: float) -> str:
    moment = datetime.fromtimestamp(seconds, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _listed(numbers: Sequence[int]) -> str:
    return ", ".join(map(str, numbers))
