"""Groups of real Raft replicas for tests, with the fault proxy on each link.

    with RaftGroup(tmp_path, 3, seed=7) as group, under_load(group):
        leader = group.await_leader()
        group.kill(leader)
        group.start(leader)

The base class is in `engine.testing.chaos.replica_group`. Admin clients and clients connect to
members directly; only the traffic between members uses the proxy.

With snapshots a member's log does not start at the beginning, so `check` cannot read all of it.
Then an `Observer` records the entries during the test, for `check_observed`.
`raft_partitions.under_load` runs these checks, even if its block fails.
"""

from __future__ import annotations

import contextlib
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, Self

from fixed_leader import fix_leader
from forking import shared_keeper
from support import WATCHDOG, eventually

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown
from engine.replica import command_log
from engine.replica.client import AdminClient, CommandClient
from engine.replica.client_messages import Status
from engine.storage.entries import COMMAND
from engine.testing.chaos.replica_group import RESPONSE_SECONDS, ReplicaGroup
from engine.testing.simulator.message_faults import NO_FAULTS

BUSY_SECONDS = 0.3
RETRY_SECONDS = 2.0
"""Time after which a client gives up a request, and tries again with the next one."""


class RaftGroup(ReplicaGroup):
    """A `ReplicaGroup` of the command log, with checks.

    The founding members run when the block begins. At its end, even after a failure, no member
    may have crashed, and members that have applied equally many entries must have one digest.
    """

    def __init__(self, folder: Path, members: int, *, verb: str = "raft", **how: Any) -> None:
        how = {"factor": WATCHDOG / RESPONSE_SECONDS, "max_seconds": int(3 * WATCHDOG)} | how
        super().__init__(folder, members, verb=verb, keeper=shared_keeper(), **how)
        self._has_begun = False

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.push(self)
            for name in self.founders:
                self.start(name)
            stack.pop_all()
        self._has_begun = True
        return self

    def __exit__(self, *error: object) -> None:
        try:
            if self._has_begun and self.verb == "raft" and KeyboardInterrupt not in error:
                self._check_digests()
        finally:
            super().__exit__(*error)

    def _check_digests(self) -> None:
        digests: dict[int, tuple[int, int]] = {}
        for name in self.running():
            self.cluster.resume(name)
            if (status := self._status_unless_dead(name)) is not None:
                own = status.commands, status.digest
                other = digests.setdefault(status.applied, own)
                assert own == other, f"digests differ at entry {status.applied}: {own}, {other}"

    def heal(self) -> None:
        """End all faults, and restart the members that are down, if they can start."""
        self.proxy.accept()
        self.proxy.heal()
        self.proxy.set_message_faults("*", "*", NO_FAULTS)
        for power in self.powers.values():
            power.heal()
        for control in self.controls.values():
            control.arm()
        for name in filter(self.cluster.was_started, self.names):
            self.cluster.resume(name)
            if not self.cluster.node(name).running:
                with contextlib.suppress(ConnectionFailed):
                    self.start(name)

    # --- status ----------------------------------------------------------------------------------

    def _status_unless_dead(self, name: str) -> Status | None:
        node = self.cluster.node(name)
        status = eventually(lambda: not node.running or self.status(name), f"the status of {name}")
        return status if isinstance(status, Status) else None

    def await_status(self, name: str) -> Status:
        """Return the status of a member that must be running, however slow it is."""
        status = self._status_unless_dead(name)
        assert status is not None, f"{name} is not running"
        return status

    def await_leader(self, among: Sequence[str] = ()) -> str:
        """Return the leader of the latest term among these, once there is one. Without
        `FIXED_TIMING` another member may lead a moment later."""

        def result() -> str:
            statuses = self.statuses(among)
            leads = [(s.term, name) for name, s in statuses.items() if s.role == "leader"]
            term, name = max(leads, default=(0, ""))
            settled = all(s.term <= term for s in statuses.values())
            return name if name and settled else ""

        return eventually(result, "a leader")

    def fix_leader(self, among: Sequence[str] = (), wanted: str = "") -> str:
        """With `FIXED_TIMING`, return the leader of these, or of all running members, which then
        stays. A leader that is not among them is replaced."""
        names = {self.admin_address(name): name for name in among or self.running()}
        return names[fix_leader([*names], wanted and self.admin_address(wanted))]

    def others(self, *names: str) -> list[str]:
        """Return the running members except these."""
        return [name for name in self.running() if name not in names]

    # --- checks ----------------------------------------------------------------------------------

    def await_agreement(self, load: Load, *, of_all: bool = True) -> dict[str, Status]:
        """Wait until a leader has applied its whole log, and return the statuses of the running
        members that have applied the same: all, or with `of_all=False` those that have by then."""

        def result() -> dict[str, Status]:
            load.check()
            running, statuses = self.running(), self.statuses()
            if not of_all and len(statuses) == len(running):
                voters = [name for name, status in statuses.items() if not status.lost]
                assert 2 * len(voters) > len(self.founders), f"only {voters} can vote"
            latest = [s for s in statuses.values() if s.role == "leader"]
            leader = max(latest, key=lambda status: status.term, default=None)
            if leader is None or leader.applied < leader.last:
                return {}
            seats = {seat.id for seat in leader.seats}
            members = [name for name in running if self.ids[name] in seats]
            done = {name: s for name, s in statuses.items() if s.applied == leader.applied}
            return {} if of_all and not done.keys() >= set(members) else done

        agreed = eventually(result, "all members to apply the same entries")
        digests = {name: (status.commands, status.digest) for name, status in agreed.items()}
        assert len(set(digests.values())) == 1, f"digests differ: {digests}"
        return agreed

    def commands(self, name: str, last: int) -> list[bytes]:
        """Return the commands that a member has applied, at least up to entry `last`."""
        result: list[bytes] = []
        after = 0
        with AdminClient(self.admin_address(name), timeout=WATCHDOG) as admin:
            while after < last:
                applied = admin.read_applied(after)
                assert applied.entries, f"{name} has a snapshot in place of its first entries"
                for _, kind, body in applied.entries:
                    if kind == COMMAND:
                        result += command_log.decode_commands(body)
                after = applied.first + len(applied.entries) - 1
        return result

    def check_observed(self, load: Load, observer: Observer, agreed: dict[str, Status]) -> None:
        """Do the same as `check` for a group with snapshots.

        A few commands may not have been observed, because all members had them in a snapshot when
        they were requested; only their number is checked.
        """
        status = next(iter(agreed.values()))
        observer.await_commands(status.commands)
        assert load.acknowledged, "nothing was acknowledged: this tests nothing"
        seen, last = observer.commands.copy(), status.commands
        assert max(load.acknowledged.values()) <= last, "what was acknowledged is lost"
        places = {index: command for command, index in load.acknowledged.items()}
        for command, index in load.acknowledged.items():
            found = seen.get(index, places[index])
            assert found == command, f"{command!r} is lost: command {index} is {found!r}"
        once = set(seen.values())
        assert len(seen) == len(once), "a command is there twice"
        known = load.acknowledged.keys() | load.unknown
        strange = {command for command in once if command.startswith(b"load")} - known
        assert not strange, f"commands are there that were refused: {strange}"
        unknown = [p for p in range(1, last + 1) if p not in places and p not in seen]
        assert len(unknown) <= len(load.unknown - once), "more commands than were submitted"
        assert 2 * len(seen) >= last, f"only {len(seen)} of {last} commands were witnessed"

    def check(self, load: Load, agreed: dict[str, Status]) -> None:
        """Check that these members have each acknowledged command once at its index, and no
        refused one."""
        logs = {name: self.commands(name, s.applied)[: s.commands] for name, s in agreed.items()}
        first = next(iter(logs.values()))
        assert all(log == first for log in logs.values()), {n: len(x) for n, x in logs.items()}
        assert load.acknowledged, "nothing was acknowledged: this tests nothing"
        for command, index in load.acknowledged.items():
            assert index <= len(first), f"{command!r} was acknowledged as {index} and is lost"
            found = first[index - 1]
            assert found == command, f"{command!r} is lost: command {index} is {found!r}"
        known = load.acknowledged.keys() | load.unknown
        assert len(first) == len(set(first)), "a command is there twice"
        own = [command for command in first if command.startswith(b"load")]
        assert set(own) <= known, "a command is there that was refused"


class Threads(Closeable):
    """Threads that run until `close`, which raises their first error."""

    def _start(self, *functions: Callable[[], None]) -> None:
        def run(function: Callable[[], None]) -> None:
            try:
                function()
            except BaseException as error:
                self._errors.append(error)

        self._stopped = threading.Event()
        self._errors: list[BaseException] = []
        self._threads = [threading.Thread(target=run, args=(one,)) for one in functions]
        for thread in self._threads:
            thread.start()

    def check(self) -> None:
        """Raise the first error so far, if there is one."""
        if self._errors:
            raise self._errors[0]

    def close(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        Threads.check(self)


class Load(Threads):
    """Threads that submit numbered commands one after another, and record the outcomes.

    `pause` is the time after each command, which may be changed at any time; `size` is the minimum
    size of a command in bytes; after `timeout` the outcome of a command counts as unknown.
    While the test waits for something else, from `BUSY_SECONDS` after `await_more` on, the pause
    is at least `idle_pause`.
    """

    def __init__(
        self,
        group: RaftGroup,
        clients: int,
        *,
        pause: float = 0.0,
        idle_pause: float = 0.0,
        size: int = 0,
        timeout: float = RETRY_SECONDS,
    ) -> None:
        self.pause, self.size, self._timeout = pause, size, timeout
        self._idle_pause, self._idle_at = idle_pause, inf
        self.acknowledged: dict[bytes, int] = {}
        """The index of each acknowledged command."""
        self.unknown: set[bytes] = set()
        self.reads = 0
        """Number of responses to a `Reader`."""
        self.watchers: list[Threads] = []
        """Readers and observers: their errors may be the reason for missing progress."""
        self.servers = [group.client_address(name) for name in group.names]
        self._start(*[partial(self._run, number) for number in range(clients)])

    def _run(self, number: int) -> None:
        count = 0
        while not self._stopped.is_set():
            with CommandClient(self.servers, timeout=self._timeout) as group:
                while not self._stopped.is_set():
                    count += 1
                    command = b"load %d %d" % (number, count)
                    if not self._submit(group, command.ljust(self.size, b".")):
                        break
                    self._stopped.wait(self.current_pause())

    def current_pause(self) -> float:
        return max(self.pause, self._idle_pause if time.monotonic() > self._idle_at else 0)

    def _submit(self, group: CommandClient, command: bytes) -> bool:
        try:
            self.acknowledged[command] = group.submit(command)
        except OutcomeUnknown:
            self.unknown.add(command)
            return False
        except EngineError:
            return False
        return True

    def check(self) -> None:
        for threads in (self, *self.watchers):
            Threads.check(threads)

    def await_more(self, count: int) -> None:
        """Wait until `count` more commands are acknowledged."""
        target, self._idle_at = len(self.acknowledged) + count, inf
        eventually(lambda: self.check() or len(self.acknowledged) >= target, "progress")
        self._idle_at = time.monotonic() + BUSY_SECONDS

    def await_read(self) -> None:
        """Wait until one more read is answered."""
        before = self.reads
        eventually(lambda: self.check() or self.reads > before, "a read")


class Reader(Threads):
    """A thread that reads repeatedly, and fails if a read has missed an acknowledged command."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._start(self._run)
        load.watchers.append(self)

    def _run(self) -> None:
        load, commands_min = self._load, 0
        with CommandClient(load.servers, timeout=RETRY_SECONDS) as group:
            while not self._stopped.is_set():
                # The latest acknowledgements include the highest index.
                commands_min = max(commands_min, *list(load.acknowledged.values())[-8:], 0)
                try:
                    commands = group.count_commands().commands
                except ConnectionFailed, OutcomeUnknown:
                    continue
                assert commands >= commands_min, f"a read has {commands} of {commands_min} commands"
                commands_min = commands
                load.reads += 1
                self._stopped.wait(max(0.01, load.current_pause()))


class Observer(Threads):
    """Threads that record what each member applies, also over restarts, and fail if two members
    have applied different entries. `commands` has all commands by index."""

    def __init__(self, group: RaftGroup) -> None:
        self.commands: dict[int, bytes] = {}
        self._entries: dict[int, tuple[int, int]] = {}
        """Term and checksum of each entry, by index."""
        self._reached = [0] * len(group.names)
        self._lock = threading.Lock()
        addresses = enumerate(map(group.admin_address, group.names))
        self._start(*[partial(self._run, number, address) for number, address in addresses])

    def _run(self, number: int, address: str) -> None:
        after = 0
        while not self._stopped.is_set():
            with AdminClient(address, timeout=0.5) as admin:
                try:
                    while not self._stopped.is_set():
                        after = self._record(number, after, admin.read_applied(after))
                except ConnectionFailed, OutcomeUnknown:
                    self._stopped.wait(0.02)

    def _record(self, number: int, after: int, applied: Any) -> int:
        if not applied.entries:
            self._reached[number] = applied.commands
            return int(applied.first - 1)
        place = self._reached[number]
        with self._lock:
            for index, (term, kind, body) in enumerate(applied.entries, applied.first):
                own = (term, zlib.crc32(body))
                other = self._entries.setdefault(index, own)
                assert other == own, f"entry {index} is {own} here and {other} elsewhere"
                for command in command_log.decode_commands(body) if kind == COMMAND else ():
                    place += 1
                    known = self.commands.setdefault(place, command)
                    assert known == command, f"command {place}: {command!r}, and was {known!r}"
        self._reached[number] = place
        return int(applied.first + len(applied.entries) - 1)

    def await_commands(self, commands: int) -> None:
        """Wait until this many commands of some member were observed."""
        eventually(lambda: self.check() or max(self._reached) >= commands, "the observer")
