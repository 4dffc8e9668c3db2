"""Failpoints: named steps of a server at which a test can kill it with SIGKILL.

    received AppendEntries     a message was received, and is not handled yet
    sent VoteReply             a message was given to the network, and nothing after it
    before opening rename      files: before and after each operation on each kind of file, and
    during segment write       in the middle of a write (half of the bytes are written), or when
    after folder sync          the log's thread has started a sync
    applying, loaded, …        calls of a replica's state machine
    chunk stored, …            jobs of its background thread
    drained, …, turned         steps of the server loop (`engine.sansio_server.Server.run_once`)

The production code does not know about failpoints: `engine.testing.chaos.failpoint_hooks` wraps the
server's environment, its state machine, and the storage's files and folders. A file's kind follows
from its name: `segment`, `opening`, `spare`, `taking` and `receiving` (snapshots under their
temporary names), `snapshot`, and `member` (`engine.storage.member_dir`). A `rename` has the kind of
the file's old name. `folder` is the folder of all these files.

The failpoints that kill a process are set at its start, or at any time through a
`FailpointControl`.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Iterable

from engine.closeable import Closeable
from engine.raft.messages import MESSAGES, FinishSnapshot, StoreChunk
from engine.replica.client_messages import (
    AdminReply,
    Count,
    GetCount,
    Reconfigure,
    RequestTransfer,
    Submit,
    Submitted,
)
from engine.replica.disk_space import Maintain
from engine.replica.snapshots import CloseSnapshot, WriteChunk
from engine.replica.state_machine import StateMachine

SERVER_LOOP = ("drained", "stepped", "written", "sent", "turned")
"""Failpoints after the steps of `engine.sansio_server.Server.run_once`, in order. A server without
a disk never reaches "written"."""
STATE_MACHINE = {
    StateMachine.apply.__name__: ("applying", "applied"),
    StateMachine.restore.__name__: ("loading", "loaded"),
    StateMachine.snapshot_chunks.__name__: ("", "snapshot begun"),
    StateMachine.on_read_ready.__name__: ("confirming", ""),
    StateMachine.on_proposal_result.__name__: ("", "answered"),
}
"""Failpoints before and after each method of `engine.replica.state_machine.StateMachine`."""
BACKGROUND_WORK = {
    WriteChunk: "chunk written",
    CloseSnapshot: "snapshot closed",
    StoreChunk: "chunk stored",
    FinishSnapshot: "snapshot received",
    Maintain: "maintained",
}
"""For each class of background job that `engine.replica.server.RaftServer.work` runs, the failpoint
that follows it."""
ON_RECEIVE = {*MESSAGES, Submit, GetCount, Reconfigure, RequestTransfer}
"""Classes of the messages whose arrival is a failpoint."""
ON_SEND = {*MESSAGES, Submitted, Count, AdminReply}
"""Classes of the messages whose sending is followed by a failpoint."""
FILE_OPERATIONS = {
    "create": ("opening", "spare", "taking", "receiving", "member"),
    "write": ("segment", "opening", "spare", "taking", "receiving", "member"),
    "sync": ("segment", "opening", "spare", "taking", "receiving", "member", "folder"),
    "rename": ("segment", "opening", "spare", "taking", "receiving", "member"),
    "remove": ("segment", "opening", "spare", "taking", "receiving", "snapshot"),
}
"""For each file operation, the kinds of files for which it has failpoints."""
TEMPORARY_SUFFIXES = {".taking": "taking", ".receiving": "receiving", ".member": "member"}

Hit = tuple[str, int]
"""Name of a failpoint, and a number N: the process is killed when it reaches the failpoint for the
Nth time."""
CONTROL_BYTES = 1 << 14
HEADER = struct.Struct("<II")


def all_points() -> tuple[str, ...]:
    """Return the names of all failpoints."""
    points = [*SERVER_LOOP]
    points += [name for pair in STATE_MACHINE.values() for name in pair if name]
    points += BACKGROUND_WORK.values()
    points += sorted(f"received {kind.__name__}" for kind in ON_RECEIVE)
    points += sorted(f"sent {kind.__name__}" for kind in ON_SEND)
    for operation, kinds in FILE_OPERATIONS.items():
        for kind in kinds:
            points += [f"before {kind} {operation}", f"after {kind} {operation}"]
            if operation == "write" or (operation, kind) == ("sync", "segment"):
                points.append(f"during {kind} {operation}")
    return tuple(points)


def parse_point(text: str) -> Hit:
    """Parse `POINT` or `POINT:N`.

    Raises ValueError for an unknown failpoint, because the test would never kill anything.
    """
    name, colon, count = text.partition(":")
    if name not in all_points():
        raise ValueError(f"there is no failpoint {name!r}; see --list-points")
    if colon and (not count.isdecimal() or int(count) < 1):
        raise ValueError(f"{count!r} is not a positive number")
    return name, int(count) if colon else 1


def file_kind(name: str) -> str:
    """Return the kind of a file by its name; "" if the file has no failpoints."""
    if "." in name:
        return next((kind for sign, kind in TEMPORARY_SUFFIXES.items() if sign in name), "")
    first = name.split("-")[0]
    return "segment" if first == "log" else first


class FailpointControl(Closeable):
    """Shared file through which a test arms failpoints in a running process, and learns at which
    one the process died.

    The test creates the file (`create`), and the process opens it. Arming replaces the failpoints
    that were armed before, and their hits are counted from that moment.
    """

    def __init__(self, path: str, *, create: bool = False) -> None:
        """Map the file into memory. Raises OSError."""
        self.path = path
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)
        with open(os.open(path, flags, 0o600), "r+b") as file:
            if create:
                file.truncate(2 * CONTROL_BYTES)
            self._page = mmap.mmap(file.fileno(), 2 * CONTROL_BYTES)
        self._last_armed = 0

    def arm(self, points: Iterable[str] = ()) -> None:
        """Make the process kill itself at the first of these failpoints that it reaches.

        An empty list disarms it. Raises ValueError for an unknown failpoint.
        """
        texts = list(points)
        for text in texts:
            parse_point(text)
        body = "\n".join(texts).encode()
        assert len(body) <= CONTROL_BYTES - HEADER.size, "too many failpoints"
        HEADER.pack_into(self._page, CONTROL_BYTES, 0, 0)
        number, _ = HEADER.unpack_from(self._page, 0)
        self._page[HEADER.size : HEADER.size + len(body)] = body
        # The version number comes last: it publishes the rest.
        self._page[4:8] = len(body).to_bytes(4, "little")
        self._page[:4] = (number + 1).to_bytes(4, "little")

    def poll_armed(self) -> frozenset[Hit] | None:
        """Return the armed failpoints if they have changed since the last call, or else None."""
        number, size = HEADER.unpack_from(self._page, 0)
        if number == self._last_armed:
            return None
        self._last_armed = number
        texts = self._page[HEADER.size : HEADER.size + size].decode()
        return frozenset(map(parse_point, texts.split("\n"))) if texts else frozenset()

    def report(self, point: str, role: str) -> None:
        """Record that the process is about to be killed at this failpoint. `role` is its Raft role,
        or ""."""
        body = f"{point}\n{role}".encode()
        start = CONTROL_BYTES + HEADER.size
        self._page[start : start + len(body)] = body
        HEADER.pack_into(self._page, CONTROL_BYTES, 1, len(body))

    def fired(self) -> tuple[str, str] | None:
        """Return the failpoint at which the process died and its Raft role at that time. Return
        None if no failpoint has fired since the last `arm`."""
        is_set, size = HEADER.unpack_from(self._page, CONTROL_BYTES)
        start = CONTROL_BYTES + HEADER.size
        if not is_set:
            return None
        point, _, role = self._page[start : start + size].decode().partition("\n")
        return point, role

    def close(self) -> None:
        self._page.close()
