"""Groups of real Raft replicas for tests, with the fault proxy on each link.

    with RaftGroup(tmp_path, 3, seed=7) as group:
        leader = group.await_leader()
        with group.load() as load:
            group.kill(leader)
            group.start(leader)
        group.check(load)

The base class is in `engine.testing.chaos.replica_group`. Admin clients and clients connect to
members directly; only the traffic between members uses the proxy.

With snapshots a member's log does not start at the beginning, so `check` cannot read all of it.
Then an `Observer` records the entries during the test, for `check_observed`.
"""

from __future__ import annotations

import contextlib
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path
from typing import Any, Self

from fixed_leader import fix_leader
from forking import shared_keeper
from support import eventually, scaled_timeout

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown
from engine.replica import command_log
from engine.replica.client import AdminClient, CommandClient
from engine.replica.client_messages import Status
from engine.storage.entries import COMMAND
from engine.testing.chaos.replica_group import ADMIN_SECONDS, PROGRAM, ReplicaGroup

__all__ = ["PROGRAM", "Load", "Observer", "RaftGroup", "Reader"]
BUSY_SECONDS = 0.3


class RaftGroup(ReplicaGroup):
    """A `ReplicaGroup` of the command log, with load and checks, and timeouts for this machine.

    The founding members run when the block begins.
    """

    def __init__(
        self,
        folder: Path,
        members: int,
        *,
        admin_seconds: float = ADMIN_SECONDS,
        verb: str = "raft",
        **how: Any,
    ) -> None:
        how |= {"admin_seconds": scaled_timeout(admin_seconds), "keeper": shared_keeper()}
        super().__init__(folder, members, verb=verb, **how)

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            for name in self.founders:
                self.start(name)
        except BaseException:
            self.close()
            raise
        return self

    # --- status ----------------------------------------------------------------------------------

    def await_leader(self, among: Sequence[str] = (), *, seconds: float = 60) -> str:
        """Return the leader of the latest term among these, once there is one that the others
        follow."""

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

    def followers(self) -> list[str]:
        leader = self.await_leader()
        return [name for name in self.running() if name != leader]

    def commands(self, name: str, upto: int = 0) -> list[bytes]:
        """Return all commands that a member has applied, in order. Fails if its log begins
        later."""
        status = eventually(lambda: self.status(name), description=f"{name} answers")
        result: list[bytes] = []
        after, last = 0, max(upto, status.applied)
        while after < last:
            applied = self.admin_client(name).read_applied(after)
            assert applied.entries, f"{name} has a snapshot in place of its first entries"
            for _, kind, body in applied.entries:
                if kind == COMMAND:
                    result += command_log.decode_commands(body)
            after = applied.first + len(applied.entries) - 1
        return result

    def await_agreement(
        self, names: Sequence[str] = (), *, seconds: float = 60, observer: Observer | None = None
    ) -> dict[str, Status]:
        """Wait until these members, or all running ones, have applied the same entries.

        Fails early if the observer has already seen a difference.
        """

        def result() -> dict[str, Status]:
            if observer is not None:
                observer.check()
            statuses = self.statuses(names)
            states = {(s.applied, s.commands, s.digest) for s in statuses.values()}
            complete = len(statuses) == len(names or self.running())
            return statuses if complete and len(states) == 1 else {}

        return eventually(result, "all members have applied the same")

    # --- load ------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def load(self, clients: int = 3, **how: Any) -> Iterator[Load]:
        """Submit commands from several clients while the block runs."""
        load = Load([self.client_address(name) for name in self.names], clients, **how)
        try:
            yield load
        finally:
            load.stop()

    @contextlib.contextmanager
    def reads(self, load: Load, names: Sequence[str] = (), **how: Any) -> Iterator[Reader]:
        """Read from all members, or these, while the block runs; no read may miss an acknowledged
        command."""
        reader = Reader([self.client_address(name) for name in names or self.names], load, **how)
        try:
            yield reader
        finally:
            reader.stop()

    @contextlib.contextmanager
    def observe(self) -> Iterator[Observer]:
        """Record what all members apply while the block runs."""
        observer = Observer([f"{self.cluster.address(name)}.a" for name in self.names])
        try:
            yield observer
        finally:
            observer.stop()

    def check_observed(self, load: Load, observer: Observer, names: Sequence[str] = ()) -> Status:
        """Do the same as `check` for a group with snapshots.

        All members agree, each acknowledged command is there once at its index, and no refused one.
        A few commands may not have been observed, because all members had them in a snapshot when
        they were requested; only their number is checked.
        """
        status = next(iter(self.await_agreement(names, observer=observer).values()))
        observer.await_commands(status.commands)
        assert load.acknowledged, "nothing was acknowledged: this tests nothing"
        seen, last = observer.commands, status.commands
        assert max(load.acknowledged.values()) <= last, "what was acknowledged is lost"
        places = {index: command for command, index in load.acknowledged.items()}
        assert len(places) == len(load.acknowledged), "two commands have one place"
        for command, index in load.acknowledged.items():
            assert seen.get(index, command) == command, (command, index, seen[index])
        once = set(seen.values())
        assert len(seen) == len(once), "a command is there twice"
        known = load.acknowledged.keys() | load.unknown
        strange = {command for command in once if command.startswith(load.name)} - known
        assert not strange, f"commands are there that were refused: {strange}"
        unknown = [p for p in range(1, last + 1) if p not in places and p not in seen]
        assert len(unknown) <= len(load.unknown - once), "more commands than were submitted"
        assert 2 * len(seen) >= last, f"only {len(seen)} of {last} commands were witnessed"
        return status

    def check(self, load: Load, names: Sequence[str] = ()) -> list[bytes]:
        """Check that all members agree and have each acknowledged command once at its index.

        Returns the commands.
        """
        self.await_agreement(names)
        logs = {name: self.commands(name) for name in names or self.running()}
        first = next(iter(logs.values()))
        assert all(log == first for log in logs.values()), {n: len(x) for n, x in logs.items()}
        assert load.acknowledged, "nothing was acknowledged: this tests nothing"
        for command, index in load.acknowledged.items():
            assert index <= len(first), f"{command!r} was acknowledged as {index} and is lost"
            assert first[index - 1] == command, (command, index, first[index - 1])
        known = load.acknowledged.keys() | load.unknown
        assert len(first) == len(set(first)), "a command is there twice"
        own = [command for command in first if command.startswith(load.name)]
        assert set(own) <= known, "a command is there that was refused"
        return first


class Load:
    """Threads that submit numbered commands one after another, and record the outcomes.

    `name` distinguishes the commands from those of other loads; `pause` is the time after each
    command, which may be changed at any time; `size` is the minimum size of a command in bytes.
    While the test waits for something else, from `BUSY_SECONDS` after `await_more` on, the pause
    is at least `idle_pause`.
    """

    def __init__(
        self,
        servers: Sequence[str],
        clients: int,
        *,
        name: bytes = b"load",
        pause: float = 0.0,
        idle_pause: float = 0.0,
        size: int = 0,
    ) -> None:
        self.name, self.pause, self.size = name, pause, size
        self._idle_pause, self._idle_at = idle_pause, inf
        self.acknowledged: dict[bytes, int] = {}
        """The index of each acknowledged command."""
        self.unknown: set[bytes] = set()
        self.refused = 0
        self.acknowledged_at: list[tuple[float, bytes]] = []
        """The time of each acknowledgement (CLOCK_MONOTONIC seconds)."""
        self._servers = list(servers)
        self._stopped = threading.Event()
        self._errors: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._run, args=(number,)) for number in range(clients)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, number: int) -> None:
        count = 0
        try:
            while not self._stopped.is_set():
                with CommandClient(self._servers, timeout=scaled_timeout(2)) as group:
                    while not self._stopped.is_set():
                        count += 1
                        command = b"%s %d %d" % (self.name, number, count)
                        command = command.ljust(self.size, b".")
                        if not self._submit(group, command):
                            break
                        self._stopped.wait(self.current_pause())
        except BaseException as error:
            self._errors.append(error)

    def current_pause(self) -> float:
        return max(self.pause, self._idle_pause if time.monotonic() > self._idle_at else 0)

    def _submit(self, group: CommandClient, command: bytes) -> bool:
        try:
            self.acknowledged[command] = group.submit(command)
            self.acknowledged_at.append((time.monotonic(), command))
        except OutcomeUnknown:
            self.unknown.add(command)
            return False
        except EngineError:
            self.refused += 1
            return False
        return True

    def await_more(self, count: int, seconds: float = 60) -> None:
        """Wait until `count` more commands are acknowledged."""
        target, self._idle_at = len(self.acknowledged) + count, inf
        eventually(lambda: len(self.acknowledged) >= target, "progress")
        self._idle_at = time.monotonic() + BUSY_SECONDS

    def stop(self) -> None:
        """End the threads, and raise their first error."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        if self._errors:
            raise self._errors[0]


class Reader:
    """A thread that reads repeatedly; `stop` fails if a read has missed an acknowledged command."""

    def __init__(self, servers: Sequence[str], load: Load, *, pause: float = 0.01) -> None:
        self.responses = 0
        """Number of responses."""
        self._servers, self._load, self._pause = list(servers), load, pause
        self._stopped = threading.Event()
        self._errors: list[BaseException] = []
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        commands_min = 0
        try:
            with CommandClient(self._servers, timeout=scaled_timeout(2)) as group:
                while not self._stopped.is_set():
                    # The latest acknowledgements include the highest index.
                    places = list(self._load.acknowledged.values())[-8:]
                    commands_min = max(commands_min, *places, 0)
                    try:
                        commands = group.count_commands().commands
                    except (ConnectionFailed, OutcomeUnknown):
                        continue
                    assert commands >= commands_min, (
                        f"{commands_min} were there, and {commands} were seen"
                    )
                    commands_min = commands
                    self.responses += 1
                    self._stopped.wait(max(self._pause, self._load.current_pause()))
        except BaseException as error:
            self._errors.append(error)

    def stop(self) -> None:
        """End the thread, and raise its error."""
        self._stopped.set()
        self._thread.join()
        self.check()

    def check(self) -> None:
        """Raise the error so far, if there is one."""
        if self._errors:
            raise self._errors[0]


class Observer:
    """Threads that record what each member applies, also over restarts.

    `commands` has all commands by index. `stop` fails if two members have applied different
    entries.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self.commands: dict[int, bytes] = {}
        self._entries: dict[int, tuple[int, int]] = {}
        """Term and checksum of each entry, by index."""
        self._reached = [0] * len(addresses)
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._errors: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._run, args=(number, address))
            for number, address in enumerate(addresses)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, number: int, address: str) -> None:
        after = 0
        try:
            while not self._stopped.is_set():
                with AdminClient(address, timeout=0.5) as admin:
                    try:
                        while not self._stopped.is_set():
                            after = self._record(number, after, admin.read_applied(after))
                    except (ConnectionFailed, OutcomeUnknown):
                        self._stopped.wait(0.02)
        except BaseException as error:
            self._errors.append(error)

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

    def await_commands(self, commands: int, seconds: float = 60) -> None:
        """Wait until this many commands of some member were observed."""
        eventually(lambda: max(self._reached) >= commands or self._errors, "the observer")

    def stop(self) -> None:
        """End the threads, and raise their first error."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self.check()

    def check(self) -> None:
        """Raise the first error so far, if there is one."""
        if self._errors:
            raise self._errors[0]
