"""Scripted group of Raft nodes: the script controls network, clocks and disks.

Members have numbers. Each message is printed with a number when it is sent, and waits until the
script delivers it: once or never, late or repeatedly. Each member has its own clock, which only the
script moves. A disk syncs at once unless it is slow.

After every step the cluster checks the invariants: one leader per term, the same command applied at
the same index, log matching, and committed entries on the disks of a quorum.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Iterable
from typing import Any
from unittest.mock import patch

from raft import text_format
from raft.scripted_disk import ScriptedDisk
from scenario_runner import STEPS_MAX, find_command

from engine.kernels.checksum import crc32c
from engine.raft.candidate import Candidate
from engine.raft.config import LAN_TIMEOUTS, MILLISECOND, RaftConfig
from engine.raft.leader import Leader
from engine.raft.membership import encode_configuration, initial_configuration
from engine.raft.messages import (
    Appended,
    AppendEntries,
    ChangeMembers,
    DiskSpace,
    FinishSnapshot,
    Propose,
    RequestReadIndex,
    SnapshotSaved,
    StoreChunk,
    TransferLeadership,
    VoteReply,
    WithChunk,
    WithEntries,
)
from engine.raft.node import Raft
from engine.raft.read_index import ReadIndexQueue
from engine.raft.snapshots import SnapshotMetadata
from engine.sansio import JobFinished, LinkChanged, LoopStalled, Ready, Received, Send, Synced, peer
from engine.storage.entries import COMMAND
from engine.wire.codec import decode, encode

START = 1000 * MILLISECOND
"""Initial value of the clocks; it differs from 0, as a monotonic clock does."""


class ScriptedMember:
    """Member: its node while it runs, its disk, and the commands it applied."""

    def __init__(self, number: int, config: bytes) -> None:
        self.number = number
        self.address = f"m{number}"
        self.disk = ScriptedDisk(config)
        self.now = START
        self.incarnation = 0
        self.raft: Raft | None = None
        self.wake_at: int | None = None
        self.held: deque[tuple[int, tuple[Send, ...]]] = deque()
        self.slow = self.lazy = self.corrupt_next = False
        self.jobs: deque[Any] = deque()
        self.done: deque[JobFinished] = deque()
        self.receiving: tuple[int, bytearray] = (0, bytearray())
        self.state: list[tuple[int, str]] = []
        """Applied commands with their indexes."""
        self.applied = 0
        self.last_role = ""

    def data(self, last: int) -> bytes:
        """Return the content of a snapshot."""
        return " ".join(f"{index}={text}" for index, text in self.state if index <= last).encode()

    def load(self, data: bytes) -> None:
        pairs = [word.split("=") for word in data.decode().split()]
        self.state = [(int(index), text) for index, text in pairs]


class InvariantChecker:
    """Checks the invariants that involve several members."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}
        self.applied: dict[int, str] = {}
        self.predecessors: dict[tuple[int, int], tuple[int, str]] = {}

    def check_leader(self, number: int, term: int) -> None:
        first = self.leaders.setdefault(term, number)
        assert first == number, f"{first} and {number} both lead in term {term}"

    def check_applied(self, index: int, text: str) -> None:
        first = self.applied.setdefault(index, text)
        assert first == text, f"{first} and {text} both applied at {index}"

    def check_commit(self, raft: Raft, members: Iterable[ScriptedMember]) -> None:
        """Check that the leader's commit index is on the disks of a quorum. A damaged disk counts,
        since it had the entry. Entries committed before the leader's term may be on members that it
        does not know yet."""
        term = raft.log.term(raft.commit_index)
        if term != raft.term:
            return
        holders = {
            m.number
            for m in members
            for disk in [m.disk.durable]
            if disk.base.last >= raft.commit_index
            or (disk.last >= raft.commit_index and disk.entry(raft.commit_index).term == term)
            or disk.lost is not None
        }
        has_quorum = raft.membership.has_quorum(lambda member: member in holders)
        previous = raft.membership.configuration_at(raft.commit_index)
        has_previous_quorum = 2 * len(holders & set(previous.voters)) > len(previous.voters)
        assert has_quorum or has_previous_quorum, (
            f"{raft} has committed what only {sorted(holders)} have"
        )

    def check_log_matching(self, members: Iterable[ScriptedMember]) -> None:
        """Check log matching: equal index and term imply the same entry and the same
        predecessor."""
        for member in members:
            disk, previous_term = member.disk.written, 0
            for index, entry in enumerate(disk.entries, disk.base.last + 1):
                previous_term = previous_term or disk.base.term
                content = (previous_term, text_format.content(entry))
                first = self.predecessors.setdefault((index, entry.term), content)
                assert first == content, f"{member.number} has {content} at {index}, others {first}"
                previous_term = entry.term


class Cluster:
    """Runs the commands of one script.

    cluster N | members 2 5 …     start voting members; `set NAME=VALUE…` before sets the config
    join N [ADDRESS]              start an empty member that knows no group
    campaign N                    its election timeout passes: only its clock moves
    forget N…                     they have had no leader contact for the minimal election timeout
    elect N                       both, and all messages are delivered; N must lead; not shown
    win N                         as `elect`, but its messages as a leader are lost
    heartbeat N                   its next heartbeat is due
    tick MS [N…]                  time passes (for these members only)
    live MS                       time passes for all, and all messages are delivered
    pause N MS                    it is stopped for this time, then continues
    deliver K… | lose K…|all      messages, by number; `again K` delivers another copy
    deliver A>B… | lose A>B…      the oldest message from A to B; all messages from A to B
    flow                          deliver all waiting messages in order, and those that follow
    settle                        `flow` and heartbeats of leaders until nothing changes
    cut A B | cut A>B | heal      messages on this connection are lost; `isolate N`, `rejoin N`
    slow N | durable N [GROUPS]   its disk waits; this many groups of writes are synced (all)
    fast N                        its disk syncs at once again
    crash N | restart N           unsynced writes are lost
    damage N FROM                 a crashed member's entries from FROM on are lost
    unreadable N LAST             its snapshot is lost
    space N yes|no                whether its disk has space
    lazy N | work N [unreported]  its jobs wait; the next one runs (but its result is not reported)
    spoil N                       the snapshot that it receives will be damaged
    agree N X…                    propose each command, then `settle`; not shown
    propose N X… | read N NAME | transfer N [TO]
    change N ID…                  4~ is a learner; all voters have just responded
    check-and-change N ID…        the voters' responses are checked first
    snapshot N [LAST]             take a snapshot of the applied state
    link N M up|down              state of the connection to M as seen by N
    show [N…] | log [N…]          print members, and their logs
    count                         print the number of messages since the last count, by kind
    quietly COMMAND | briefly COMMAND     print nothing; print results, but no messages
    """

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {"timeouts": LAN_TIMEOUTS}
        self.members: dict[int, ScriptedMember] = {}
        self.addresses: dict[str, int] = {}
        self.messages: list[tuple[int, str, Any]] = []
        self.waiting: list[int] = []
        self.cuts: set[tuple[int, int]] = set()
        self.contexts: list[str] = []
        self.configs: dict[tuple[int, int], bytes] = {}
        self.counts: Counter[str] = Counter()
        self.checker = InvariantChecker()
        self.brief = False

    # --- iterations ---

    def raft(self, number: int | str) -> Raft:
        raft = self.members[int(number)].raft
        assert raft is not None, f"{number} is down"
        return raft

    def leads(self, number: int | str) -> bool:
        return isinstance(self.raft(number).role, Leader)

    def up(self, numbers: Iterable[str] = ()) -> list[ScriptedMember]:
        chosen = [int(n) for n in numbers] or list(self.members)
        return [self.members[n] for n in chosen if self.members[n].raft is not None]

    def run_once(self, member: ScriptedMember, *events: Any) -> list[str]:
        """Run one iteration as `engine.sansio_server.Server` does, then the pending disk syncs and
        jobs."""
        raft = member.raft
        assert raft is not None, f"{member.number} is down"
        member.now += 1
        raft.step(member.now, events)
        raft.check()
        ready = raft.ready()
        raft.check()
        lines = self.apply_ready(member, raft, ready, events)
        if member.disk.pending and not member.slow:
            lines += self.run_once(member, Synced(member.disk.settle()))
        while (member.jobs or member.done) and not member.lazy:
            lines += self.work(member)
        return lines

    def apply_ready(
        self, member: ScriptedMember, raft: Raft, ready: Ready, events: Any
    ) -> list[str]:
        if ready.writes:
            member.disk.write(ready.writes)
        lines = self.role_change(member, raft)
        for send in ready.sends:
            lines += self.send(member, send)
        if ready.sends_after_sync:
            member.held.append((member.disk.tickets, ready.sends_after_sync))
        synced = max([e.ticket for e in events if isinstance(e, Synced)], default=0)
        if not member.disk.pending:
            synced = max(synced, member.disk.tickets)
        while member.held and member.held[0][0] <= synced:
            for send in member.held.popleft()[1]:
                lines += self.send(member, send)
        member.jobs += ready.jobs
        member.wake_at = ready.wake_at
        lines += self.outcomes(member, ready)
        self.checker.check_log_matching(self.members.values())
        if isinstance(raft.role, Leader):
            self.checker.check_leader(member.number, raft.term)
            self.checker.check_commit(raft, self.members.values())
        return lines

    def role_change(self, member: ScriptedMember, raft: Raft) -> list[str]:
        role = text_format.role(raft)
        if role == member.last_role:
            return []
        previous, member.last_role = member.last_role, role
        if role.startswith("follows") and previous[:7] in ("", "follows"):
            return []
        return [f"{member.number} {role}"]

    def outcomes(self, member: ScriptedMember, ready: Ready) -> list[str]:
        lines, number = [], member.number
        for apply_range in ready.applies:
            if apply_range.from_snapshot:
                member.load(member.disk.snapshot(apply_range.after))
                member.applied = apply_range.after
                lines.append(f"{number} restores snapshot {apply_range.after}")
            for index in range(member.applied + 1, apply_range.last + 1):
                entry = member.disk.written.entry(index)
                self.checker.check_applied(index, text_format.content(entry))
                if entry.kind == COMMAND:
                    member.state.append((index, text_format.content(entry)))
            if apply_range.last > member.applied:
                first, member.applied = member.applied + 1, apply_range.last
                entries = [member.disk.written.entry(i) for i in range(first, apply_range.last + 1)]
                text = " ".join(map(text_format.content, entries))
                lines.append(f"{number} applies {first}: {text}")
        for answer in ready.results:
            name = self.contexts[answer.context - 1]
            if isinstance(answer, Appended):
                lines.append(f"{number} appends {name} at {answer.first}@{answer.term}")
            else:
                leader = f", leader {answer.leader}" if answer.leader else ""
                lines.append(f"{number} refuses {name}: {answer.reason}{leader}")
        for read in ready.reads:
            lines.append(f"{number} reads {self.contexts[read.context - 1]} at {read.last}")
        return lines

    # --- messages ---

    def send(self, member: ScriptedMember, send: Send) -> list[str]:
        message = send.message
        if send.link != peer(send.link.principal):
            return []  # control connections are the subject of the simulation `links`
        if isinstance(message, WithEntries):
            request, disk = message.message, member.disk.written
            indexes = range(request.previous + 1, message.last + 1)
            message = request._replace(entries=tuple([disk.entry(index) for index in indexes]))
        elif isinstance(message, WithChunk):
            chunk = message.message
            data = member.disk.snapshot(chunk.last)[chunk.offset : chunk.offset + message.size]
            message = chunk._replace(data=data)
        kind, body = encode(message)
        assert decode(kind, body) == message, "the message changes when it is encoded"
        self.check_vote_is_durable(member, message)
        is_heartbeat = isinstance(message, AppendEntries) and not message.entries
        self.counts["heartbeats" if is_heartbeat else type(message).__name__] += 1
        receiver = self.addresses.get(send.link.principal, 0)
        if (member.number, receiver) in self.cuts:
            return []
        self.messages.append((member.number, send.link.principal, message))
        self.waiting.append(len(self.messages))
        if self.brief:
            return []
        return [f"{len(self.messages)} {member.number}→{receiver}: {text_format.message(message)}"]

    def check_vote_is_durable(self, member: ScriptedMember, message: Any) -> None:
        """Check that a vote is on disk before it is sent."""
        disk = member.disk.durable
        if isinstance(message, VoteReply) and message.granted and not message.pre:
            vote = message.term, message.to
            is_synced = disk.term > message.term or (disk.term, disk.vote) == vote
            assert is_synced, f"{member.number} sends a vote that is not synced"

    def deliver(self, number: int) -> list[str]:
        sender, address, message = self.messages[number - 1]
        if number in self.waiting:
            self.waiting.remove(number)
        receiver = self.members.get(self.addresses.get(address, 0))
        if receiver is None or receiver.raft is None:
            return []
        return self.run_once(receiver, Received(peer(self.members[sender].address), message))

    # --- commands: the members ---

    def run(self, line: str) -> list[str]:
        words = line.split()
        printed: list[str] = find_command(self, words[0])(*words[1:])
        return printed

    def run_all(self, *lines: str) -> None:
        for line in lines:
            self.run(line)

    def do_set(self, *words: str) -> list[str]:
        self.settings |= {name: int(value) for name, value in (w.split("=") for w in words)}
        return []

    def do_cluster(self, count: str) -> list[str]:
        return self.do_members(*map(str, range(1, int(count) + 1)))

    def do_members(self, *numbers: str) -> list[str]:
        config = encode_configuration(initial_configuration({int(n): f"m{n}" for n in numbers}))
        for number in numbers:
            self.begin(ScriptedMember(int(number), config))
        return []

    def do_join(self, number: str, address: str = "") -> list[str]:
        member = ScriptedMember(int(number), b"")
        member.address = address or member.address
        self.begin(member)
        return []

    def begin(self, member: ScriptedMember) -> None:
        self.members[member.number] = member
        self.addresses[member.address] = member.number
        self.do_restart(str(member.number))

    def do_restart(self, number: str) -> list[str]:
        member = self.members[int(number)]
        member.incarnation += 1
        retained = [snapshot for snapshot, _ in member.disk.snapshots]
        config = RaftConfig(node_id=member.number, **self.settings)
        seed = random.Random(100 * member.number + member.incarnation)
        member.raft = Raft(config, member.disk.durable.recovered(), retained, seed)
        member.state, member.applied = [], 0
        member.last_role = ""
        return self.run_once(member)

    def do_crash(self, *numbers: str) -> list[str]:
        for member in self.up(numbers):
            member.raft = member.wake_at = None
            member.disk.lose_power()
            member.held.clear()
            member.jobs.clear()
            member.done.clear()
            member.receiving = (0, bytearray())
        return []

    def do_damage(self, number: str, first: str) -> list[str]:
        member = self.members[int(number)]
        assert member.raft is None, "it is up"
        member.disk.durable.damage(int(first))
        member.disk.lose_power()
        return []

    def do_unreadable(self, number: str, last: str) -> list[str]:
        disk = self.members[int(number)].disk
        disk.snapshots = [snapshot for snapshot in disk.snapshots if snapshot[0].last != int(last)]
        return []

    # --- commands: time ---

    def do_campaign(self, number: str) -> list[str]:
        member, lines = self.members[int(number)], []
        for _ in range(STEPS_MAX):
            assert member.wake_at is not None
            member.now = max(member.now, member.wake_at)
            lines += self.run_once(member)
            if isinstance(self.raft(number).role, Candidate | Leader):
                return lines
            if not self.raft(number).promotable():
                return lines
        raise AssertionError(f"{number} does not campaign")

    def do_forget(self, *numbers: str) -> list[str]:
        for member in self.up(numbers):
            raft = self.raft(member.number)
            timeout = raft.extended_timeout(raft.config.timeouts.election_min)
            member.now = max(member.now, raft.leader_seen_at + timeout)
        return []

    def do_elect(self, number: str) -> list[str]:
        self.do_forget(*[str(m.number) for m in self.up() if not self.leads(m.number)])
        self.brief = True
        try:
            self.do_campaign(number)
            self.do_flow()
        finally:
            self.brief = False
        assert self.leads(number), f"{number} does not lead"
        return [f"{number} {text_format.role(self.raft(number))}"]

    def do_win(self, number: str) -> list[str]:
        self.do_forget(*[str(m.number) for m in self.up() if not self.leads(m.number)])
        self.do_campaign(number)
        while self.waiting and not self.leads(number):
            self.deliver(self.waiting[0])
        assert self.leads(number), f"{number} does not lead"
        self.do_lose("all")
        return [f"{number} {text_format.role(self.raft(number))}"]

    def do_live(self, milliseconds: str) -> list[str]:
        lines: list[str] = []
        for _ in range(0, int(milliseconds), 5):
            lines += self.do_tick("5") + self.do_flow()
        return lines

    def do_heartbeat(self, *numbers: str) -> list[str]:
        lines = []
        for member in self.up(numbers):
            assert isinstance(member.raft, Raft)
            member.now += member.raft.config.timeouts.heartbeat
            lines += self.run_once(member)
        return lines

    def do_tick(self, milliseconds: str, *numbers: str) -> list[str]:
        """Advance the time; members wake up at their deadlines, in chronological order."""
        lines: list[str] = []
        members = self.up(numbers)
        ends = {m.number: m.now + int(float(milliseconds) * MILLISECOND) for m in members}
        for _ in range(STEPS_MAX):
            expired = [
                (m.wake_at - ends[m.number], m.number)
                for m in members
                if m.wake_at is not None and m.wake_at <= ends[m.number]
            ]
            if not expired:
                break
            member = self.members[min(expired)[1]]
            assert member.wake_at is not None
            member.now = max(member.now, member.wake_at)
            lines += self.run_once(member)
        else:
            raise AssertionError("it never ends")
        for member in members:
            member.now = max(member.now, ends[member.number])
        return lines

    def do_pause(self, number: str, milliseconds: str) -> list[str]:
        member = self.members[int(number)]
        wake_at = member.wake_at
        member.now += int(milliseconds) * MILLISECOND
        if wake_at is None or member.now <= wake_at:
            return self.run_once(member)
        return self.run_once(member, LoopStalled(member.now - wake_at))

    # --- commands: the network ---

    def do_deliver(self, *numbers: str) -> list[str]:
        lines: list[str] = []
        for word in numbers:
            chosen = self.between(word)[0] if ">" in word else int(word)
            lines += self.deliver(chosen)
        return lines

    do_again = do_deliver

    def do_lose(self, *numbers: str) -> list[str]:
        for word in numbers:
            chosen = self.between(word) if ">" in word else [*self.waiting]
            for number in [int(word)] if word.isdigit() else chosen:
                self.waiting.remove(number)
        return []

    def between(self, word: str) -> list[int]:
        """Return the numbers of waiting messages from one member to another."""
        sender, receiver = map(int, word.split(">"))
        address = self.members[receiver].address
        return [k for k in self.waiting if self.messages[k - 1][:2] == (sender, address)]

    def do_flow(self) -> list[str]:
        lines = []
        for _ in range(STEPS_MAX):
            if not self.waiting:
                return lines
            lines += self.deliver(self.waiting[0])
        raise AssertionError("it never ends")

    def do_settle(self) -> list[str]:
        lines = self.do_flow()
        for _ in range(STEPS_MAX):
            leaders = [m for m in self.up() if self.leads(m.number)]
            before = [(m.state[:], self.replication_state(m)) for m in self.up()]
            for leader in leaders:
                leader.now += LAN_TIMEOUTS.heartbeat
                lines += self.run_once(leader)
            lines += self.do_flow()
            if before == [(m.state, self.replication_state(m)) for m in self.up()]:
                return lines
        raise AssertionError("it never ends")

    def replication_state(self, member: ScriptedMember) -> Any:
        raft = self.raft(member.number)
        progress = getattr(raft.role, "progress", {}).values()
        return raft.commit_index, raft.log.last, [(p.match, p.state, p.next) for p in progress]

    def do_cut(self, *pairs: str) -> list[str]:
        if ">" in pairs[0]:
            self.cuts |= {(int(a), int(b)) for a, b in (pair.split(">") for pair in pairs)}
        else:
            a, b = map(int, pairs)
            self.cuts |= {(a, b), (b, a)}
        return []

    def do_isolate(self, *numbers: str) -> list[str]:
        for number in map(int, numbers):
            others = set(self.members) - {int(n) for n in numbers}
            self.cuts |= {(number, other) for other in others}
            self.cuts |= {(other, number) for other in others}
        return []

    def do_rejoin(self, *numbers: str) -> list[str]:
        self.cuts = {pair for pair in self.cuts if not {*pair} & {*map(int, numbers)}}
        return []

    def do_heal(self) -> list[str]:
        self.cuts.clear()
        return []

    def do_link(self, number: str, other: str, state: str) -> list[str]:
        link = peer(self.members[int(other)].address)
        return self.run_once(self.members[int(number)], LinkChanged(link, state == "up"))

    # --- commands: disks and jobs ---

    def do_slow(self, *numbers: str) -> list[str]:
        for number in numbers:
            self.members[int(number)].slow = True
        return []

    def do_fast(self, number: str) -> list[str]:
        self.members[int(number)].slow = False
        return self.do_durable(number)

    def do_durable(self, number: str, groups: str = "") -> list[str]:
        member, lines = self.members[int(number)], []
        for _ in range(int(groups or len(member.disk.pending))):
            if member.disk.pending:  # with a fast disk one iteration syncs all groups
                lines += self.run_once(member, Synced(member.disk.settle()))
        return lines

    def do_space(self, number: str, available: str) -> list[str]:
        return self.run_once(self.members[int(number)], DiskSpace(available == "yes"))

    def do_lazy(self, number: str) -> list[str]:
        self.members[int(number)].lazy = True
        return []

    def do_spoil(self, number: str) -> list[str]:
        self.members[int(number)].corrupt_next = True
        return []

    def do_work(self, number: str, unreported: str = "") -> list[str]:
        return self.work(self.members[int(number)], report=not unreported)

    def work(self, member: ScriptedMember, *, report: bool = True) -> list[str]:
        """Run the next job, and report its result to the member."""
        if member.jobs:
            job = member.jobs.popleft()
            member.done.append(self.finish(member, job.number, job.work))
        return self.run_once(member, member.done.popleft()) if report else []

    def finish(self, member: ScriptedMember, number: int, work: Any) -> JobFinished:
        last, received = member.receiving
        if isinstance(work, StoreChunk):
            if last != work.last:
                last, received = member.receiving = (work.last, bytearray())
            if work.offset == len(received):
                received += work.data
            return JobFinished(number, len(received))
        assert isinstance(work, FinishSnapshot), work
        member.receiving = (0, bytearray())
        if member.corrupt_next:
            member.corrupt_next = False
            return JobFinished(number, error="the snapshot is damaged")
        config = self.configs[work.last, work.term]
        snapshot = SnapshotMetadata(work.last, work.term, config, len(received))
        member.disk.keep(snapshot, bytes(received))
        return JobFinished(number, snapshot)

    # --- commands: requests of the server ---

    def context(self, name: str) -> int:
        self.contexts.append(name)
        return len(self.contexts)

    def do_propose(self, number: str, *words: str) -> list[str]:
        commands = tuple([(crc32c(word.encode()), word.encode()) for word in words])
        request = Propose(self.context(words[0]), commands)
        return self.run_once(self.members[int(number)], request)

    def do_agree(self, number: str, *words: str) -> list[str]:
        for word in words:
            self.do_propose(number, word)
        self.do_settle()
        return []

    def do_read(self, number: str, name: str) -> list[str]:
        return self.run_once(self.members[int(number)], RequestReadIndex(self.context(name)))

    def do_change(self, number: str, *wanted: str) -> list[str]:
        # All voters have just responded.
        with patch.object(ReadIndexQueue, "force_round", lambda reads: 0):
            return self.do_check_and_change(number, *wanted)

    def do_check_and_change(self, number: str, *wanted: str) -> list[str]:
        ids = [(int(word.rstrip("~")), word[-1] != "~") for word in wanted]
        addresses = {m.number: m.address for m in self.members.values()}
        members = tuple([(n, addresses.get(n, f"m{n}"), votes) for n, votes in ids])
        request = ChangeMembers(self.context("members"), members)
        return self.run_once(self.members[int(number)], request)

    def do_transfer(self, number: str, target: str = "0") -> list[str]:
        request = TransferLeadership(self.context("transfer"), int(target))
        return self.run_once(self.members[int(number)], request)

    def do_snapshot(self, number: str, last: str = "") -> list[str]:
        member, raft = self.members[int(number)], self.raft(number)
        index = int(last or member.applied)
        data, term = member.data(index), raft.log.term(index)
        config = encode_configuration(raft.membership.configuration_at(index))
        self.configs[index, term] = config
        member.disk.keep(SnapshotMetadata(index, term, config, len(data)), data)
        return self.run_once(member, SnapshotSaved(index, len(data)))

    # --- commands: output ---

    def do_show(self, *numbers: str) -> list[str]:
        lines = []
        for number in [int(n) for n in numbers] or sorted(self.members):
            member = self.members[number]
            if member.raft is None:
                disk = member.disk.durable
                terms = " ".join(str(e.term) for e in disk.entries) or "empty"
                base = f"{disk.base.last}@{disk.base.term}| " if disk.base.last else ""
                vote = disk.vote or "-"
                lines.append(f"{number} is down, term {disk.term}, vote {vote}, log {base}{terms}")
                continue
            state = " ".join(text for _, text in member.state)
            suffix = f": {state}" if state else ""
            lines.append(f"{number} {text_format.state(member.raft)}{suffix}")
        return lines

    def do_log(self, *numbers: str) -> list[str]:
        chosen = [int(n) for n in numbers] or sorted(self.members)
        disks = [(n, self.members[n].disk.written) for n in chosen]
        return [
            f"{n} {f'{disk.base.last}| ' if disk.base.last else ''}"
            f"{text_format.entries(tuple(disk.entries)) or 'empty'}"
            for n, disk in disks
        ]

    def do_count(self) -> list[str]:
        counts, self.counts = self.counts, Counter()
        return [", ".join(f"{name} {n}" for name, n in sorted(counts.items())) or "nothing"]

    def do_quietly(self, *words: str) -> list[str]:
        self.run(" ".join(words))
        return []

    def do_briefly(self, *words: str) -> list[str]:
        self.brief = True
        try:
            return self.run(" ".join(words))
        finally:
            self.brief = False


def settled_cluster(size: int, *settings: str) -> Cluster:
    """Return a group in which member 1 leads and all logs are equal; a setting is `NAME=VALUE`."""
    cluster = Cluster()
    cluster.do_set(*settings)
    cluster.run_all(f"cluster {size}", "elect 1", "settle")
    return cluster
