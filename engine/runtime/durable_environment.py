"""Environment of a service with a write-ahead log: sockets, clock, disk, and their threads.

The event loop writes, a separate thread syncs (`engine.kernels.fsync_thread`), and another one does
long work (`background_thread`). So a disk that takes a second for a sync delays only what waits for
that sync: heartbeats leave in time. While the loop itself computes for long, a third thread sends
them (`set_heartbeats`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from engine.kernels.fsync_thread import FsyncThread
from engine.kernels.zmq_frames import FrameSocket, HeartbeatThread
from engine.runtime.background_thread import BackgroundThread
from engine.runtime.environment import ClientListener, SocketEnvironment
from engine.runtime.histogram import DurationHistogram
from engine.sansio import SECOND, Event, Job, Nanos, Send, Synced, Write
from engine.storage.filesystem import LocalDirectory
from engine.storage.wal import WriteAheadLog

HEARTBEAT_INTERVAL: Nanos = SECOND // 50
BUSY_BEATS = 10
WORK_TIME_MAX: Nanos = 30 * SECOND
"""CPU time after which an iteration is taken for an endless loop."""


class DurableEnvironment(SocketEnvironment):
    """Implements `engine.sansio.Environment`, with the log for writes and `work` for jobs.

    An OSError of the disk, other than for a full disk, is raised by `write`, `send` or `poll`: the
    state of the disk is then unknown, and the process must end.
    """

    def __init__(
        self,
        log: WriteAheadLog,
        folder: LocalDirectory,
        work: Callable[[Any], object],
        *listeners: ClientListener,
        **identity: Any,
    ) -> None:
        """`folder` is the directory of the log."""
        super().__init__(*listeners, **identity)
        self.log, self._folder = log, folder
        self._written_ticket = self._synced_ticket = 0
        self._sync_started = True
        """True if the last write is in the file, and its sync was submitted."""
        self._marks: deque[tuple[int, int]] = deque()
        """(ticket, log position) of writes that are not durable yet."""
        self._fsync_thread = FsyncThread()
        self.fsync_durations = DurationHistogram()
        """Durations of the syncs of the log; of those that end between two polls, the longest."""
        self._longest_fsync: Nanos = 0
        self._background_thread = BackgroundThread(work)
        self.busy_at: Nanos = 0
        """End of the last iteration that has computed for long."""
        self._heartbeats = HeartbeatThread(HEARTBEAT_INTERVAL, WORK_TIME_MAX)
        self.watch(self._fsync_thread)
        self.watch(self._background_thread)
        (self._fsync_signal,) = self._fsync_thread.pollables()
        (self._job_signal,) = self._background_thread.pollables()

    def _poll_threads(self, ready: list[FrameSocket | int], events: list[Event]) -> None:
        """Add `Synced` and the results of jobs. They come first: most other work waits for them."""
        if self._fsync_signal in ready:
            durable = self._fsync_thread.durable()
            if durable > self._synced_ticket:
                self._synced_ticket, mark = durable, 0
                while self._marks and self._marks[0][0] <= durable:
                    mark = self._marks.popleft()[1]
                self.log.mark_synced(mark, write_watermark=False)
                events.append(Synced(durable))
                self._count_fsync()
        if self._job_signal in ready:
            events += self._background_thread.results()

    def _count_fsync(self) -> Nanos:
        """Count the sync that has ended, if any, and return the age of the one in progress."""
        duration, age = self._fsync_thread.take_durations()
        if duration:
            self.fsync_durations.observe(duration)
            if duration > self._longest_fsync:
                self._longest_fsync = duration
        return age

    def write(self, writes: Sequence[Write]) -> int:
        """Append one batch to the log. The file write and the sync start after messages that do not
        depend on them were sent, so that both happen in parallel."""
        records: list[Any] = [write.record for write in writes]  # each is a `LogWrite`
        self.log.append(records, deferred=True)
        self._written_ticket += 1
        self._sync_started = False
        return self._written_ticket

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages as `SocketEnvironment` does, then start the sync of pending writes."""
        if sends:
            SocketEnvironment.send(self, sends)
        if not self._sync_started:
            self._start_sync()

    def wait(self, deadline: Nanos | None) -> None:
        """Start the sync of pending writes, then wait as `SocketEnvironment` does."""
        if not self._sync_started:
            self._start_sync()
        if self._heartbeats.end_work() >= BUSY_BEATS:
            self.busy_at = self.now()
        SocketEnvironment.wait(self, deadline)
        self._heartbeats.begin_work()

    def set_heartbeats(self, sends: Iterable[Send]) -> None:
        """Set the messages to connected peers that are repeated while the loop computes for long
        between two waits. None is sent while it is blocked or stopped, or after `WORK_TIME_MAX`."""
        messages = {send.link.principal: send.message for send in sends}
        for address, dialer in self._peers.items():
            dialer.set_heartbeat(self._heartbeats, messages.get(address))

    def _start_sync(self) -> None:
        self._sync_started = True
        mark, files, names = self.log.begin_sync()
        self._marks.append((self._written_ticket, mark))
        fds = tuple([file.fileno() for file in files])  # type: ignore[attr-defined]  # all are local
        self._fsync_thread.submit(self._written_ticket, fds, self._folder.fileno() if names else -1)

    def defer_wakeup(self, *, peers: bool = True) -> None:
        """Let the next `wait` also ignore finished syncs, and messages of peers only if `peers` is
        set."""
        self._deferred += self._fsync_thread.pollables()
        if peers:
            SocketEnvironment.defer_wakeup(self)

    def take_fsync_durations(self) -> tuple[Nanos, Nanos]:
        """Return the duration of the longest sync since the last call, and the age of the one in
        progress."""
        age = self._count_fsync()
        longest, self._longest_fsync = self._longest_fsync, 0
        return longest, age

    def is_connected(self, address: str) -> bool:
        """Return whether the peer at this address has accepted a connection that is still open."""
        dialer = self._peers.get(address)
        return dialer is not None and dialer.link is not None

    def start(self, job: Job) -> None:
        self._background_thread.submit(job)

    def close(self, linger_ms: int = 0) -> None:
        """Sync what was written, end the threads, close the log and the sockets."""
        self._heartbeats.close()
        self._background_thread.close()
        self._fsync_thread.close()
        self.log.close()
        self._folder.close()
        super().close(linger_ms)
