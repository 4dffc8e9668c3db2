"""Request handling of a replica of a class: the store's, plus binding the group to the code and
comparing digests.

The leader sends its digest to the others. One that has another digest after the same command
returns its trail, in which the leader finds the command, and halts the group by an entry. A
majority does not help here: with a clock in a command, all replicas differ.
"""

# No `from __future__ import annotations` here: the codec needs the types.
import os
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout, suppress
from io import TextIOBase
from typing import Any

from engine.bounded_input import read_limited
from engine.errors import EngineError, RefusedError, unreadable_file
from engine.kv.class_data import CLASS_ENTRY
from engine.kv.class_folder import CLASS_FILE, has_class_file
from engine.kv.messages import StateDigest
from engine.kv.server.request_handler import Frames, KvRequestHandler
from engine.raft.messages import Propose
from engine.record import Record
from engine.replica.state_machine import SnapshotPostponed
from engine.replicated.definition import ReplicatedClass
from engine.replicated.fingerprint import Fingerprint, ReachedCode, decode_fingerprint
from engine.replicated.last_digest import LastDigest
from engine.replicated.state_machine import HALT_ENTRY, ClassStateMachine
from engine.replicated.trail import describe_difference, digest_at
from engine.runtime.stderr_log import STDERR, ThrottledLog, log_error
from engine.sansio import NEVER, SECOND, Link, Nanos
from engine.storage.entries import Entry
from engine.storage.files import write_atomically
from engine.wire.codec import register_message

DIGEST_INTERVAL: Nanos = SECOND // 10
FILE_BYTES_MAX = 1 << 20
HALT_ADVICE = "; `engine chaos` with the class looks for the cause"
HALTED = "halted"
"""Figure of the status that is 1 after the replicas were found to differ."""


@register_message(229)
class CommandTrail(Record):
    """Rows of `engine.replicated.trail` up to command `last`, from a replica that differs."""

    last: int
    rows: tuple[tuple[int, str, int, int, int], ...]


class LogOutput(TextIOBase):
    """Stdout of the user's methods: the replica's log. A full disk does not make them fail."""

    def write(self, text: str) -> int:
        with suppress(OSError):
            os.write(STDERR, text.encode(errors="backslashreplace"))
        return len(text)


def check_folder(fingerprint: Fingerprint, folder: str, subject: str) -> None:
    """Raise RefusedError if the folder of a replica was written by other code."""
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
    """A class, checked against the folder of a replica. Raises EngineError."""

    def __init__(self, definition: ReplicatedClass, folder: str) -> None:
        self.definition, self._folder = definition, folder
        self.fingerprint = ReachedCode(self.definition).fingerprint()
        check_folder(self.fingerprint, folder, folder)

    def create_handler(
        self, group: int, quarantine: Callable[[str], None], accepts_replay: bool
    ) -> KvRequestHandler:
        """Create the object and its handler, and mark a folder that has no data yet."""
        is_new = False
        with suppress(OSError):  # the replica reports the problem with its folder
            if is_new := not os.listdir(os.path.join(self._folder, "log")):
                self._mark_folder(b"")
        last = LastDigest(self._folder, self.definition.name, is_new=is_new or accepts_replay)
        machine = ClassStateMachine(group, self.definition, self.definition.create(), self.bind)
        return ClassRequestHandler(machine, quarantine, self, last)

    def bind(self, binding: Fingerprint) -> None:
        """Record the code that the group is bound to. Raises EngineError if this is other code."""
        if changes := self.fingerprint.changes_since(binding):
            if not binding.changes_since(self.fingerprint):  # a supervisor's restart may help
                raise EngineError(f"The group has further commands of {binding.name}: update it.")
            raise RefusedError(_changed_class(self.fingerprint, "the data of its group", changes))
        self._mark_folder(binding.encode())

    def _mark_folder(self, content: bytes) -> None:
        with suppress(OSError):  # the disk is full; the log has the binding too
            write_atomically(os.path.join(self._folder, CLASS_FILE), content, mode=0o600)


class ClassRequestHandler(KvRequestHandler):
    """Client requests of a replicated class."""

    peer_message_classes = KvRequestHandler.peer_message_classes | {CommandTrail}
    state_machine: ClassStateMachine

    def __init__(
        self,
        machine: ClassStateMachine,
        quarantine: Callable[[str], None],
        served: ServedClass,
        last: LastDigest,
    ) -> None:
        super().__init__(machine, quarantine)
        self._served, self._last = served, last
        self.deadlines.idle_interval = NEVER  # no frames may precede the entry that names the class
        self._output = redirect_stdout(LogOutput())
        self._digest_at: Nanos = 0
        self._awaited: tuple[Link, StateDigest] | None = None
        """Digest of the leader after a command that this replica has not applied yet."""
        self._difference = ""
        """Reason for a halt that is not in the log yet."""
        self._logged_halt = ""
        self._snapshot_log = ThrottledLog(log_error)

    # --- the class --------------------------------------------------------------------------------

    def build_proposals(self, batch: Frames) -> Iterator[Propose]:
        if self.state_machine.binding != self._served.fingerprint:
            yield self._proposal(CLASS_ENTRY + self._served.fingerprint.encode())
        yield from super().build_proposals(batch)

    def _proposal(self, body: bytes) -> Propose:
        """Return the proposal of an entry that is proposed again while it is needed."""
        return self.make_proposal(body, lambda *_: None, None)

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        machine, before = self.state_machine, self.state_machine.revision
        with self._output:
            answers = super().apply_entry(index, entry)
        if machine.halt_reason:
            self._last.forget()
        else:
            self._last.advance(before, machine.revision, machine.digest)
        return answers

    def _answer_reads(self) -> None:
        with self._output:
            super()._answer_reads()

    def snapshot_chunks(self) -> Iterator[bytes]:
        if self.state_machine.revision < self._last.revision:
            raise SnapshotPostponed("the replay of the log is not checked yet")
        try:
            return super().snapshot_chunks()
        except SnapshotPostponed as error:
            self._snapshot_log.log(f"no snapshot is taken, so the log grows: {error}")
            raise

    def read_snapshot(self, chunks: Iterator[bytes]) -> ClassStateMachine:
        served = self._served
        machine = ClassStateMachine(self.state_machine.group, served.definition, None, served.bind)
        machine.restore(self.admission.memory.guard_snapshot(chunks))
        return machine

    def restore(self, state: Any) -> None:
        self.state_machine = self.store = state  # its watchers have no events
        self.admission.memory.is_reading_snapshot = False
        self.fail_pending()

    def figures(self) -> dict[str, int]:
        return super().figures() | {HALTED: int(bool(self.state_machine.halt_reason))}

    # --- digests ----------------------------------------------------------------------------------

    def _exchange_digests(self, index: int) -> None:
        """Leave the comparison to `periodic_events`, which does not wait for many entries."""

    def periodic_events(self, now: Nanos) -> list[Any]:
        events, machine, raft = super().periodic_events(now), self.state_machine, self.replica.raft
        if now < self._digest_at:
            return events
        self._digest_at = now + DIGEST_INTERVAL
        if machine.halt_reason:
            if self._logged_halt != machine.halt_reason:
                self._logged_halt = machine.halt_reason
                log_error(f"halted: {machine.halt_reason}")
        elif not self._is_leader:
            self._compare_with_leader()
        elif self._difference:
            events.append(self._proposal(HALT_ENTRY + self._difference.encode()))
        elif machine.binding != self._served.fingerprint:
            if raft.log.term(self.replica.applied_index) == raft.term:
                events.append(self._proposal(CLASS_ENTRY + self._served.fingerprint.encode()))
        else:
            digest = StateDigest(raft.node_id, machine.revision, machine.digest)
            for member in raft.membership.peers:
                self.send(raft.membership.links[member], digest)
        return events

    def on_peer_message(self, link: Link, message: object) -> None:
        if type(message) is StateDigest:
            self._awaited = self._awaited or (link, message)
        elif type(message) is CommandTrail:
            self._find_difference(message)
        else:
            super().on_peer_message(link, message)

    def _compare_with_leader(self) -> None:
        machine = self.state_machine
        if self._awaited is None or self._awaited[1].entry_index > machine.revision:
            return
        (link, theirs), self._awaited = self._awaited, None
        if digest_at(machine.trail, machine.revision, theirs.entry_index) not in (
            None,
            theirs.digest,
        ):
            self.send(link, CommandTrail(machine.revision, tuple(machine.trail)))

    def _find_difference(self, theirs: CommandTrail) -> None:
        machine = self.state_machine
        difference = describe_difference(
            enumerate(machine.trail, machine.revision - len(machine.trail) + 1),
            dict(enumerate(theirs.rows, theirs.last - len(theirs.rows) + 1)),
            machine.unchecked_queries,
        )
        if difference and not self._difference:
            self._difference = (
                f"{machine.definition.name} is not deterministic, and its group has halted: "
                f"{difference}{HALT_ADVICE}"
            )
