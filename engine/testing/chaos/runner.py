"""Runs a store on real processes, injects faults, and checks its guarantees (`engine chaos`).

    DIR/               new or empty, on a disk
      plan.json        the injected faults, for a replay (`engine.testing.chaos.fault_plan`)
      history.jsonl    client operations (`engine verify DIR/history.jsonl --model store`)
      undecided.jsonl  the part of the history that could not be checked, if there is one
      replicas/        the replicas' data directories, and the stderr of each process

Replicas, proxy and clients belong to this process, end with it, and use only sockets that it
created. After each fault everything is healed, and a write and a read must be acknowledged in time.
The first violation ends the run.
"""

from __future__ import annotations

import os
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from threading import Event
from time import monotonic
from typing import Any

from engine.errors import EngineError, NoSpaceError, RefusedError, UsageError
from engine.kv.admin.backup import StoreAdminClient
from engine.kv.client.store import Store
from engine.kv.sharding import ShardedEndpoints, shard_of
from engine.record import Record
from engine.replica.client_messages import Status
from engine.runtime.system import IS_LINUX
from engine.testing.chaos.checker import Checker
from engine.testing.chaos.fault_plan import FAULT_KINDS, NO_FAULT, Fault, plan_to_json
from engine.testing.chaos.full_disks import read_unless_tied
from engine.testing.chaos.generator import OPERATION_KINDS as OPERATIONS
from engine.testing.chaos.generator import READS, stored_text
from engine.testing.chaos.invariants import (
    MinimumTraffic,
    Undecided,
    Violation,
    WatchChecker,
    WrongData,
)
from engine.testing.chaos.mutants import MUTANTS
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.power_loss.controller import check_folder
from engine.testing.chaos.replica_group import PROGRAM, ReplicaGroup
from engine.testing.chaos.sharded_store import SHARDS, ShardedStore
from engine.testing.chaos.workload import SharedState, Watcher, WorkloadClient, client_group_count
from engine.waiting import Deadline, wait_until

UNPINNED_CLIENTS = 5
"""Number of clients that may use every replica."""
SEGMENT_BYTES, SNAPSHOT_BYTES = 1 << 14, 30_000
"""Segment size and snapshot threshold of the replicas. They are small, so that logs are compacted
and snapshots are sent all the time."""
RECOVERY_SECONDS = 10.0
CONVERGENCE_SECONDS = 20.0
STOP_SECONDS = 30.0
POLL_SECONDS = 0.05
TRIES_MAX = 3
"""Number of times that a run injects a required kind of fault which has no effect."""
WARMUP_OPERATIONS = 100
"""Number of operations that must be acknowledged before the first fault."""
PARTITION_SECONDS_MIN = 2.0
"""If the partitions of a run last this long in total, at least one read must have been answered
during a partition."""
LOGS_MAX = 500
"""Number of log files kept from ended processes; a run of a day has a hundred thousand."""
SPARE_REPLICAS = 1
PINNED_WATCHERS = 2
"""Number of watchers that are each pinned to one replica. One more watcher may use all replicas."""
FATAL_LOG_MESSAGES = ("Traceback (most recent call last)", "Fatal Python error", "is in quarantine")
"""Messages that no replica may ever log, whatever the fault."""
PARTITION_FAULTS = [name for name, kind in FAULT_KINDS.items() if kind.partitions]
OnProgress = Callable[[str], None]


class RunConfig(Record):
    """Configuration of a run.

    `faults` may be an endless iterator. The run injects them for `seconds`, or all of them if
    `seconds` is 0. `fault_kind_count` is the number of different kinds among them. `unsafe` names a
    mutant of `engine.testing.chaos.mutants`. `factor` multiplies all timeouts, for slow machines.
    With `sharded` the replicas are the first group of a sharded store, which some faults need.
    The run goes on after `seconds` until each of the `required` kinds of faults has taken place.
    """

    folder: str
    seconds: float
    seed: int
    replicas: int
    faults: Iterable[Fault]
    fault_kind_count: int
    unsafe: str = ""
    factor: float = 1.0
    sharded: bool = False
    required: tuple[str, ...] = ()


class ChaosRun:
    """A chaos run: call `run` once, then `report`."""

    serve_flags: tuple[str, ...] = ()
    """Further flags of every replica."""

    def __init__(self, config: RunConfig, on_progress: OnProgress) -> None:
        self.config, self.on_progress = config, on_progress
        self.folder = Path(config.folder).absolute()
        self.injected_faults: list[Fault] = []
        self.fault_seconds = 0.0
        """Duration of the fault injection."""
        self._slow_syncs = 0
        self._missing = Counter(dict.fromkeys(config.required, 0))
        """Number of tries of each required kind of fault that has not taken place yet."""
        self.stopped = False
        self._found_before_stop = 0
        self.stop_event = Event()
        """Set when the run has to end, for any reason."""
        self._retained_logs: deque[Path] = deque()
        self._checked_logs: set[str] = set()
        """Names of the log files of ended processes that have no fatal message."""
        self._prepare_folder()

    def _prepare_folder(self) -> None:
        """Create the run's folder. Raises RefusedError if it is not empty, and UsageError if it is
        on an in-memory file system."""
        existed = self.folder.exists()
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if any(self.folder.iterdir()):
                raise RefusedError(f"{self.folder} is not empty: name a new folder.")
            try:
                if IS_LINUX:  # only a power loss needs a disk
                    check_folder(str(self.folder), str(self.folder))
            except UsageError:
                if not existed:
                    self.folder.rmdir()
                raise
            (self.folder / "replicas").mkdir(mode=0o700)
        except OSError as error:
            raise UsageError(f"{self.folder} cannot be created: {error.strerror}.") from None

    def stop(self) -> None:
        """End the run as soon as nothing is left half done; safe in a signal handler."""
        if hasattr(self, "shared"):
            self._found_before_stop = len(self.shared.violations)
        self.stopped = True
        self.stop_event.set()

    def run(self) -> bool:
        """Run until the end or until `stop`, and return whether the store kept its guarantees.

        `report` has the reason if not. Raises EngineError if the run cannot start.
        """
        config = self.config
        program_arguments = (config.unsafe, "--i-am-testing") if config.unsafe else ()
        sizes = "--segment-bytes", str(SEGMENT_BYTES), "--snapshot-bytes", str(SNAPSHOT_BYTES)
        with (
            MUTANTS[config.unsafe].patch_clients() if config.unsafe else nullcontext(),
            ReplicaGroup(
                self.folder / "replicas",
                config.replicas,
                seed=config.seed,
                spares=SPARE_REPLICAS,
                flags=(*sizes, *self.serve_flags),
                factor=config.factor,
                power=IS_LINUX,
                program="engine.testing.chaos.mutants" if program_arguments else PROGRAM,
                program_arguments=program_arguments,
                max_seconds=int(config.seconds + 3600),
            ) as self.group,
            ShardedStore(self.group) if config.sharded else nullcontext() as self.sharded_store,
        ):
            failed = self.group.start_all(self.group.founders)
            if failed:
                raise EngineError("; ".join(failed.values()))
            if self.sharded_store is not None:
                self.sharded_store.start()
            try:
                self._run_workload()
            finally:
                self._save_plan()
            self._slow_syncs = sum(one.injected.slow_syncs for one in self.group.powers.values())
            self._check_after_run()
        if self.stopped:
            # The signal may have reached the replicas too, and no fault was healed.
            found, count = self.shared.violations, self._found_before_stop
            found[count:] = [one for one in found[count:] if isinstance(one, WrongData)]
        return self.verdict == "ok"

    # --- run -------------------------------------------------------------------------------------

    def _run_workload(self) -> None:
        group = self.group
        pinned = [(f"at-{name}", [name]) for name in group.founders]
        unpinned = [(f"c{number}", list(group.names)) for number in range(UNPINNED_CLIENTS)]
        group_count = client_group_count(len(pinned) + len(unpinned))
        names = [name for name, _ in (*pinned, *unpinned)]
        watchers = {"watcher": ""}
        if self.sharded_store is None:
            watchers |= {f"watcher-at-{name}": name for name in group.founders[:PINNED_WATCHERS]}
        proxied = [*names, *watchers, "checker"]
        self.nemesis = Nemesis(
            group,
            self._check_available,
            clients=proxied,
            stop_event=self.stop_event,
            sharded_store=self.sharded_store,
            check_shards=self._check_shards,
            check_full_disks=self._check_full_disks,
        )
        shard_count = SHARDS if self.sharded_store is not None else 1
        self.shared = SharedState(group_count, self.stop_event, self.nemesis, shard_count)
        addresses = [group.client_address(name) for name in group.names]
        self._probe = Store(addresses, timeout=self._recovery_timeout(), via=self._via("probe"))
        self.watchers = []
        for name, at in watchers.items():
            servers = [group.client_address(at)] if at else addresses
            watcher = Watcher(self.shared, name, servers, self._via(name), pinned_to=at)
            self.watchers.append(watcher)
        self.checker = Checker(self.shared, self.folder, addresses, self._via("checker"))
        clients: list[WorkloadClient] = []
        try:
            self.shared.guard(self._check_available)
            for number, (name, members) in enumerate((*unpinned, *pinned)):
                clients.append(self._start_client(name, number % group_count, members))
            self.shared.guard(self._warm_up)
            self.shared.guard(self._inject_faults)
        finally:
            self._stop_threads(clients)
        for check in (self._check_convergence, self._check_traffic):
            if not self.shared.violations and not self.stopped:
                self.shared.guard(check)
        if self.shared.thread_errors:
            raise self.shared.thread_errors[0]

    def _start_client(self, name: str, client_group: int, members: list[str]) -> WorkloadClient:
        servers = [*map(self.group.client_address, members)]
        via = self._via(name, members[0] if len(members) == 1 else "")
        seed, factor = self.config.seed, self.config.factor
        return WorkloadClient(self.shared, name, client_group, servers, via, seed, factor)

    def _via(self, client: str, pinned_to: str = "") -> dict[str, str]:
        """Return the proxy addresses through which a client reaches the replicas."""
        if self.sharded_store is None:
            return self.group.via(client)
        return self.sharded_store.via(client, pinned_to)

    def _warm_up(self) -> None:
        """Wait for the clients' first operations, because faults without traffic prove nothing.

        Raises Violation if no further operation is acknowledged within the recovery timeout.
        """
        acknowledged, deadline = 0, Deadline(self._recovery_timeout(), POLL_SECONDS)
        while acknowledged < WARMUP_OPERATIONS and not self.shared.stop_event.is_set():
            if (now := sum(self.shared.acknowledged.values())) > acknowledged:
                acknowledged = now
                deadline.renew()
            elif not deadline.wait():
                raise Violation(
                    f"Only {acknowledged} operations were acknowledged before the first fault."
                )

    def _inject_faults(self) -> None:
        started_at = monotonic()
        try:
            for fault in self._next_faults(started_at):
                self.injected_faults.append(fault)
                before = self.nemesis.injected.total()
                try:
                    self.nemesis.inject(fault)
                except Violation:
                    raise
                except EngineError as error:
                    raise Violation(str(error)) from error
                finally:
                    self._report_progress(started_at, fault)
                if self.stopped:
                    return  # stopped during a fault: nothing is healed
                for kind in self._missing.keys() & {fault.kind, fault.name}:
                    self._missing[kind] += 1
                    if self.nemesis.injected.total() > before:
                        del self._missing[kind]
                self._check_crashes()
                self._compare_replicas()
                self._await_watchers()
        finally:
            self.fault_seconds = monotonic() - started_at

    def _next_faults(self, started_at: float) -> Iterator[Fault]:
        seconds = self.config.seconds
        for fault in self.config.faults:
            is_late = seconds and monotonic() - started_at > seconds
            due = {kind for kind, tries in self._missing.items() if tries < TRIES_MAX}
            if self.shared.stop_event.is_set() or (is_late and not due):
                return
            if not is_late or due & {fault.kind, fault.name}:
                yield fault

    def _report_progress(self, started_at: float, fault: Fault) -> None:
        times = self.nemesis.recovery_times
        recovery = f"recovered after {times[-1]:.2f} s" if times else ""
        acknowledged = sum(self.shared.acknowledged.values())
        notes = "".join(f"; {note}" for note in self.nemesis.notes)
        description = f"{fault.kind} for {fault.seconds:g} s"
        self.on_progress(
            f"{monotonic() - started_at:7.1f} s  {description:32} {recovery}, "
            f"{acknowledged} operations{notes}"
        )

    def _recovery_timeout(self) -> float:
        return RECOVERY_SECONDS * self.config.factor

    def _check_available(self) -> None:
        """Check that a write and a read are acknowledged in time, in every shard. Raises Violation
        otherwise."""
        for key in probe_keys(self.shared.shard_count):
            self._check_key_available(key, self._probe, "After")

    def _check_shards(self, shards: Iterable[int]) -> None:
        """Check that each of these shards acknowledges a write and a read in time while a fault is
        active. The read uses a new client. Raises Violation otherwise."""
        via, keys = self._via("probe"), probe_keys(SHARDS)
        with Store(ShardedEndpoints(via), timeout=self._recovery_timeout(), via=via) as reader:
            for shard in shards:
                self._check_key_available(keys[shard], reader, "During")

    def _check_full_disks(self, refuses_writes: bool) -> None:
        """Check that every shard answers a read in time while disks are full.

        With `refuses_writes`, also check that a client's write is refused for lack of space. Raises
        Violation otherwise.
        """
        shared, timeout = self.shared, self._recovery_timeout()
        refused = shared.refused_for_space
        statuses = partial(self.group.statuses, self.nemesis.members)
        try:
            for key in probe_keys(shared.shard_count):
                if not read_unless_tied(self._probe, key, statuses, timeout):
                    self.nemesis.notes.append("no reads: half of the group could not catch up")
                    break
        except EngineError as error:
            raise Violation(
                f"With full disks, no read was answered: {error} ({self._describe_replicas()})"
            ) from error
        if refuses_writes and not wait_until(
            lambda: shared.refused_for_space > refused or self.stop_event.is_set(), timeout
        ):
            raise Violation(
                f"With full disks, no write was refused for that reason within {timeout:.0f} s "
                f"({self._describe_replicas()})."
            )

    def _check_key_available(self, key: str, reader: Store, when: str) -> None:
        value = str(monotonic())
        try:
            self._put_when_there_is_space(key, value)
            entry = reader.get(key)
        except EngineError as error:
            last_fault = self.injected_faults[-1].kind if self.injected_faults else "the start"
            raise Violation(
                f"{when} {last_fault}, no write and read were acknowledged within "
                f"{self._recovery_timeout():.0f} s: {error} ({self._describe_replicas()})"
            ) from error
        if entry is None or stored_text(entry.value) != value:
            raise WrongData(f"The key `{key}` was set to {value}, and is {entry}.")

    def _put_when_there_is_space(self, key: str, value: str) -> None:
        """Write a key, and retry while the store reports full disks: replicas need a moment to
        notice free space. Raises EngineError."""
        deadline = Deadline(self._recovery_timeout(), POLL_SECONDS)
        while True:
            try:
                self._probe.put(key, value)
                return
            except NoSpaceError:
                if not deadline.wait():
                    raise

    def _check_crashes(self) -> None:
        crashes = self.group.cluster.crashes()
        if crashes:
            raise Violation("; ".join(crashes))
        for log in sorted((self.folder / "replicas").glob("*.log")):
            if log.name not in self._checked_logs and self._is_log_closed(log):
                self._check_log(log)
                self._checked_logs.add(log.name)
                self._retained_logs.append(log)
                if len(self._retained_logs) > LOGS_MAX:
                    self._retained_logs.popleft().unlink()

    def _is_log_closed(self, log: Path) -> bool:
        """Return whether no running process writes to this log file."""
        return all(node.log != str(log) for node in self.group.cluster.running())

    def _check_log(self, log: Path) -> None:
        log_text = log.read_text(encoding="utf-8", errors="replace")
        for message in FATAL_LOG_MESSAGES:
            if message in log_text:
                raise Violation(f"{log} has {message!r}.")

    # --- shutdown --------------------------------------------------------------------------------

    def _stop_threads(self, clients: list[WorkloadClient]) -> None:
        """Stop the clients, then the checker, and last the watchers, so that no thread is handed
        work after it has ended."""
        shared, factor = self.shared, self.config.factor
        failed = bool(shared.violations or shared.thread_errors or self.stopped)
        self.stop_event.set()
        for client in clients:
            if not client.join(STOP_SECONDS * factor):
                shared.violations.append(
                    Violation(f"{client.name} got no response after the last fault was healed.")
                )
        shared.retire_all()
        if not self.checker.finish(STOP_SECONDS * factor, without_store=self.stopped):
            shared.violations.append(Violation("The final values cannot be read from the store."))
        if not failed and not shared.violations:
            shared.guard(self._await_watchers)
        for watcher in self.watchers:
            watcher.stop_event.set()
        for watcher in self.watchers:
            watcher.join(STOP_SECONDS * factor)
        self._probe.close()

    def _await_watchers(self) -> None:
        """Wait until the watchers have received every change that is acknowledged by now.

        Watchers of a replica that is not a member at the moment are skipped. Raises Violation if a
        watcher receives nothing for longer than the recovery timeout.
        """
        expected = list(self.shared.acknowledged_revisions)
        for watcher in self.watchers:
            if watcher.pinned_to and watcher.pinned_to not in self.nemesis.members:
                continue
            for checker, revision in zip(watcher.checkers, expected, strict=True):
                self._await_events(checker, revision)

    def _await_events(self, checker: WatchChecker, expected: int) -> None:
        previous, deadline = -1, Deadline(self._recovery_timeout(), POLL_SECONDS / 10)
        while checker.revision < expected and not (self.shared.violations or self.stopped):
            if checker.revision > previous:
                previous = checker.revision
                deadline.renew()
            elif not deadline.wait():
                raise Violation(
                    f"{checker.name} received no event after revision {checker.revision} for "
                    f"{self._recovery_timeout():.0f} s, and {expected} was acknowledged; "
                    f"{self._describe_replicas()}."
                )

    def _check_convergence(self) -> None:
        """Wait until all members have applied the same entries and have equal data. Raises
        Violation."""
        members, difference, unresponsive = self.nemesis.members, "", ""
        deadline = Deadline(CONVERGENCE_SECONDS * self.config.factor, POLL_SECONDS)
        while True:
            statuses = self._compare_replicas()
            unresponsive = ", ".join(name for name in members if name not in statuses)
            states = {(s.applied, s.commands, s.digest) for s in statuses.values()}
            if len(states) == 1 and len(statuses) == len(members):
                sums = {self._hash_keys(name) for name in members}
                if len(sums) == 1:
                    return
                difference = f"checksums over their keys are {sorted(sums)}"
            if not deadline.wait():
                break
        if unresponsive:
            raise Violation(
                f"Replicas do not respond to admin clients: {unresponsive}. The others: "
                f"{self._describe_replicas()}."
            )
        raise Violation(f"Replicas do not agree: {difference or self._describe_replicas()}.")

    def _compare_replicas(self) -> dict[str, Status]:
        """Return the status of each member.

        Raises WrongData if two members have a different state after the same entries, because no
        amount of time repairs that.
        """
        statuses = self.group.statuses(self.nemesis.members)
        states: dict[int, tuple[str, int, int]] = {}
        for name, status in statuses.items():
            state = (name, status.commands, status.digest)
            other = states.setdefault(status.applied, state)
            if state[1:] != other[1:]:
                raise WrongData(f"Replicas do not agree: {self._describe_replicas()}.")
        return statuses

    def _hash_keys(self, name: str) -> tuple[int, int]:
        admin = self.group.admin_client(name)
        if not isinstance(admin, StoreAdminClient):
            raise EngineError(f"{name} is not a replica of a store.")
        result = admin.get_hash()
        return result.revision, result.crc

    def _check_traffic(self) -> None:
        """Raise Undecided if there were too few operations or faults.

        The minimum depends on the duration of the run. For a replayed plan, only the planned
        duration of the faults counts, because the rest of the time depends on the machine.
        """
        partitions = [fault for fault in self.injected_faults if fault.name in PARTITION_FAULTS]
        partitioned = sum(fault.seconds for fault in partitions) >= PARTITION_SECONDS_MIN
        seconds = (self.fault_seconds - self.nemesis.paused_seconds) / self.config.factor
        if not self.config.seconds:
            seconds = min(seconds, sum(fault.seconds for fault in self.injected_faults))
        shortfalls = MinimumTraffic(seconds, self.config.fault_kind_count).shortfall(
            self.shared.acknowledged,
            OPERATIONS,
            self.nemesis.injected,
            self.shared.partitioned_reads if partitioned else None,
        )
        if shortfalls:
            raise Undecided(f"There was too little traffic for a verdict: {'; '.join(shortfalls)}.")
        self._check_faults()

    def _check_faults(self) -> None:
        missed = self.nemesis.missed.keys() - self.nemesis.injected.keys()
        if never := sorted(missed | self._missing.keys()):
            raise Undecided(f"These faults never had an effect: {', '.join(never)}.")
        if not self.nemesis.injected.keys() - {NO_FAULT}:
            raise Undecided("No fault was injected.")

    def _check_after_run(self) -> None:
        if not self.shared.violations and not self.stopped:
            self.shared.guard(self._check_crashes)
        self.group.cluster.crashes()  # already reported, or less important than the error

    def _describe_replicas(self) -> str:
        statuses = self.group.statuses(self.nemesis.members)
        return "; ".join(
            f"{name}: {s.role} of term {s.term}, applied {s.applied} of {s.last}, "
            f"revision {s.commands}, digest {s.digest:08x}, {dict(s.figures)['watchers']} watchers"
            for name, s in statuses.items()
        )

    def _save_plan(self) -> None:
        config, faults = self.config, self.injected_faults
        plan = plan_to_json(config.seed, config.replicas, faults, sharded=config.sharded)
        (self.folder / "plan.json").write_text(plan, encoding="utf-8")

    # --- results ---------------------------------------------------------------------------------

    @property
    def verdict(self) -> str:
        """`ok`, `failed` after a violation, or `undecided` if something could not be checked."""
        if self.shared.violations:
            return "failed"
        return "undecided" if self.shared.undecided else "ok"

    def report(self) -> dict[str, Any]:
        """Return all results, as `--json` prints them."""
        shared, nemesis, times = self.shared, self.nemesis, sorted(self.nemesis.recovery_times)
        return {
            "verdict": self.verdict,
            "violations": [str(error) for error in shared.violations],
            "undecided": [str(error) for error in shared.undecided],
            "dir": str(self.folder),
            "seed": self.config.seed,
            "replicas": self.config.replicas,
            "sharded": self.config.sharded,
            "unsafe": self.config.unsafe or None,
            "seconds": round(self.fault_seconds, 1),
            "accidents": dict(sorted(nemesis.injected.items())),
            "without_effect": dict(sorted(nemesis.missed.items())),
            "disks": {
                **nemesis.disk_effects,
                "slow_syncs": self._slow_syncs,
                "refused_writes": shared.refused_for_space,
            },
            "operations": {
                "acknowledged": dict(sorted(shared.acknowledged.items())),
                "unknown": shared.unknown.total(),
                "refused": shared.refused.total(),
            },
            "reads": sum(shared.acknowledged[kind] for kind in READS),
            "reads_while_cut": shared.partitioned_reads,
            "judged": {
                "sets": self.checker.checked_sets,
                "operations": self.checker.checked_operations,
            },
            "watched": sum(one.events for watcher in self.watchers for one in watcher.checkers),
            "recovery_seconds": {
                "median": percentile(times, 0.5),
                "p99": percentile(times, 0.99),
                "max": percentile(times, 1.0),
            },
            "unsynced_bytes_lost": self.group.lost_bytes,
            "versions": versions(),
        }


def probe_keys(shard_count: int) -> list[str]:
    """Return a key of each shard, in the order of the shards."""
    names = ["probe", *[f"probe{number}" for number in range(10 * shard_count)]]
    keys = {shard_of(name.encode(), shard_count): name for name in reversed(names)}
    return [keys[shard] for shard in range(shard_count)]


def percentile(times: list[float], share: float) -> float | None:
    """Return the percentile `share` (0 to 1) of sorted times, or None if there are none."""
    if not times:
        return None
    return round(times[min(len(times) - 1, int(share * len(times)))], 3)


def versions() -> dict[str, str]:
    """Return the versions of engine, Python, ZeroMQ and the system."""
    import platform

    import zmq

    from engine import __version__

    return {
        "engine": __version__,
        "python": sys.version.split()[0],
        "libzmq": zmq.zmq_version(),
        "pyzmq": zmq.__version__,
        "system": f"{platform.system()} {platform.release()}",
        "cores": str(os.cpu_count()),
    }
