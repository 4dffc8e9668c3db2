r"""Event trace: every step of a member as JSON lines, for offline verification.

`engine.verify.trace_checker` checks the traces. An event is in the file before its effects are
visible: before a record is written, a message is sent or a request is answered. So after a crash
the file covers every effect of the process; only the last lines, about intended steps, may be
missing or incomplete.

A trace is JSON lines, UTF-8, one event each, in chronological order. A *life* is one run of the
process; the next run appends to the same file, starting on a new line. An incomplete line, which
ends a life, is ignored. Grammar, version 1::

    line     = {"at": ns, "event": name, …}
    ns       = CLOCK_MONOTONIC at the start of the loop iteration, after it took its input; all
               events of an iteration have the same

    life     version 1, wall: ns since 1970, boot: text, pid, member,
             term, vote, base: [index, term], terms: [[term, entries]…] of the log after the base,
             configs: [[index, voters, outgoing]…] from that of the base on,
             lost: [term, index] or null, snapshot: [index, term] of the newest or null, commit
    write    ticket, records: [record…]
    durable  ticket: all groups of writes up to this one are synced
    say      a message was sent; what: its class, term, to, after: ticket it had to wait for or 0,
             and of
             VoteRequest    last_term, last_index, pre, transfer
             VoteReply      pre, granted
             AppendEntries  previous, previous_term, commit, round, entries: their number
             AppendReply    previous, round, accepted, match, lost
             InstallSnapshot  last, last_term, offset
             SnapshotReply  last, offset
    role     role: follower, candidate or leader; term, leader: of that term, 0 if unknown
    commit   to: index
    config   entry: its index or 0, voters, outgoing: the configuration in force
    load     last, term: the state was restored from a snapshot
    apply    first, entries: [[term, crc]…]
    ask      context: a read arrived
    read     context, last: it was confirmed as of this entry
    take     a snapshot of the applied state was started
    taken    last: it is on the disk, and ends with this entry
    hear     term: of a message with a later term, which ends the member's term
    end      the process was shut down

    record   = ["state", term, vote] | ["base", index, term, voters, outgoing]
             | ["append", first, [[term, kind, crc]…]]
               of an entry of kind 2, a configuration: [term, 2, crc, voters, outgoing]

Members are identified by numbers of up to 62 bits; a vote for 0 is no vote. In this worked example
member 7, alone in its group, is elected and starts its term::

    {"at":100,"event":"life","version":1,"wall":1700000000000000000,"boot":"b1","pid":41,"member":7,"term":0,"vote":0,"base":[0,0],"terms":[],"configs":[[0,[7],[]]],"lost":null,"snapshot":null,"commit":0}
    {"at":200,"event":"role","role":"follower","term":0,"leader":0}
    {"at":200,"event":"config","entry":0,"voters":[7],"outgoing":[]}
    {"at":300,"event":"role","role":"candidate","term":1,"leader":0}
    {"at":300,"event":"write","ticket":1,"records":[["state",1,7]]}
    {"at":400,"event":"durable","ticket":1}
    {"at":400,"event":"role","role":"leader","term":1,"leader":7}
    {"at":400,"event":"write","ticket":2,"records":[["append",1,[[1,0,0]]]]}
    {"at":500,"event":"durable","ticket":2}
    {"at":500,"event":"commit","to":1}
    {"at":500,"event":"apply","first":1,"entries":[[1,0]]}
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from time import monotonic_ns, time_ns
from typing import Any

from engine.permissions import open_private
from engine.raft.membership import Configuration, decode_configuration
from engine.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    Message,
    RaftEvent,
    RequestReadIndex,
    SnapshotReply,
    SnapshotSaved,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from engine.replica.server import RaftServer
from engine.replica.state_machine import StateMachine
from engine.runtime.system import boot_id
from engine.sansio import ApplyRange, Environment, Event, Nanos, Ready, Received, Send, Synced
from engine.storage.entries import CONFIG, Append, Entry, HardState, SnapshotMarker

VERSION = 1
MESSAGE_FIELDS: dict[type, tuple[str, ...]] = {
    VoteRequest: ("last_term", "last_index", "pre", "transfer"),
    VoteReply: ("pre", "granted"),
    AppendEntries: ("previous", "previous_term", "commit", "round"),
    AppendReply: ("previous", "round", "accepted", "match", "lost"),
    InstallSnapshot: ("last", "last_term", "offset"),
    SnapshotReply: ("last", "offset"),
    TimeoutNow: (),
}
"""Recorded fields by message class, besides term and receiver."""
TERM_BINDING = (AppendEntries, AppendReply, InstallSnapshot, SnapshotReply, TimeoutNow)
"""Message classes whose term the receiver always adopts if it is higher than its own, whatever its
role."""


class Trace:
    """Trace file. Methods raise OSError if it cannot be written."""

    def __init__(self, path: str, clock: Callable[[], Nanos] = monotonic_ns) -> None:
        self.clock, self.at = clock, clock()
        self._lines: list[str] = []
        self._file = open(path, "ab", buffering=0, opener=open_private)
        if os.path.isfile(path) and os.path.getsize(path):
            with open(path, "rb") as earlier:
                earlier.seek(-1, os.SEEK_END)
                if earlier.read(1) != b"\n":
                    self._lines.append("")  # complete the torn line of the previous run

    def tick(self) -> None:
        """Start an iteration of the event loop: later events have the current time."""
        self.at = self.clock()

    def note(self, event: str, **fields: object) -> None:
        """Add an event; it is in the file after the next `flush`."""
        row = {"at": self.at, "event": event, **fields}
        self._lines.append(json.dumps(row, separators=(",", ":")))

    def flush(self) -> None:
        """Write all events to the file, where they survive a crash of the process."""
        if not self._lines:
            return
        data = memoryview(("\n".join(self._lines) + "\n").encode())
        self._lines.clear()
        while data:
            data = data[self._file.write(data) :]

    def close(self) -> None:
        """Record a regular shutdown, and close the file."""
        if not self._file.closed:
            self.tick()
            self.note("end")
            self.flush()
            self.drop()

    def drop(self) -> None:
        """Close the file without writing the remaining events, as a crash would."""
        self._file.close()


def attach_trace(server: RaftServer, trace: Trace) -> None:
    """Record all steps of this server. Call it once, before the first iteration."""
    recorder = _Recorder(server, trace)
    recorder.note_start()
    environment: Any = _TracedEnvironment(server.environment, recorder)
    state: Any = _TracedStateMachine(server.state, trace)
    server.environment, server.marks_crash_points = environment, True
    server.state = server.applier.state = state
    server.raft.step = recorder.step  # type: ignore[method-assign]
    server.raft.ready = recorder.ready  # type: ignore[method-assign]
    server.raft.become_leader = recorder.become_leader  # type: ignore[method-assign]
    server.raft.initial_restore = recorder.initial_restore  # type: ignore[method-assign]


class _Recorder:
    """Compares the node's state with the last recorded one, and records the changes."""

    def __init__(self, server: RaftServer, trace: Trace) -> None:
        self.server, self.raft, self.trace = server, server.raft, trace
        self._step, self._ready = self.raft.step, self.raft.ready
        self._become_leader = self.raft.become_leader
        self._initial_restore = self.raft.initial_restore
        self._role: tuple[str, int, int] | None = None
        self._membership: tuple[int, tuple[int, ...], tuple[int, ...]] | None = None
        self._commit_index = self.raft.commit_index
        self._waiting_sends: dict[int, tuple[object, int]] = {}
        """Messages that may be sent only after a disk sync, by `id()`. Each comes with the ticket
        (sequence number) of the write that must be synced first."""

    def note_start(self) -> None:
        """Record the start of the process with the state on disk, before the node changes it."""
        raft, log = self.raft, self.server.log.recovered.get(self.server.group)
        snapshots = raft.snapshots.retained
        newest = [snapshots[0].last, snapshots[0].term] if snapshots else None
        term = vote = 0
        base, terms, configs = [0, 0], [], [[0, [], []]]
        if log is not None:
            term, vote = log.term, log.vote
        # Otherwise the snapshot before the log is missing, and the log was reset (`recover`).
        if log is not None and log.base.last <= (snapshots[0].last if snapshots else 0):
            base, terms = [log.base.last, log.base.term], _term_runs(log.terms)
            bodies = [(log.base.last, log.base.config), *log.configs]
            configs = [[index, *_voter_sets(decode_configuration(body))] for index, body in bodies]
        self.trace.note(
            "life",
            version=VERSION,
            wall=time_ns(),
            boot=boot_id(),
            pid=os.getpid(),
            member=raft.node_id,
            term=term,
            vote=vote,
            base=base,
            terms=terms,
            configs=configs,
            lost=raft.missing_until,
            snapshot=newest,
            commit=raft.commit_index,
        )
        self.trace.flush()

    def step(self, now: Nanos, events: Sequence[RaftEvent]) -> None:
        """Record the input events that the trace needs (reads, finished snapshots and higher
        terms), then pass all `events` to the Raft node."""
        raft, latest = self.raft, 0
        for event in events:
            if type(event) is RequestReadIndex:
                self.trace.note("ask", context=event.context)
            elif type(event) is SnapshotSaved:
                self.trace.note("taken", last=event.last)
            elif type(event) is Received and type(message := event.message) in TERM_BINDING:
                assert isinstance(message, Message)
                if message.to == raft.node_id != message.sender:
                    latest = max(latest, message.term)
        if latest > raft.term:
            self.trace.note("hear", term=latest)
        self._step(now, events)

    def become_leader(self) -> None:
        """Make the node the leader, and record that at once: by the end of the iteration it may
        already have appended an entry or stepped down."""
        self._become_leader()
        self._note_role()

    def _note_role(self) -> None:
        raft = self.raft
        role = (type(raft.role).__name__.lower(), raft.term, raft.leader)
        if role != self._role:
            self._role = role
            self.trace.note("role", role=role[0], term=role[1], leader=role[2])

    def ready(self) -> Ready:
        """Record the output of the node, before any of it takes effect."""
        ready, raft, trace = self._ready(), self.raft, self.trace
        self._note_role()
        if ready.writes:
            records = [_record(write.record) for write in ready.writes]
            trace.note("write", ticket=raft.write_ticket, records=records)
        if raft.commit_index != self._commit_index:
            self._commit_index = raft.commit_index
            trace.note("commit", to=raft.commit_index)
        members = (raft.membership.index, raft.membership.voters, raft.membership.outgoing)
        if members != self._membership:
            self._membership = members
            trace.note("config", entry=members[0], voters=members[1], outgoing=members[2])
        for apply_range in ready.applies:
            self._note_load(apply_range)
        for read in ready.reads:
            trace.note("read", context=read.context, last=read.last)
        for send in ready.sends_after_sync:
            self._waiting_sends[id(send.message)] = (send.message, raft.write_ticket)
        trace.flush()
        return ready

    def initial_restore(self) -> ApplyRange | None:
        """Record the snapshot that the state machine starts with."""
        apply_range = self._initial_restore()
        if apply_range is not None:
            self._note_load(apply_range)
            self.trace.flush()
        return apply_range

    def _note_load(self, apply_range: ApplyRange) -> None:
        last = apply_range.after
        if apply_range.from_snapshot:
            self.trace.note("load", last=last, term=self.raft.log.term(last))

    def note_sends(self, sends: Iterable[Send]) -> None:
        for _, message in sends:
            field_names = MESSAGE_FIELDS.get(type(message))
            if field_names is None or not isinstance(message, Message):
                continue  # a message to a client or administrator
            _, ticket = self._waiting_sends.pop(id(message), (None, 0))
            fields = {name: getattr(message, name) for name in field_names}
            if type(message) is AppendEntries:
                fields["entries"] = len(message.entries)
            self.trace.note(
                "say", what=type(message).__name__, term=message.term, to=message.to, after=ticket,
                **fields,
            )  # fmt: skip


class _TracedEnvironment:
    """Wrapper of the server's environment that records messages."""

    def __init__(self, environment: Environment, recorder: _Recorder) -> None:
        self._environment, self._recorder, self._trace = environment, recorder, recorder.trace

    def __getattr__(self, name: str) -> Any:
        return getattr(self._environment, name)

    def poll(self, frames: int, size: int) -> list[Event]:
        events = self._environment.poll(frames, size)
        self._trace.tick()
        for event in events:
            if type(event) is Synced:
                self._trace.note("durable", ticket=event.ticket)
        return events

    def send(self, sends: Iterable[Send]) -> None:
        sends = tuple(sends)
        if sends:
            self._recorder.note_sends(sends)
            self._trace.flush()
            self._environment.send(sends)

    def crash_point(self, name: str) -> None:
        if name == "turned":
            self._trace.flush()
        self._environment.crash_point(name)


class _TracedStateMachine:
    """Wrapper of the server's state machine that records applied entries."""

    def __init__(self, state: StateMachine, trace: Trace) -> None:
        self._state, self._trace = state, trace

    def __getattr__(self, name: str) -> Any:
        return getattr(self._state, name)

    def apply(self, first: int, entries: tuple[Entry, ...]) -> None:
        rows = [(entry.term, entry.crc) for entry in entries]
        self._trace.note("apply", first=first, entries=rows)
        self._trace.flush()
        self._state.apply(first, entries)

    def snapshot_chunks(self) -> Iterator[bytes]:
        self._trace.note("take")
        return self._state.snapshot_chunks()


def _record(record: object) -> list[object]:
    """Convert a record of the write-ahead log to the JSON list that represents it in a trace; see
    `record` in the module's grammar."""
    if type(record) is HardState:
        return ["state", record.term, record.vote]
    if type(record) is Append:
        return ["append", record.first, [_entry(entry) for entry in record.entries]]
    assert type(record) is SnapshotMarker
    return ["base", record.last, record.term, *_voter_sets(decode_configuration(record.config))]


def _entry(entry: Entry) -> list[object]:
    config = _voter_sets(decode_configuration(entry.body)) if entry.kind == CONFIG else ()
    return [entry.term, entry.kind, entry.crc, *config]


def _voter_sets(configuration: Configuration) -> tuple[tuple[int, ...], tuple[int, ...]]:
    return configuration.voters, configuration.outgoing


def _term_runs(terms: Iterable[int]) -> list[list[int]]:
    """Run-length encode the terms of log entries: [1, 1, 2] becomes [[1, 2], [2, 1]]."""
    return [[term, len(list(run))] for term, run in groupby(terms)]
