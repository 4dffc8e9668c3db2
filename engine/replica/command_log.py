"""Command log: a state machine that only counts and checksums commands, and its request handler.

An entry is a batch of commands. Grammar of its body, little-endian::

    batch = count:u32  size:u32 * count  command * count

Worked example: the commands `a` and `bc`::

    02 00 00 00  01 00 00 00  02 00 00 00  61  62 63

An invalid body, which only a faulty program could have written, contains no commands.

The state is the number of commands, and the CRC32C over the bodies of all entries with commands,
chained from entry to entry. A snapshot is a single chunk, `count:u64 digest:u32`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

import msgpack  # type: ignore[import-untyped]

from engine.kernels.checksum import crc32c
from engine.raft.messages import Appended, Propose, RaftEvent, RequestReadIndex, RequestRefused
from engine.replica.client_messages import (
    COMMAND_BYTES_MAX,
    SUBMIT,
    SUBMITTED,
    AppliedEntries,
    Count,
    GetCount,
    ReadApplied,
    Rejected,
    Start,
    Started,
    Status,
    Submit,
)
from engine.replica.request_handler import ENTRY_BYTES_MAX, Origin, RequestHandler
from engine.sansio import Link, ReadState, Send
from engine.storage.entries import COMMAND, Entry

STATE = struct.Struct("<QI")
READ_BYTES_MAX = 1 << 20
READ_ENTRIES_MAX = 10_000


def encode_commands(commands: Sequence[bytes]) -> bytes:
    """Encode commands as the body of an entry."""
    count = len(commands)
    return b"".join([struct.pack(f"<{count + 1}I", count, *map(len, commands)), *commands])


def decode_commands(body: bytes) -> list[bytes]:
    """Decode the commands of an entry's body."""
    count = command_count(body)
    at = 4 * (count + 1)
    commands = []
    sizes = struct.unpack_from(f"<{count}I", body, 4) if count else ()
    for size in sizes:
        commands.append(body[at : at + size])
        at += size
    return commands if at == len(body) else []


def command_count(body: bytes) -> int:
    """Return the number of commands according to the header of the body."""
    count = int.from_bytes(body[:4], "little")
    return count if 4 * (count + 1) <= len(body) else 0


class CommandLog:
    """State machine that counts and checksums commands."""

    def __init__(self) -> None:
        self.commands = self.digest = 0

    def apply(self, entry: Entry) -> None:
        if entry.kind == COMMAND:
            self.commands += command_count(entry.body)
            self.digest = crc32c(entry.body, self.digest)

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Return the current state as a snapshot."""
        return iter([STATE.pack(self.commands, self.digest)])

    def restore(self, chunks: Iterator[bytes]) -> None:
        """Replace the state by that of a snapshot."""
        self.commands, self.digest = STATE.unpack(b"".join(chunks))


class CommandLogHandler(RequestHandler):
    """Handles requests for the command log: append, count, and read applied entries."""

    bulk_kinds = (SUBMIT,)

    def __init__(self) -> None:
        super().__init__()
        self.state = CommandLog()
        self._waiting_readers: dict[Link, ReadApplied] = {}

    # --- requests --------------------------------------------------------------------------------

    def build_proposals(self, batch: list[tuple[Link, bytes]]) -> Iterator[Propose]:
        unpack = msgpack.unpackb
        commands: list[bytes] = []
        requests: list[Origin] = []
        size = 0
        for link, body in batch:
            try:
                number, command = unpack(body, use_list=False, max_ext_len=0)
            except ValueError, TypeError:
                number = command = None
            if type(number) is not int or type(command) is not bytes:
                self.malformed += 1
                continue
            size += len(command)
            if len(command) > COMMAND_BYTES_MAX:
                reason = f"a command has at most {COMMAND_BYTES_MAX} bytes, not {len(command)}"
                self.reply_rejected([(link, number)], reason, 0, unknown=False)
                continue
            commands.append(command)
            requests.append((link, number))
            if size > ENTRY_BYTES_MAX:
                entry = encode_commands(commands)
                yield self.make_proposal(entry, self.on_batch_appended, requests)
                commands, requests, size = [], [], 0
        if commands:
            entry = encode_commands(commands)
            yield self.make_proposal(entry, self.on_batch_appended, requests)

    def handle_request(self, link: Link, request: object) -> list[RaftEvent]:
        if type(request) is GetCount:
            context = self.add_callback(self._on_count_confirmed, (link, request.number))
            return [RequestReadIndex(context)]
        if type(request) is Submit:
            self.malformed += 1  # a valid `Submit` arrives in `add_requests`, undecoded
        elif type(request) is ReadApplied:
            self._waiting_readers[link] = request
        elif type(request) is Start:
            body = encode_commands([request.command])
            return [self.make_proposal(body, self._on_start_result, (link, request.number))]
        return []

    def on_disconnect(self, link: Link) -> None:
        self._waiting_readers.pop(link, None)

    # --- results ---------------------------------------------------------------------------------

    def _on_count_confirmed(self, answer: ReadState | RequestRefused, origin: Origin) -> None:
        link, number = origin
        node_id, state = self.replica.raft.node_id, self.state
        if isinstance(answer, RequestRefused):
            self.send(link, Rejected(node_id, (number,), answer.reason, answer.leader, False))
        else:
            self.send(link, Count(node_id, number, state.commands, state.digest))

    def _on_start_result(self, answer: Appended | RequestRefused, origin: Origin) -> None:
        link, number = origin
        if isinstance(answer, RequestRefused):
            self.send(link, Started(number, 0, self.replica.raft.term))
            return
        before = self.replica.log_entries(self.replica.applied_index + 1, answer.first - 1)
        command_number = self.state.commands + sum(command_count(e.body) for e in before) + 1
        self.send(link, Started(number, command_number, answer.term))

    def reply_rejected(
        self, requests: list[Origin], reason: str, leader: int, *, unknown: bool
    ) -> None:
        self.outcomes["unknown" if unknown else "rejected"] += len(requests)
        for link, numbers in group_by_link(requests).items():
            rejected = Rejected(self.replica.raft.node_id, tuple(numbers), reason, leader, unknown)
            self.send(link, rejected)

    # --- the state machine -----------------------------------------------------------------------

    def apply_entry(self, index: int, entry: Entry) -> int:
        """Apply an entry, and return the number of commands that were applied before it."""
        before = self.state.commands
        self.state.apply(entry)
        return before

    def reply_applied(self, requests: list[Origin], answers: int) -> int:
        self.outcomes["submitted"] += len(requests)
        replies: dict[Link, list[tuple[int, int]]] = {}
        for command_number, (link, number) in enumerate(requests, answers + 1):
            replies.setdefault(link, []).append((number, command_number))
        node_id, pack = self.replica.raft.node_id, msgpack.packb
        encoded = [(link, pack((node_id, pairs))) for link, pairs in replies.items()]
        self.replica.send_encoded(SUBMITTED, encoded)  # each is an encoded `Submitted`
        return len(requests)

    def snapshot_chunks(self) -> Iterator[bytes]:
        return self.state.snapshot_chunks()

    def read_snapshot(self, chunks: Iterator[bytes]) -> CommandLog:
        state = CommandLog()
        state.restore(chunks)
        return state

    def restore(self, state: CommandLog) -> None:
        self.state = state
        self.fail_pending()

    # --- end of an iteration ---------------------------------------------------------------------

    def take_sends(self) -> list[Send]:
        for link, request in list(self._waiting_readers.items()):
            if self.replica.applied_index > request.after:
                del self._waiting_readers[link]
                self.send(link, self._applied_entries(request))
        return super().take_sends()

    def _applied_entries(self, request: ReadApplied) -> AppliedEntries:
        replica, state = self.replica, self.state
        number, applied = request.number, replica.applied_index
        if request.after < replica.raft.log.base:
            return AppliedEntries(number, applied + 1, (), state.commands, state.digest)
        limit = max(1, min(request.limit, READ_ENTRIES_MAX))
        last = min(applied, request.after + limit)
        entries = replica.log.entries(replica.group, request.after + 1, last, READ_BYTES_MAX)
        rows = tuple([(entry.term, entry.kind, entry.body) for entry in entries])
        return AppliedEntries(number, request.after + 1, rows, state.commands, state.digest)

    def status(self, number: int) -> Status:
        return self.replica.status(number, self.state.commands, self.state.digest)


def group_by_link(requests: list[Origin]) -> dict[Link, list[int]]:
    """Group request numbers by connection."""
    numbers: dict[Link, list[int]] = {}
    for link, number in requests:
        numbers.setdefault(link, []).append(number)
    return numbers
