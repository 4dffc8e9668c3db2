"""Call that downloads a snapshot from a replica's admin endpoint, without I/O."""

from __future__ import annotations

from collections.abc import Callable

from engine.kv.messages import FetchSnapshot, SnapshotChunk, SnapshotTaken
from engine.rpc import RetryingCall
from engine.sansio import Link, Nanos
from engine.transfer import PROBE_OFFSET, Download


class SnapshotFetch(RetryingCall[None]):
    """Call that passes the bytes of `snapshot` to `write`, in order. It ends early if the replica
    no longer has the snapshot. `timeout` applies to each chunk."""

    def __init__(
        self,
        address: str,
        connected: set[str],
        snapshot: SnapshotTaken,
        write: Callable[[bytes], object],
        timeout: Nanos | None,
    ) -> None:
        super().__init__(timeout, connected)
        self._address, self._last, self._write = address, snapshot.last, write
        self._download = Download(self.retry_interval, snapshot.size or PROBE_OFFSET)

    def send_request(self, now: Nanos) -> None:
        for offset in self._download.due_requests(now):
            # The offset serves as the request's number. A probe names no snapshot.
            place = (self._last, offset) if offset < PROBE_OFFSET else (0, 0)
            self.send(self._address, FetchSnapshot(offset, *place), read_only=True)
        self.retry_at(self._download.probe_at)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        if type(message) is SnapshotChunk:
            for part in self._download.on_answer(now, message.number, message.data):
                self._write(part)
                self.restart_timeout(now)
            if self._download.is_complete:
                self.finish(None)
            self.retry_at(now)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self._download.on_connect()
            self.retry_at(now)

    def timeout_text(self) -> str:
        return f"No answer from {self._address}"
