"""Harness of the Raft labs on real processes: `engine raft serve`, in real time.

A crash is SIGKILL, a pause is SIGSTOP. Each link runs through the fault proxy, which also counts
messages; admin requests bypass it. One thread drives a lab and receives messages whenever it lets
time pass. A `ReadApplied` request is always pending at each server, so applied entries are known
and compared immediately (`raft_applied_log`).

After half of the crashes the other servers notice at once, because connections break; after the
others they do not, since the links were cut before. Data that the kernel already has is not lost
with its process.

A process can be late at any moment, so an election is never a failure here, and only the soak
checks the labs' time limits. The simulator checks both.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from pathlib import Path
from time import monotonic, monotonic_ns
from typing import Any, Self

from labs.raft.raft_applied_log import AppliedLog
from labs.raft.raft_client import Clerk, Submitted
from labs.raft.raft_common import NOT_TAKEN, SNAPSHOT_EVERY, Start, Steps, Tester
from raft_group import RaftGroup
from support import WATCHDOG, ci_or_full

from engine.raft.messages import VoteReply, VoteRequest
from engine.replica.client_messages import AppliedEntries, GetStatus, ReadApplied, Started, Status
from engine.replica.client_messages import Start as Ask
from engine.runtime.environment import SocketEnvironment
from engine.sansio import SECOND, LinkChanged, Nanos, Received, Send, peer
from engine.sansio_server import Server
from engine.testing.simulator.message_faults import LABRPC_REORDERING, LABRPC_UNRELIABLE, NO_FAULTS
from engine.wire.endpoint import Dialer

POLL_SECONDS = 0.002
"""Seconds between two checks of a condition if no message arrives."""
ENTRY_BYTES = 24
"""Maximum overhead of the codec for an entry's body: numbers, lengths, and the checksum."""


class RunEnded(Exception):
    """The run was cancelled while the lab was busy."""


class Replica:
    """Known state of one server since its last start."""

    def __init__(self, at: int, name: str, address: str) -> None:
        self.at, self.name, self.address = at, name, address
        self.running = self.linked = self.paused = False
        self.incarnation = 0
        self.reached = 0
        """Last index that it has reported as applied."""
        self.following = 0
        """Number of the pending `ReadApplied`; 0 if there is none."""
        self.status: Status | None = None


class ProcessLab(Tester):
    """A group of server processes, as a context manager. AssertionError for every violation."""

    punctual = False
    poll = 0.004
    disk_max, crashed_disk_max = 36 << 10, 48 << 10
    """Maximum disk use in blocks of 4 KiB: the log's files, two snapshots, and one being written.
    """

    def __init__(
        self,
        folder: Path,
        seed: int,
        servers: int,
        *,
        unreliable: bool = False,
        snapshots: bool = False,
        delay: Nanos = 0,
        disk: Nanos = 0,
        flags: Sequence[str] = (),
        program: str = "engine_cmd.main",
        time_limits: bool = ci_or_full(False, True),
        over: threading.Event | None = None,
    ) -> None:
        """`delay` is the duration of a message. `disk` is only for simulators. `program` runs
        instead of `engine`, with the additional `flags`. Without `time_limits` the watchdog
        replaces the labs' limits. `over` cancels the run."""
        every = str(SNAPSHOT_EVERY if snapshots else 0)
        segment = str(4096 if snapshots else 1 << 16)
        shape = ("--timing", "labs", "--snapshot-every", every, "--segment-bytes", segment)
        self.rng = random.Random(seed)
        self.servers = servers
        self.connected = [True] * servers
        self.book = AppliedLog()
        self.leaders: dict[int, int] = {}
        """Term -> leader."""
        self.over = over or threading.Event()
        self._program, self._delay, self._time_limits = program, delay, time_limits
        self._cuts: set[tuple[str, str]] = set()
        self._began = monotonic()
        self._due: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = 0
        self._answers: dict[int, Any] = {}
        self._asked: dict[int, tuple[Replica, int]] = {}
        """Request number -> server and its incarnation."""
        self._loads = self._installs = 0
        self.group = RaftGroup(folder, servers, seed=seed, flags=(*shape, *flags))
        self.proxy = self.group.proxy
        self.replicas = [
            Replica(at, name, f"{self.group.cluster.address(name)}.a")
            for at, name in enumerate(self.group.names)
        ]
        self._by_address = {replica.address: replica for replica in self.replicas}
        self.environment = SocketEnvironment(role="admin")
        self.clerk = Clerk([self.group.client_address(name) for name in self.group.names])
        self._clients = Server(self.clerk, SocketEnvironment())
        self._unreliable = unreliable

    def __enter__(self) -> Self:
        try:
            self.set_unreliable(self._unreliable)
            self.restart(*range(self.servers))
            self.environment.keep_connected([replica.address for replica in self.replicas])
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        """End all processes. Raises EngineError if one has crashed, also after another error."""
        self._clients.environment.close()
        self.environment.close()
        self.group.__exit__(None, None, None)

    # --- time ------------------------------------------------------------------------------------

    def now(self) -> float:
        return monotonic() - self._began

    def patience(self, seconds: float) -> float:
        return seconds if self._time_limits else max(seconds, WATCHDOG)

    def run_for(self, seconds: float) -> None:
        deadline = monotonic() + seconds
        self.turn(0)
        while (left := deadline - monotonic()) > 0:
            self.turn(left)

    def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Let the time pass until a condition holds, or until the timeout. Returns whether it
        holds. The condition is checked after every message, and every few milliseconds."""
        deadline = monotonic() + seconds
        self.turn(0)
        while not condition():
            if monotonic() > deadline:
                return False
            self.turn(POLL_SECONDS)
        return True

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule an action, which runs while the lab lets time pass."""
        self._numbers += 1
        heappush(self._due, (monotonic() + seconds, self._numbers, action))

    def together(self, *all_steps: Steps) -> Callable[[], bool]:
        going = set(range(len(all_steps)))

        def step(at: int, steps: Steps) -> None:
            try:
                self.after(next(steps), lambda: step(at, steps))
            except StopIteration:
                going.discard(at)

        for at, steps in enumerate(all_steps):
            self.after(0, lambda at=at, steps=steps: step(at, steps))  # type: ignore[misc]
        return lambda: not going

    def turn(self, seconds: float) -> None:
        """Receive messages and run due actions, waiting for at most so many seconds."""
        if self.over.is_set():
            raise RunEnded("the run was ended")
        for replica in self.replicas:
            exited = replica.running and not replica.linked and not self._is_running(replica)
            assert not exited, self.picture()
        now = monotonic()
        if self._due:
            seconds = max(0.0, min(seconds, self._due[0][0] - now))
        busy = self.clerk.busy()
        if busy:
            seconds = min(seconds, POLL_SECONDS)
        self.environment.wait(monotonic_ns() + int(seconds * SECOND))
        self._receive()
        if busy:
            self._clients.run_once()
        while self._due and self._due[0][0] <= monotonic():
            heappop(self._due)[2]()

    # --- messages from servers --------------------------------------------------------------------

    def _receive(self) -> None:
        for event in self.environment.poll(4096, 1 << 24):
            if type(event) is LinkChanged:
                replica = self._by_address[event.link.principal]
                replica.linked, replica.following = event.up, 0
                if event.up and replica.running:
                    self._follow(replica)
            elif type(event) is Received:
                self._handle(event.message)

    def _handle(self, message: Any) -> None:
        replica, incarnation = self._asked.pop(message.number, (None, 0))
        if replica is None:
            return
        if type(message) is AppliedEntries:
            if replica.following == message.number:
                self._applied(replica, message)
                self._follow(replica)
            return
        if type(message) is Status and replica.incarnation == incarnation:
            replica.status = message
            if message.role == "leader":
                first = self.leaders.setdefault(message.term, replica.at)
                assert first == replica.at, f"{first} and {replica.at} lead term {message.term}"
        self._answers[message.number] = message

    def _applied(self, replica: Replica, reported: AppliedEntries) -> None:
        """Record applied entries, or that a snapshot replaced them."""
        name, last = replica.name, replica.reached
        if reported.entries:
            assert reported.first == last + 1, f"{name} applies {reported.first} after {last}"
            for index, entry in enumerate(reported.entries, reported.first):
                self.book.applied(name, index, entry)
                replica.reached = index
            if self.book.counts[replica.reached] == reported.commands:
                self.book.holds(name, replica.reached, reported.commands, reported.digest)
            return
        assert reported.first > last + 1, f"{name} goes from {last} back to {reported.first - 1}"
        self._loads += 1
        self._installs += last > 0
        self.book.holds(name, reported.first - 1, reported.commands, reported.digest)
        replica.reached = reported.first - 1

    def _follow(self, replica: Replica) -> None:
        replica.following = self._request(replica, ReadApplied, replica.reached, 1000)

    def _request(self, replica: Replica, kind: Any, *about: Any) -> int:
        self._numbers += 1
        self._asked[self._numbers] = replica, replica.incarnation
        self.environment.send([Send(peer(replica.address), kind(self._numbers, *about))])
        return self._numbers

    def _statuses(self, servers: Sequence[int]) -> dict[int, Status]:
        """Return the current statuses of these servers; the last known one if a server is
        stopped."""
        sent_at: dict[int, int] = {}
        there = [self.replicas[at] for at in servers if not self.replicas[at].paused]

        def answered() -> bool:
            for replica in there:
                if replica.at not in sent_at and replica.linked:
                    sent_at[replica.at] = self._request(replica, GetStatus)
            return all(sent_at.get(replica.at) in self._answers for replica in there)

        for replica in there:
            assert replica.running, f"server {replica.at} is dead"
        assert self.until(answered, WATCHDOG), f"no status: {self.picture()}"
        for number in sent_at.values():
            del self._answers[number]
        found = {at: self.replicas[at].status for at in servers}
        return {at: status for at, status in found.items() if status is not None}

    def status(self, at: int) -> Status:
        return self._statuses([at])[at]

    # --- servers ---------------------------------------------------------------------------------

    def is_up(self, at: int) -> bool:
        return self.replicas[at].running

    def crash(self, *servers: int) -> None:
        """Kill servers with SIGKILL. Half of the time the links are cut before, so connections stay
        open."""
        for at in servers:
            replica = self.replicas[at]
            assert replica.running, f"server {at} is dead"
            seen = self.rng.random() < 0.5
            if not seen:
                self.disconnect(at)
            self.group.kill(replica.name)
            replica.running = replica.paused = False
            replica.status = None
            self.disconnect(at)

    def restart(self, *servers: int) -> None:
        for at in servers:
            replica = self.replicas[at]
            if replica.running:
                self.crash(at)
            assert self.until(lambda replica=replica: not replica.linked, WATCHDOG)  # type: ignore[misc]
            replica.incarnation += 1
            replica.reached = replica.following = 0
            self.connect(at)
            self.group.start(replica.name, program=self._program)
            replica.running = True

    def state(self, at: int) -> tuple[int, bool]:
        status = self.status(at)
        return status.term, status.role == "leader"

    def role(self, at: int) -> tuple[str, int]:
        """Return (`follower`, `candidate` or `leader`, term)."""
        status = self.status(at)
        return status.role, status.term

    def request_vote(self, at: int, *, candidate: int, term: int) -> bool:
        """Ask a server for its vote in the name of another one, whose log is as long as its own.
        Returns whether it was granted."""
        ids = [self.group.ids[name] for name in self.group.names]
        request = VoteRequest(term, ids[candidate], ids[at], term - 1, self.last(at), False, True)
        address = self.group.cluster.address(self.replicas[at].name)
        with Dialer(address, role="replica", incarnation=monotonic_ns()) as dialer:
            dialer.connect(WATCHDOG)
            dialer.send(request)
            reply = dialer.receive(WATCHDOG)
        assert type(reply) is VoteReply, reply
        assert reply.term == term
        return reply.granted

    def pause(self, at: int, seconds: float) -> None:
        """Stop a server with SIGSTOP. SIGCONT follows while the lab lets time pass."""
        replica = self.replicas[at]
        self.status(at)
        replica.paused = True
        self.group.cluster.pause(replica.name)
        self.after(seconds, lambda: self.resume(at))

    def resume(self, at: int) -> None:
        replica = self.replicas[at]
        if replica.paused:
            replica.paused = False
            self.group.cluster.resume(replica.name)

    def picture(self) -> str:
        return "; ".join(map(self._describe, self.replicas))

    def _describe(self, replica: Replica) -> str:
        words = [
            word
            for word, on in (
                ("dead", not replica.running),
                ("exited unexpectedly", replica.running and not self._is_running(replica)),
                ("stopped", replica.paused),
                ("silent", not replica.linked),
                ("cut off", not self.connected[replica.at]),
            )
            if on
        ]
        if replica.status is not None:
            status = replica.status
            words.append(f"{status.role} of term {status.term}, log {status.base} to {status.last}")
        return f"{replica.name}: {', '.join(words)}, applied {replica.reached}"

    def _is_running(self, replica: Replica) -> bool:
        return self.group.cluster.node(replica.name).running

    # --- internal state ---------------------------------------------------------------------------

    def rejected(self) -> None:
        return None

    def loads(self) -> int:
        return self._loads

    def installs(self) -> int:
        """Count how often a server that had applied entries received a snapshot."""
        return self._installs

    def last(self, at: int) -> int:
        return self.status(at).last

    # --- network ---------------------------------------------------------------------------------

    def _cut(self) -> None:
        on = dict(zip(self.group.names, self.connected, strict=True))
        cuts = {(a, b) for a in on for b in on if a != b and not (on[a] and on[b])}
        for pair in cuts - self._cuts:
            self.proxy.cut(*pair)
        for pair in self._cuts - cuts:
            self.proxy.heal(*pair)
        self._cuts = cuts

    def set_unreliable(self, unreliable: bool, *, reordering: bool = False) -> None:
        faults = LABRPC_REORDERING if reordering else LABRPC_UNRELIABLE
        if not unreliable:
            span = (self._delay, self._delay)
            faults = NO_FAULTS._replace(request_delay=span, reply_delay=span)
        self.proxy.set_message_faults("*", "*", faults)

    @property
    def bytes(self) -> int:  # type: ignore[override]
        total = self.proxy.total()
        return total.request_bytes + total.reply_bytes

    def rpcs(self) -> int:
        return self.proxy.total().requests

    def rpc_count(self, at: int) -> int:
        return self.proxy.total(self.replicas[at].name).requests

    # --- commands --------------------------------------------------------------------------------

    def offer(self, at: int, body: bytes) -> int:
        return self._request(self.replicas[at], Ask, body)

    def settled(self, contexts: Iterable[int]) -> Steps:
        """Wait until all these submissions have a result, except for those whose server has crashed
        or is stopped."""
        deadline = self.now() + WATCHDOG
        waiting = set(contexts)
        while waiting:
            assert self.now() < deadline, f"no response to a command: {self.picture()}"
            waiting = {number for number in waiting if self._response_expected(number)}
            if waiting:
                yield POLL_SECONDS / 2

    def _response_expected(self, number: int) -> bool:
        replica, incarnation = self._asked.get(number, (None, 0))
        if replica is None or number in self._answers:
            return False
        return replica.linked and not replica.paused and replica.incarnation == incarnation

    def placed(self, context: int) -> Start:
        answer = self._answers.pop(context, None)
        if type(answer) is not Started or not answer.command_number:
            return NOT_TAKEN
        return Start(answer.command_number, answer.term, True)

    def submit(self, body: bytes, *among: int) -> Submitted:
        """Submit a command as a client, to these servers or to all connected ones."""
        others = [at for at in range(self.servers) if self.connected[at]]
        return self.clerk.submit(body, among or others)

    def n_committed(self, number: int) -> tuple[int, bytes | None]:
        self.turn(0)
        counts = self.book.counts
        there = [r for r in self.replicas if r.running and counts[r.reached] >= number]
        return len(there), self.book.command(number) if there else None

    def log(self, at: int) -> list[bytes]:
        return self.book.log(self.replicas[at].reached)

    # --- sizes -----------------------------------------------------------------------------------

    def log_bytes(self) -> int:
        """Return the size of the longest live log, as the codec might write it at most."""
        statuses = self._statuses([at for at in range(self.servers) if self.is_up(at)])
        return max(s.log_bytes + ENTRY_BYTES * (s.last - s.base + 1) for s in statuses.values())

    def disk_bytes(self) -> int:
        statuses = self._statuses([at for at in range(self.servers) if self.is_up(at)])
        return max(status.disk_bytes for status in statuses.values())

    # --- final checks -----------------------------------------------------------------------------

    def finish(self) -> None:
        """Check the time limit. Then end all faults, and check that all servers apply one log,
        which has every acknowledged command."""
        try:
            super().finish()
        finally:
            self._heal()
            self.one(self.servers)
            self.clerk.check_acknowledged(self.book.command)

    def _heal(self) -> None:
        """End the activities and faults of a case, which may have failed at any point."""
        self._due.clear()
        self.set_unreliable(False)
        self.crash(*[r.at for r in self.replicas if r.running and not self._is_running(r)])
        for replica in self.replicas:
            self.resume(replica.at)
            if replica.running:
                self._follow(replica)
        self.restart(*[replica.at for replica in self.replicas if not replica.running])
        self.connect_all()
