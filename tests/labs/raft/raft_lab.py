"""Harness of the Raft labs in the simulator: a group without random faults, in virtual time.

It implements `raft_common.Tester` with simulated servers, counts and bytes of RPCs, and the network
of labrpc with its losses, delays and long reordering. RPCs that would fail after up to seven
seconds get no response here. The members run the production core, server loop, codec, log and
snapshots, and the simulation's invariants are checked after every event, unless a test measures
what the lab's own checks detect.

Servers have numbers from 0. A command's *number* counts commands from 1, like the labs' indexes,
where leaders add no entry of their own; its index in the log is larger by the leaders' no-ops.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from typing import TYPE_CHECKING, Any

from labs.raft.raft_common import NOT_TAKEN, SNAPSHOT_EVERY, Start, Steps, Tester

from engine.kernels.checksum import crc32c
from engine.raft.config import LAB_TIMEOUTS
from engine.raft.leader import Leader
from engine.raft.messages import (
    Appended,
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    TimeoutNow,
    VoteRequest,
)
from engine.sansio import SECOND, Nanos
from engine.storage.entries import COMMAND, Append, Entry, RecoveredLog
from engine.testing.simulations.raft.invariants import InvariantChecker
from engine.testing.simulations.raft.simulated_node import GROUP, SimulatedNode
from engine.testing.simulations.raft.simulation import RaftCluster
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.event_queue import MILLISECOND, EventQueue
from engine.testing.simulator.message_faults import (
    LABRPC_REORDERING,
    LABRPC_UNRELIABLE,
    MessageFaults,
)
from engine.testing.simulator.network import Network, PipeFaults
from engine.wire.codec import encode, registered_messages

if TYPE_CHECKING:
    from engine.raft.messages import RequestRefused
    from engine.sansio import Link

ANSWERED = 0.0001
"""Seconds until a server has processed a submitted command."""
REQUESTS = (VoteRequest, AppendEntries, InstallSnapshot, TimeoutNow)
REQUEST_KINDS = {kind for kind, message in registered_messages().items() if message in REQUESTS}


class LabNetwork(Network):
    """Network of the simulator. If `message_faults` is set, it behaves like labrpc's network, with
    lost, late and reordered RPCs."""

    def __init__(self, timeline: EventQueue, faults: PipeFaults) -> None:
        super().__init__(timeline, faults)
        self.message_faults: MessageFaults | None = None

    def send(self, pipe: Hashable, deliver: Callable[[Any], None], message: Any, **options) -> None:
        if self.message_faults is None:
            super().send(pipe, deliver, message, **options)
            return
        rng = self.queue.rng
        request = message[0] in REQUEST_KINDS
        fates = (
            self.message_faults.request_delays(rng)
            if request
            else self.message_faults.reply_delays(rng)
        )
        for delay in fates:
            self.queue.schedule(
                delay + self.queue.exponential_delay(MILLISECOND // 10), deliver, message
            )


class LabJudge(InvariantChecker):
    """Invariants of the simulation, and the labs' record of the commands that each server
    applied."""

    def __init__(self, cluster: RaftLab, judging: bool) -> None:
        super().__init__(cluster)
        self.judging = judging
        self.logs: dict[str, list[bytes]] = {}
        """Commands that each server has applied or restored since its start."""
        self.reached: Counter[str] = Counter()
        """Last index that each server has applied."""
        self.entries: list[tuple[int, bytes]] = [(0, b"")]
        """Index -> kind and body, as applied by the first server."""
        self.commands: list[bytes] = []
        self.counts, self.digests = [0], [0]
        """Index -> number of commands up to there, and a checksum over them."""
        self.numbers: dict[tuple[int, int], int] = {(0, 0): 0}
        """(index, term) of an entry -> number of commands up to it, committed or not."""

    def begins(self, name: str) -> None:
        """Reset a server's record at its start: its memory was lost."""
        self.logs[name] = []
        self.reached[name] = 0

    # --- invariants of the simulation -------------------------------------------------------------

    def on_recovered(self, node: SimulatedNode, found: RecoveredLog) -> None:
        if self.judging:
            super().on_recovered(node, found)

    def on_write(self, node: SimulatedNode, records: list[Any]) -> None:
        if self.judging:
            super().on_write(node, records)
        for record in records:
            if type(record) is Append:
                self._number(node, record)

    def on_synced(self, node: SimulatedNode, ticket: int) -> None:
        if self.judging:
            super().on_synced(node, ticket)

    def on_sent(self, node: SimulatedNode, message: Any) -> None:
        if self.judging:
            super().on_sent(node, message)

    def check_node(self, node: SimulatedNode) -> None:
        if self.judging:
            super().check_node(node)

    # --- record of the labs -----------------------------------------------------------------------

    def _number(self, node: SimulatedNode, record: Append) -> None:
        """Number the commands of new entries. A leader's own first entry follows older ones."""
        before = record.first - 1
        count = self.numbers.get((before, node.raft.log.term(before)))
        if count is None:
            return
        for index, entry in enumerate(record.entries, record.first):
            count += entry.kind == COMMAND
            self.numbers.setdefault((index, entry.term), count)

    def on_applied(self, node: SimulatedNode, index: int, entry: Entry) -> None:
        """Check that every server applies the same entries in order, without gaps."""
        if self.judging:
            super().on_applied(node, index, entry)
        name, last = node.name, self.reached[node.name]
        assert index == last + 1, f"{name} applies {index} after {last}"
        self.reached[name] = index
        if index == len(self.entries):
            self._decide(entry)
        what = (entry.kind, entry.body)
        known = self.entries[index]
        assert known == what, f"{name} applies {what} at {index}, and another applied {known}"
        if entry.kind == COMMAND:
            self.logs[name].append(entry.body)

    def _decide(self, entry: Entry) -> None:
        self.entries.append((entry.kind, entry.body))
        command = entry.kind == COMMAND
        self.counts.append(self.counts[-1] + command)
        digest = self.digests[-1]
        self.digests.append(crc32c(entry.body, digest) if command else digest)
        if command:
            self.commands.append(entry.body)

    def on_snapshot_loaded(self, node: SimulatedNode, before: int, index: int, digest: int) -> None:
        """Check that a snapshot equals a replay of the log and never moves a server back."""
        if self.judging:
            super().on_snapshot_loaded(node, before, index, digest)
        name, last = node.name, self.reached[node.name]
        assert index >= last, f"{name} loads a snapshot of {index}, and has applied {last}"
        fine = index < len(self.digests) and self.digests[index] == digest
        assert fine, f"{name} loads a snapshot of {index} that no replay gives"
        self.reached[name] = index
        self.logs[name] = self.commands[: self.counts[index]]
        self.cluster.counters["loaded"] += 1


class RaftLab(Tester, RaftCluster):
    """A group of simulated servers. AssertionError for every violation."""

    checker: LabJudge
    network: LabNetwork
    disk_max, crashed_disk_max = 32 << 10, 40 << 10
    """Bytes of a log with a few dozen small entries, spare segments and snapshots; and the same for
    a process that restarts repeatedly, since each start begins a segment."""

    def __init__(
        self,
        seed: int,
        servers: int,
        *,
        unreliable: bool = False,
        snapshots: bool = False,
        entries_max: int = 1024,
        delay: Nanos = MILLISECOND // 10,
        disk: Nanos = MILLISECOND // 5,
        checked: bool = True,
        judging: bool = True,
    ) -> None:
        """`entries_max` is for one message. `delay` and `disk` are the mean durations of a message
        and a sync. `checked` asserts the cores' own invariants after every step. `judging` enables
        the simulation's invariants."""
        shape = {
            "members": servers,
            "spares": 0,
            "timing": LAB_TIMEOUTS,
            "entries_max": entries_max,
            "delay": delay,
            "snapshot_every": SNAPSHOT_EVERY if snapshots else 0,
            "segment_bytes": 4096,
            "uncommitted_max": 1 << 20,
            "chunk_bytes": 1024,
            "disk": disk,
        }
        self.down: set[str] = set()
        super().__init__(seed, shape, keep=False, trace=False, checked=checked)
        self.checker = LabJudge(self, judging)
        self.network = LabNetwork(self.queue, self.network.faults)
        self.rng = self.queue.rng
        self.names = list(self.member_ids)
        self.servers = servers
        self.connected = [True] * servers
        self.answers: dict[int, Appended | RequestRefused] = {}
        self.requests: Counter[str] = Counter()
        self.bytes = 0
        """Bytes of sent requests and received replies."""
        self.rejections = 0
        """Number of appends whose previous entry was missing at the follower."""
        self.set_unreliable(unreliable)
        self.run_for(0.05)
        assert len(self.nodes()) == servers

    # --- time ------------------------------------------------------------------------------------

    def now(self) -> float:
        """Return the seconds since the beginning."""
        return self.queue.now / SECOND

    def run_for(self, seconds: float) -> None:
        """Let the time pass."""
        over: list[bool] = []
        self.queue.schedule(_nanos(seconds), over.append, True)
        while not over:
            self.queue.step()

    def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Let the time pass until a condition holds, or until the timeout. Returns whether it
        holds. The condition is checked after every event."""
        deadline = self.queue.now + _nanos(seconds)
        while not condition():
            if self.queue.now > deadline:
                return False
            self.queue.step()
        return True

    def together(self, *all_steps: Steps) -> Callable[[], bool]:
        """Start concurrent activities. Returns a function that reports whether all have ended."""
        going = [True] * len(all_steps)

        def step(at: int, steps: Steps) -> None:
            try:
                pause = next(steps)
            except StopIteration:
                going[at] = False
            else:
                self.queue.schedule(_nanos(pause), step, at, steps)

        for at, steps in enumerate(all_steps):
            self.queue.schedule(0, step, at, steps)
        return lambda: not any(going)

    # --- servers ---------------------------------------------------------------------------------

    def start_node(self, name: str) -> None:
        """Start a server, unless the test keeps it stopped."""
        if name in self.down or self.live_process(name) is not None:
            return
        self.checker.begins(name)
        super().start_node(name)

    def on_leader_elected(self, node: SimulatedNode) -> None:
        """Do nothing: only tests end a leader's term."""

    def server(self, at: int) -> SimulatedNode:
        node = self.node(self.names[at])
        assert node is not None, f"server {at} is dead"
        return node

    def is_up(self, at: int) -> bool:
        return self.live_process(self.names[at]) is not None

    def crash(self, *servers: int) -> None:
        """Crash servers: memory is lost, and half of the time all data that was not fsynced."""
        for at in servers:
            self.disconnect(at)
            self.down.add(self.names[at])
            self.stop_node(self.server(at), power=self.queue.chance(0.5))

    def restart(self, *servers: int) -> None:
        """Start servers from their disks and connect them. Running ones crash first."""
        for at in servers:
            if self.is_up(at):
                self.crash(at)
            self.down.discard(self.names[at])
            self.start_node(self.names[at])
            self.connect(at)

    def state(self, at: int) -> tuple[int, bool]:
        """Return (term, whether the server believes to be leader)."""
        raft = self.server(at).raft
        return raft.term, type(raft.role) is Leader

    def pause(self, at: int, seconds: float) -> None:
        self.server(at).pause(_nanos(seconds))

    def picture(self) -> str:
        return str(self.nodes())

    # --- internal state ---------------------------------------------------------------------------

    def rejected(self) -> int:
        return self.rejections

    def loads(self) -> int:
        return int(self.counters["loaded"])

    def installs(self) -> int:
        return int(self.counters["InstallSnapshot"])

    def last(self, at: int) -> int:
        return int(self.server(at).raft.log.last)

    def durable(self, at: int) -> int:
        return int(self.server(at).raft.synced_index)

    def gave(self, at: int, index: int) -> bool:
        """Return whether a server's leader knows that it has all entries up to this index."""
        leader, member = self.leader(), self.member_ids[self.names[at]]
        role = leader.raft.role if leader is not None else None
        return (
            type(role) is Leader
            and member in role.progress
            and (role.progress[member].match >= index)
        )

    # --- network ---------------------------------------------------------------------------------

    def _cut(self) -> None:
        self.heal()
        off = [name for at, name in enumerate(self.names) if not self.connected[at]]
        self.block_links(off, self.names)
        self.block_links(self.names, off)

    def set_unreliable(self, unreliable: bool, *, reordering: bool = False) -> None:
        """Use labrpc's unreliable network: a tenth of requests and replies is lost, and requests
        are up to 26 ms late; with `reordering`, two replies of three are up to 2.2 s late."""
        faults = LABRPC_REORDERING if reordering else LABRPC_UNRELIABLE
        self.network.message_faults = faults if unreliable else None

    def send(self, source: Process, link: Link, message: Any) -> None:
        if type(message) in REQUESTS:
            self.requests[source.name] += 1
            self.bytes += len(encode(message)[1])
        elif type(message) is AppendReply and not message.accepted:
            self.rejections += 1
        super().send(source, link, message)

    def _deliver(self, line: Any, to: Process, via: Link, sent: tuple[int, bytes]) -> None:
        source = line.dialer if to is line.listener else line.listener
        if (source.name, to.name) in self.blocked_links:
            return
        if sent[0] not in REQUEST_KINDS:
            self.bytes += len(sent[1])
        super()._deliver(line, to, via, sent)

    def rpc_count(self, at: int) -> int:
        """Return the number of requests sent by this server."""
        return self.requests[self.names[at]]

    # --- commands --------------------------------------------------------------------------------

    def offer(self, at: int, body: bytes) -> int:
        """Submit a command to a server. `placed` returns the result after `ANSWERED` seconds."""
        return self.propose_to(self.server(at), 0, body)

    def on_proposal_result(self, node: SimulatedNode, answer: Appended | RequestRefused) -> None:
        self.answers[answer.context] = answer
        super().on_proposal_result(node, answer)

    def settled(self, contexts: Iterable[int]) -> Steps:
        yield ANSWERED

    def placed(self, context: int) -> Start:
        answer = self.answers.get(context)
        if type(answer) is not Appended:
            return NOT_TAKEN
        number = self.checker.numbers[answer.first, answer.term]
        return Start(number, answer.term, True)

    def start_command(self, at: int, body: bytes) -> Start:
        """Submit a command like the labs' Start, without waiting for agreement."""
        context = self.offer(at, body)
        self.until(lambda: context in self.answers, ANSWERED * 100)
        return self.placed(context)

    def n_committed(self, number: int) -> tuple[int, bytes | None]:
        """Return (number of live servers that applied a command with this number, the command)."""
        count, found = 0, None
        for name in self.names:
            log = self.checker.logs.get(name, [])
            if self.live_process(name) is not None and number <= len(log):
                mine = log[number - 1]
                assert found in (None, mine), f"{found!r} and {mine!r} both are command {number}"
                count, found = count + 1, mine
        return count, found

    def log(self, at: int) -> list[bytes]:
        """Return all commands that a server has applied."""
        return self.checker.logs[self.names[at]]

    # --- sizes -----------------------------------------------------------------------------------

    def log_bytes(self) -> int:
        """Return the size of the longest live log: terms, votes and entries as the codec writes
        them."""
        return max(map(self._log_bytes, self.nodes()))

    def _log_bytes(self, node: SimulatedNode) -> int:
        raft, log = node.raft, node.raft.log
        entries = node.log.entries(GROUP, log.base + 1, log.last, 1 << 62) if log.terms else ()
        live = AppendEntries(raft.term, raft.vote, 0, log.base, log.base_term, 0, 0, entries)
        return len(encode(live)[1])

    def disk_bytes(self) -> int:
        """Return the size of all files on the fullest disk."""
        return max(drive.used_bytes() for drive in self.disks.values())

    # --- final checks -----------------------------------------------------------------------------

    def finish(self) -> None:
        """Run the final checks, including the members' own invariants."""
        super().finish()
        for node in self.nodes():
            if self.checked:
                node.raft.check()


def _nanos(seconds: float) -> Nanos:
    return int(seconds * SECOND)
