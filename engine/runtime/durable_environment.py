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
from engine.sansio import SECOND, Event, Job, Nanos, Send, Synced, Write, peer
from engine.storage.filesystem import LocalDirectory
from engine.storage.wal import WriteAheadLog

HEARTBEAT_INTERVAL: Nanos = SECOND // 50
BUSY_BEATS = 10
WORK_TIME_MAX: Nanos = 30 * SECOND
"""CPU time after which one iteration of the event loop is assumed to be stuck in an endless loop,
so that the heartbeat thread stops sending on its behalf."""


class DurableEnvironment(SocketEnvironment):
    """An `engine.sansio.Environment` with a disk: it appends writes to the write-ahead log `log`,
    and runs background jobs by calling `work` in a thread.

    `write`, `send` or `poll` raises any OSError of the disk, except that of a full disk. The state
    of the disk is then unknown, and the process must end.
    """

    def __init__(
        self,
        log: WriteAheadLog,
        folder: LocalDirectory,
        work: Callable[[Any], object],
        *listeners: ClientListener,
        **identity: Any,
    ) -> None:
        """Set up the sockets and the disk threads. `folder` is the directory of the log, and `work`
        is the function that runs each job in the background thread."""
        super().__init__(*listeners, **identity)
        self.log, self._folder = log, folder
        self._written_ticket = self._synced_ticket = 0
        self._sync_started = True
        """True if the latest write has been passed to the log file and its fsync has been
        requested."""
        self._marks: deque[tuple[int, int]] = deque()
        """For each batch of writes that is not durable yet, its number and the log position that an
        fsync must reach to make it durable."""
        self._fsync_thread = FsyncThread()
        self.fsync_durations = DurationHistogram()
        """Histogram of the durations of the log's fsyncs. If several finish between two polls, only
        the longest is counted."""
        self._longest_fsync: Nanos = 0
        self._background_thread = BackgroundThread(work)
        self.busy_at: Nanos = 0
        """Time at which the event loop last finished an unusually long iteration, one that lasted
        at least `BUSY_BEATS` heartbeat intervals."""
        self._heartbeats = HeartbeatThread(HEARTBEAT_INTERVAL, WORK_TIME_MAX)
        self.watch(self._fsync_thread)
        self.watch(self._background_thread)
        (self._fsync_signal,) = self._fsync_thread.pollables()
        (self._job_signal,) = self._background_thread.pollables()

    def _poll_threads(self, ready: list[FrameSocket | int], events: list[Event]) -> None:
        """Append to `events` a `Synced` event for finished fsyncs, and the results of background
        jobs. They precede network events because most other work waits for them."""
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
        """Record the duration of the fsync that has just finished, if any. Return how long the
        fsync in progress has been running."""
        duration, age = self._fsync_thread.take_durations()
        if duration:
            self.fsync_durations.observe(duration)
            if duration > self._longest_fsync:
                self._longest_fsync = duration
        return age

    def write(self, writes: Sequence[Write]) -> int:
        """Append one batch of records to the log, and return the batch's number (ticket), which a
        `Synced` event reports once the batch is durable.

        The file write and the fsync start only in the next `send` or `wait`. Messages that do not
        depend on the batch thus leave first, and travel while the disk works.
        """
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
        """Set the messages that a helper thread repeats to connected peers while the event loop is
        busy with a long computation.

        The thread sends nothing while the loop is blocked or stopped, or once the computation has
        lasted `WORK_TIME_MAX`.
        """
        messages = dict(sends)
        for link, dialer in self._peers.items():
            dialer.set_heartbeat(self._heartbeats, messages.get(link))

    def _start_sync(self) -> None:
        self._sync_started = True
        mark, files, names = self.log.begin_sync()
        self._marks.append((self._written_ticket, mark))
        fds = tuple([file.fileno() for file in files])  # type: ignore[attr-defined]  # all are local
        self._fsync_thread.submit(self._written_ticket, fds, self._folder.fileno() if names else -1)

    def defer_wakeup(self, *, peers: bool = True) -> None:
        """Keep a finished fsync from waking the next `wait` at once. If `peers` is true, messages
        from peers do not wake it either."""
        self._deferred += self._fsync_thread.pollables()
        if peers:
            SocketEnvironment.defer_wakeup(self)

    def take_fsync_durations(self) -> tuple[Nanos, Nanos]:
        """Return the duration of the longest fsync since the last call, and how long the fsync in
        progress has been running."""
        age = self._count_fsync()
        longest, self._longest_fsync = self._longest_fsync, 0
        return longest, age

    def is_connected(self, address: str) -> bool:
        """Return whether the peer at this address has accepted a connection that is still open."""
        dialer = self._peers.get(peer(address))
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
