"""Request handling on a replica of a class. It extends that of the key/value store in two ways: it
records a fingerprint of the class's code in the log, so that replicas with incompatible code refuse
to run, and it repairs or halts replicas whose states differ (`DigestComparison`)."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from engine.bounded_input import read_limited
from engine.errors import EngineError, RefusedError, unreadable_file
from engine.kv.class_data import CLASS_ENTRY, HALTED, NO_SNAPSHOTS
from engine.kv.class_folder import CLASS_FILE, has_class_file
from engine.kv.messages import StateDigest, TakeSnapshot
from engine.kv.server.request_handler import Frames, KvRequestHandler
from engine.raft.messages import Propose, RaftEvent, TransferLeadership
from engine.raft.node import NO_NODE
from engine.replica.client_messages import AdminReply
from engine.replica.request_handler import RequestHandler
from engine.replica.state_machine import SnapshotPostponed
from engine.replicated.calls import without_output
from engine.replicated.comparison import DigestComparison
from engine.replicated.definition import ReplicatedClass
from engine.replicated.fingerprint import VERSION, Fingerprint, ReachedCode, decode_fingerprint
from engine.replicated.last_digest import LastDigest
from engine.replicated.messages import (
    ClassDigest,
    ClassState,
    CommandTrail,
    GetClassDigest,
    GetClassState,
)
from engine.replicated.outside_state import OutsideState
from engine.replicated.query_process import QueryRunner
from engine.replicated.query_rounds import QueryRequestHandler
from engine.replicated.repair import StateDownload, StateOffer
from engine.replicated.state_machine import HALT_ENTRY, RESUME_ENTRY, ClassStateMachine
from engine.replicated.trail import digest_at
from engine.replicated.values import EXTENDED, attributes_of
from engine.runtime.stderr_log import ThrottledLog, log_error, log_info, log_warning
from engine.runtime.system import open_descriptors
from engine.sansio import NEVER, SECOND, Link, Nanos, earliest
from engine.storage.entries import COMMAND, Entry
from engine.storage.files import write_atomically

DIGEST_INTERVAL: Nanos = SECOND // 10
FILE_BYTES_MAX = 1 << 20
HALT_ADVICE = "; `engine chaos` with the class looks for the cause"
NO_MAJORITY = f", and no majority agrees{HALT_ADVICE}"
"""Suffix of the halt message when no majority of the replicas agrees. A halt with this suffix is
final. Logs and snapshots of release 0.3 may have a halt without it, which a majority can end."""
DISPUTED = "the replicas differ, and more of them must answer to show which state is the majority's"
DIFFERS, REPAIRED = "differs from the leader", "repaired"
EMPTY_ENTRY = b"\x03"
REPAIRS = "repairs"
"""Name of the status figure that counts how often this process has replaced its state by that of
the majority."""


def check_folder(fingerprint: Fingerprint, folder: str, subject: str) -> None:
    """Raise RefusedError if the data in a replica's folder was written by code that is incompatible
    with `fingerprint`, or if the folder's record of that code is damaged."""
    if not has_class_file(folder):
        return
    path = os.path.join(folder, CLASS_FILE)
    try:
        with open(path, "rb") as file:
            data = read_limited(file, FILE_BYTES_MAX, path, RefusedError)
    except OSError as error:
        raise unreadable_file(path, error, missing=f"{path} is a broken link.") from None
    recorded = decode_fingerprint(data) if data else Fingerprint()
    if recorded is None:
        raise RefusedError(f"{path} is damaged, or of a newer release: delete it, or install that.")
    if changes := fingerprint.changes_since(recorded):
        raise RefusedError(_changed_class(fingerprint, subject, changes))


def _changed_class(fingerprint: Fingerprint, subject: str, changes: str) -> str:
    return (
        f"{fingerprint.name} cannot continue {subject}, since {changes}: name a new folder, or "
        "undo the change and move the object with `engine kv backup` and `engine kv restore`."
    )


class ServedClass:
    """Replicated class that a replica serves. The constructor checks that the replica's folder was
    written by compatible code, and raises EngineError if not."""

    def __init__(self, definition: ReplicatedClass, folder: str) -> None:
        self.definition, self._folder = definition, folder
        self.fingerprint = ReachedCode(self.definition).fingerprint()
        check_folder(self.fingerprint, folder, folder)

    def create_handler(
        self, group: int, quarantine: Callable[[str], None], accepts_replay: bool
    ) -> KvRequestHandler:
        """Create the user's object and the replica's request handler for it. If the folder has no
        log yet, mark it as that of a replicated class."""
        is_new = False
        with suppress(OSError):  # the replica reports the problem with its folder
            if is_new := not os.listdir(os.path.join(self._folder, "log")):
                self._mark_folder(b"")
        last = LastDigest(self._folder, self.definition.name, is_new=is_new or accepts_replay)
        machine = ClassStateMachine(group, self.definition, self.definition.create(), self.bind)
        machine.outside = OutsideState(self.definition, attributes_of(machine.instance).values())
        queries = QueryRunner(self._folder, open_descriptors())
        return ClassRequestHandler(machine, quarantine, self, last, queries)

    def bind(self, binding: Fingerprint) -> None:
        """Record in the replica's folder the fingerprint of the class's code that the group's log
        requires (`binding`). Raises EngineError if this process runs incompatible code."""
        if changes := self.fingerprint.changes_since(binding):
            if not binding.changes_since(self.fingerprint):  # a supervisor's restart may help
                raise EngineError(f"The group has further commands of {binding.name}: update it.")
            raise RefusedError(_changed_class(self.fingerprint, "the data of its group", changes))
        self._mark_folder(binding.encode())

    def _mark_folder(self, content: bytes) -> None:
        with suppress(OSError):  # the disk is full; the log has the binding too
            write_atomically(os.path.join(self._folder, CLASS_FILE), content, mode=0o600)


class ClassRequestHandler(QueryRequestHandler):
    """Request handler of a replica of a class. Besides running commands and queries, it compares
    the replicas' checksums, and repairs a replica that differs."""

    peer_message_classes = KvRequestHandler.peer_message_classes | {
        *(CommandTrail, GetClassDigest, ClassDigest, GetClassState, ClassState)
    }

    def __init__(
        self,
        machine: ClassStateMachine,
        quarantine: Callable[[str], None],
        served: ServedClass,
        last: LastDigest,
        queries: QueryRunner,
    ) -> None:
        super().__init__(machine, quarantine, queries)
        self._served, self._last = served, last
        self.deadlines.idle_interval = NEVER  # no frames may precede the entry that names the class
        self._digest_at: Nanos = 0
        self._awaited: tuple[Link, StateDigest] | None = None
        """Digest that the leader has sent for a command that this replica has not applied yet, with
        the leader's connection. It is compared once that command is applied."""
        self._term_comparison: tuple[int, DigestComparison] | None = None
        self._needs_entry = False
        self._offers: dict[Link, StateOffer] = {}
        self._download: StateDownload | None = None
        self._repaired_at: int | None = None
        """Log index at which this replica's state was repaired, until a snapshot has saved the
        repaired state; otherwise None."""
        self._repairs = 0
        self._logged_halt = self._snapshot_problem = ""
        self._snapshot_log = ThrottledLog(log_error)

    # --- commands ---------------------------------------------------------------------------------

    def build_proposals(self, batch: Frames) -> Iterator[Propose]:
        version = self.state_machine.binding.version
        if self._is_disputed:
            self.reply_rejected(batch, DISPUTED, NO_NODE, unknown=False)
            return
        if version < VERSION and any(EXTENDED in frame for _, frame in batch):
            version = VERSION
        yield from self._binding_proposals(version)
        yield from super().build_proposals(batch)

    def _binding_proposals(self, version: int) -> list[Propose]:
        """Return a list with one Raft proposal: a log entry, in the format `version`, that makes
        the fingerprint of this process's code the one that the group requires. Return an empty list
        if the group already requires exactly that."""
        wanted = self._served.fingerprint
        wanted = wanted if wanted.version == version else wanted._replace(version=version)
        is_bound = self.state_machine.binding == wanted
        return [] if is_bound else [self._proposal(CLASS_ENTRY + wanted.encode())]

    def _proposal(self, body: bytes) -> Propose:
        """Return a Raft proposal of a log entry with this body. Its result is ignored, because
        callers propose the entry again until it has been applied."""
        return self.make_proposal(body, lambda *_: None, None)

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        machine, before = self.state_machine, self.state_machine.revision
        started_at = self.replica.environment.now() if self._queries.has_copy else 0
        known_problem = machine.outside_problem
        with self._output:
            answers = super().apply_entry(index, entry)
        if machine.outside_problem != known_problem:
            self._snapshot_problem = machine.outside_problem
            if machine.outside_problem:
                self._snapshot_log.log(f"the log grows, since {machine.outside_problem}")
        if started_at and entry.body.startswith(EMPTY_ENTRY):
            self._queries.mark_outdated()  # the copy must not write the binding to the folder
        elif started_at and entry.kind == COMMAND:
            self._queries.add_entry(entry.body, self.replica.environment.now() - started_at)
        if machine.halt_reason:
            self._last.forget()
        elif self._download is None and self._repaired_at is None:
            self._last.advance(before, machine.revision, machine.digest)
        return answers

    # --- snapshots --------------------------------------------------------------------------------

    def snapshot_chunks(self) -> Iterator[bytes]:
        machine = self.state_machine
        if machine.revision < self._last.revision:
            raise SnapshotPostponed("the replay of the log is not checked yet")
        if self._download is not None or (self._is_disputed and not machine.halt_reason):
            raise SnapshotPostponed("this replica may differ from the majority")
        try:
            self._snapshot_problem = ""
            return super().snapshot_chunks()
        except SnapshotPostponed as error:
            self._snapshot_problem = str(error)
            self._snapshot_log.log(f"the log grows, since {error}")
            raise

    def handle_request(self, link: Link, request: object) -> list[RaftEvent]:
        if type(request) is TakeSnapshot and self._snapshot_problem and link.role == "admin":
            try:
                self.state_machine.export_chunks()
                self._snapshot_problem = ""
            except SnapshotPostponed as error:
                self.send(link, AdminReply(request.number, str(error), NO_NODE))
                return []
        return super().handle_request(link, request)

    def read_snapshot(self, chunks: Iterator[bytes]) -> ClassStateMachine:
        served = self._served
        machine = ClassStateMachine(self.state_machine.group, served.definition, None, served.bind)
        machine.restore(self.admission.memory.guard_snapshot(chunks))
        machine.outside = self.state_machine.outside
        if not machine.binding.name:  # a restored backup, for which `__init__` has run again
            machine.outside = OutsideState(
                served.definition, attributes_of(machine.instance).values()
            )
        return machine

    def restore(self, state: Any) -> None:
        # A class has no keys, so there are no watches to update.
        self.state_machine = self.store = state
        self.admission.memory.is_reading_snapshot, self._download = False, None
        self._queries.mark_outdated()
        self.fail_pending()

    def next_snapshot_bytes(self) -> int:
        return RequestHandler.next_snapshot_bytes(self)  # only a snapshot measures the object

    def figures(self) -> dict[str, int]:
        halted = int(bool(self.state_machine.halt_reason))
        blocked = int(bool(self._snapshot_problem))
        return super().figures() | {HALTED: halted, REPAIRS: self._repairs, NO_SNAPSHOTS: blocked}

    # --- digests ----------------------------------------------------------------------------------

    def _exchange_digests(self, index: int) -> None:
        """Do nothing. The base class compares the replicas' state checksums only after many log
        entries; for a replicated class, `periodic_events` compares them at short intervals instead.
        """

    @property
    def _comparison(self) -> DigestComparison:
        raft = self.replica.raft
        if self._term_comparison is None or self._term_comparison[0] != raft.term:
            self._term_comparison = raft.term, DigestComparison(raft.node_id, raft.membership)
        return self._term_comparison[1]

    @property
    def _is_disputed(self) -> bool:
        """Return whether calls have to wait, because replicas differ and it is not yet known which
        state the majority has. It is False in a halted group, which refuses calls instead."""
        return self._comparison.is_disputed and not self.state_machine.halt_reason

    def reason_to_wait(self) -> str:
        return DISPUTED if self._is_disputed else ""

    @property
    def next_wakeup(self) -> Nanos | None:
        wakeup = super().next_wakeup
        return earliest(wakeup, self._digest_at) if self._is_disputed else wakeup

    def periodic_events(self, now: Nanos) -> list[Any]:
        events, machine = super().periodic_events(now), self.state_machine
        if now < self._digest_at:
            return events
        self._digest_at = now + DIGEST_INTERVAL
        if not self._is_running:
            self._queries.end_if_outdated()
        self._offers = {link: one for link, one in self._offers.items() if now <= one.expires_at}
        if self._logged_halt != machine.halt_reason:
            self._logged_halt = machine.halt_reason
            if machine.halt_reason:
                log_error(f"halted: {machine.halt_reason}")
            else:
                log_info("resumed: a majority of the replicas agrees")
        self._continue_repair()
        if machine.halt_reason.endswith(NO_MAJORITY):
            return events
        if not self._is_leader:
            self._compare_with_leader()
        elif self.replica.raft.log.term(self.replica.applied_index) == self.replica.raft.term:
            events += self._binding_proposals(machine.binding.version) or self._compare_followers()
        return events

    def _compare_followers(self) -> list[RaftEvent]:
        """Request the followers' digests, and return the Raft events that earlier replies call for,
        such as a transfer of leadership, or an entry that halts or resumes the group."""
        machine, comparison, raft = self.state_machine, self._comparison, self.replica.raft
        self._download = None  # only followers are repaired
        for member, message in comparison.requests(machine):
            self.send(raft.membership.links[member], message)
        if comparison.is_disputed:
            if successor := comparison.successor(machine.revision):
                return [TransferLeadership(self.add_callback(lambda *_: None, None), successor)]
            if not machine.halt_reason and (difference := comparison.hopeless_difference(machine)):
                reason = f"{machine.definition.name} is not deterministic, and its group has halted"
                return [
                    self._proposal(HALT_ENTRY + f"{reason}: {difference}{NO_MAJORITY}".encode())
                ]
        elif machine.halt_reason and comparison.is_confirmed(machine.revision):
            return [*self._binding_proposals(VERSION), self._proposal(RESUME_ENTRY)]
        needs_entry, self._needs_entry = self._needs_entry, False
        return [self._proposal(EMPTY_ENTRY)] if needs_entry else []

    def on_peer_message(self, link: Link, message: object) -> None:
        machine, now = self.state_machine, self.replica.environment.now()
        if type(message) is StateDigest:
            self._awaited = self._awaited or (link, message)
        elif type(message) is GetClassDigest:
            needs_entry = self._repaired_at == self.replica.applied_index
            self.send(link, ClassDigest(machine.revision, machine.digest, needs_entry))
            self._on_digest_request(link, message.needs_repair, now)
        elif type(message) is ClassDigest or type(message) is CommandTrail:
            if self._is_leader and (member := self.replica.raft.membership.member_at(link)):
                self._on_report(member, message)
        elif type(message) is GetClassState:
            if self._is_leader and not self._comparison.is_disputed:
                with suppress(SnapshotPostponed):  # the follower asks again
                    if link not in self._offers or not message.offset:
                        self._offers[link] = StateOffer(machine, self.replica.applied_index, now)
                    self.send(link, self._offers[link].part(message.offset, now))
        elif type(message) is ClassState:
            if self._download is not None:
                self._download.add(message, now)
                self._on_digest_request(link, True, now)
        else:
            super().on_peer_message(link, message)

    def _on_report(self, member: int, report: ClassDigest | CommandTrail) -> None:
        machine, comparison = self.state_machine, self._comparison
        if isinstance(report, ClassDigest):
            comparison.on_digest(machine, member, report.revision, report.digest)
            self._needs_entry |= report.needs_entry
        elif difference := comparison.on_trail(machine, member, report):
            log_warning(f"member {member} {DIFFERS}: {difference}")

    def _compare_with_leader(self) -> None:
        machine = self.state_machine
        if self._awaited is None or self._awaited[1].entry_index > machine.revision:
            return
        (link, theirs), self._awaited = self._awaited, None
        own = digest_at(machine.trail, machine.revision, theirs.entry_index)
        if own not in (None, theirs.digest):
            self.send(link, CommandTrail(machine.revision, tuple(machine.trail)))

    # --- repair -----------------------------------------------------------------------------------

    def _on_digest_request(self, leader: Link, needs_repair: bool, now: Nanos) -> None:
        if not needs_repair:
            self._download = None
        elif self._repaired_at is None:
            if self._download is None:
                self._download = StateDownload()
                self._last.forget()
            for request in self._download.due_requests(now):
                self.send(leader, request)

    def _continue_repair(self) -> None:
        """Advance the repair of this replica: once the leader's state has been downloaded, replace
        the local state with it, and later save it in a snapshot."""
        replica, download = self.replica, self._download
        if self._repaired_at is not None:
            snapshots = replica.raft.snapshots.retained
            if snapshots and snapshots[0].last > self._repaired_at:
                self._repaired_at = None
            elif replica.applied_index > self._repaired_at:
                replica.taker.take_now()
        elif download is not None and download.chunks and download.last <= replica.applied_index:
            if download.last < replica.raft.log.base:
                self._download = None
                return
            machine = self.read_snapshot(iter(download.chunks))
            with without_output():
                for entry in replica.log_entries(download.last + 1, replica.applied_index):
                    if entry.kind == COMMAND:
                        machine.apply(entry.body)
            self.restore(machine)
            replica.taker.on_state_replaced()
            self._repaired_at, self._repairs = replica.applied_index, self._repairs + 1
            log_warning(f"{REPAIRED}: took over the majority's state at command {machine.revision}")
