"""Coordinator environment: real processes, sockets, files and clocks for the scheduler.

`engine.mapreduce.scheduling.scheduler` makes the decisions; this module collects events, carries
out what the scheduler requests, and waits. The loop iteration is
`engine.sansio_server.Server.run_once`, as in the simulation.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from time import monotonic_ns

from engine.kernels.fsync_thread import FsyncThread
from engine.kernels.zmq_frames import FrameSocket, Poller
from engine.mapreduce import messages, progress
from engine.mapreduce.environments.job_environment import (
    SYNC_INTERVAL_NS,
    JobEnvironment,
    poll_timeout,
)
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan
from engine.runtime.system import maps_file
from engine.runtime.workers.progress_pages import ProgressPages
from engine.runtime.workers.supervisor import Supervisor
from engine.sansio import (
    Event,
    Job,
    Nanos,
    ProcessExited,
    ProgressChanged,
    Send,
    Synced,
    Write,
    earliest,
)
from engine.storage.journal import Journal
from engine.wire.endpoint import ASSIGNED_NODE_FIRST, Listener

PROGRESS_PAGES = 1024
"""Number of progress pages, the areas of shared memory in which workers show what they are doing.

Each worker needs one, so this limits the number of workers at one time. The page of a dead worker
is reused.
"""
WAIT_MS_MAX = 200
"""Longest time for which the coordinator blocks, in milliseconds. It limits the delay after a lost
wake-up, and keeps the progress bar moving."""
STOP_LINGER_MS = 1000
"""Time limit for sending the last messages of a job to workers that were started separately and
have joined it."""


class CoordinatorEnvironment(JobEnvironment):
    """Does the scheduler's I/O for workers that are connected by ZeroMQ: messages, journal syncs,
    processes and progress pages. It implements `engine.sansio.Environment`."""

    def __init__(
        self,
        listener: Listener,
        supervisor: Supervisor | None,
        plan: Plan,
        journal: Journal,
        output: OutputDirectory,
    ) -> None:
        super().__init__(plan, journal, output)
        self.listener, self.supervisor = listener, supervisor
        self.pages = ProgressPages.create(self.output.pages_path, PROGRESS_PAGES)
        self._slots: dict[int, int] = {}
        self._free_slots = list(range(PROGRESS_PAGES - 1, -1, -1))
        self._positions: dict[int, tuple[int, ...]] = {}
        self._local_nodes: set[int] = set()
        self._started = False
        self._exited: list[ProcessExited] = []
        self._fsync_thread = FsyncThread()
        self._submitted_ticket = self._submitted_at = 0
        self._journal_ends: deque[tuple[int, int]] = deque()
        """For each journal write that is not synced yet: its ticket (sequence number), and the size
        of the journal after it."""
        self._publish_thread: threading.Thread | None = None
        self._wake_read, self._wake_write = os.pipe()
        os.set_blocking(self._wake_read, False)
        os.set_blocking(self._wake_write, False)
        self._poller = Poller()
        for source in (*listener.pollables(), *self._fsync_thread.pollables(), self._wake_read):
            self._poller.add(source)
        self._process_fds: set[int] = set()
        self._processes_changed = True

    # --- engine.sansio.Environment ---

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return the pending events: finished syncs, then messages, then exits of processes. In
        this order, the scheduler sees a worker's last messages before its exit."""
        if not self._started:
            # Worker processes are already running. The scheduler registers them in its first
            # iteration, and must not get a message from one before.
            self._started = True
            return []
        self._release_slots()
        events: list[Event] = []
        synced = self._fsync_thread.durable()
        if synced > self._synced_ticket:
            self._synced_ticket = synced
            while self._journal_ends and self._journal_ends[0][0] <= synced:
                self.journal.mark_synced(self._journal_ends.popleft()[1])
            events.append(Synced(synced))
        events += self._take_events()
        if self.supervisor is not None and self._processes_changed:
            self._exited = self.supervisor.events()
            self._update_polled_fds(self.supervisor)
        for event in self.listener.poll(frames, size):
            events.append(self._check_runnable(event))
        events += self._progress_events(bool(self._exited))
        return events + self._exited

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages to workers. A message to a full or closed connection is dropped; the
        scheduler recovers from that when the worker's lease expires."""
        for link, message in sends:
            if isinstance(message, messages.JobConfig):
                if link.node not in self._slots and not self._free_slots:
                    message = messages.Stop(f"too many workers: the limit is {PROGRESS_PAGES}")
                else:
                    message = message._replace(slot=self._assign_slot(link.node))
            self.listener.send(link, message)

    def write(self, writes: Sequence[Write]) -> int:
        """Append records to the journal, and return the sequence number by which their sync is
        reported later.

        A background thread syncs them, when `wait` starts it.
        """
        ticket = super().write(writes)
        self._journal_ends.append((ticket, self.journal.end))
        return ticket

    def _submit_sync(self, *, at_once: bool) -> None:
        """Ask the background thread to sync new journal records. Unless `at_once` is set, that
        happens only if `SYNC_INTERVAL_NS` has passed since the last sync."""
        now = monotonic_ns()
        is_due = at_once or now - self._submitted_at >= SYNC_INTERVAL_NS
        if is_due and self._submitted_ticket < self._ticket:
            self._fsync_thread.submit(self._ticket, (self.journal.fileno(),))
            self._submitted_ticket, self._submitted_at = self._ticket, now

    def spawn(self, node: int) -> None:
        """Start a worker process."""
        assert self.supervisor is not None, "a job without supervised workers spawned one"
        self.supervisor.spawn(node)
        self._update_polled_fds(self.supervisor)  # it may have a new zygote
        self._assign_slot(node)

    def kill(self, node: int) -> None:
        """Kill a worker if this coordinator has started it."""
        if self.supervisor is not None:
            self.supervisor.kill(node)

    def is_local(self, node: int, pid: int) -> bool:
        """Return whether the pid that a worker has reported names its process on this computer.

        A worker that was started separately may run on another host or in a container, with pids of
        its own. It counts as local only if the process with that pid has mapped the shared memory
        in which this job's workers show their progress.
        """
        if node >= ASSIGNED_NODE_FIRST and node not in self._local_nodes:
            # This process has the pages too, and in containers both often have pid 1.
            if pid == os.getpid() or not maps_file(pid, self.output.pages_path):
                return False
            self._local_nodes.add(node)
        return True

    # --- waiting ---

    def wait(self, deadline: Nanos | None) -> None:
        """Start a journal sync if one is due. Then block until input arrives or `deadline` passes,
        at most `WAIT_MS_MAX`.

        Waking up costs more than handling a message. So workers' messages are left unread for as
        long as the scheduler allows (`Urgency.slack`), and a finished sync ends the wait only if
        the scheduler is waiting for it.
        """
        slack, awaits_sync = self.urgency
        self._submit_sync(at_once=awaits_sync)
        if self._events:
            self._processes_changed = True
            return
        until = earliest(deadline, monotonic_ns() + WAIT_MS_MAX * 1_000_000)
        ignored: list[FrameSocket | int] = [] if awaits_sync else [*self._fsync_thread.pollables()]
        if self.plan.request.listen is None:  # the supervisor reports the end of every worker
            ignored.append(self.listener.monitor)
        ready = None
        if slack_ms := slack // 1_000_000:
            deferred = list({*ignored, *self.listener.pollables()})
            ready = self._poller.poll(poll_timeout(until, slack_ms), deferred)
        ready = ready or self._poller.poll(poll_timeout(until, WAIT_MS_MAX), ignored)
        self._processes_changed = not self._process_fds.isdisjoint(ready)
        if self._wake_read in ready:
            os.read(self._wake_read, 4096)

    def _update_polled_fds(self, supervisor: Supervisor) -> None:
        wanted = set(supervisor.filenos())
        for removed in self._process_fds - wanted:
            self._poller.remove(removed)
        for added in wanted - self._process_fds:
            self._poller.add(added)
        self._process_fds = wanted

    # --- progress pages and exits ---

    def _assign_slot(self, node: int) -> int:
        if node not in self._slots:
            assert self._free_slots, f"more than {PROGRESS_PAGES} workers at one time"
            slot = self._slots[node] = self._free_slots.pop()
            view = self.pages.slot(slot)
            for word in range(progress.PAGE_WORDS):
                view[word] = 0
        return self._slots[node]

    def bytes_read(self) -> int:
        """Return the input bytes that all workers, dead ones too, have read so far."""
        alive = sum(self.pages.slot(slot)[progress.BYTES] for slot in self._slots.values())
        return self._bytes_of_exited + alive

    def _progress_events(self, force_sample: bool) -> list[Event]:
        if not self._is_sample_due(force_sample):
            return []
        self.listener.check_socket()
        moved: list[Event] = []
        for node, slot in self._slots.items():
            position = self.pages.read(slot)
            if position != self._positions.get(node):
                self._positions[node] = position
                moved.append(ProgressChanged(node, position))
        return moved

    def _release_slots(self) -> None:
        """Make the shared memory in which dead workers showed their progress available to new
        workers. The scheduler has received its last contents by now."""
        for event in self._exited:
            slot = self._slots.pop(event.process, None)
            self._positions.pop(event.process, None)
            if slot is not None:
                self._bytes_of_exited += self.pages.slot(slot)[progress.BYTES]
                self._free_slots.append(slot)
        self._exited = []

    # --- publishing ---

    def publish(self, job: Job, work: messages.Publish) -> None:
        """Carry out the scheduler's request to publish the output, in a background thread."""
        if self.supervisor is not None:  # workers stop soon
            self.peak_memory = self.supervisor.peak_memory()
        self._publish_thread = threading.Thread(
            target=self._publish, args=(job, work), name="publish"
        )
        self._publish_thread.start()

    def _publish(self, job: Job, work: messages.Publish) -> None:
        try:
            super().publish(job, work)
        except BaseException as error:  # or the loop would wait forever
            self._finish(job, error=f"publishing failed with {error!r}")
        os.write(self._wake_write, b"!")

    # --- shutdown ---

    def close(self) -> None:
        """Close the shared memory and the sockets. Kill the workers that this coordinator has
        started, and wait for them."""
        if self.supervisor is not None:
            self.supervisor.close()
        if self._publish_thread is not None:
            self._publish_thread.join()  # also after an interrupt: publishing must not stop halfway
        self._submit_sync(at_once=True)
        self._fsync_thread.close()
        # The scheduler sends Stop only to workers that have joined, so send it to the others here.
        not_joined = [link for link in self.listener.links if link.node >= ASSIGNED_NODE_FIRST]
        for link in not_joined:
            self.listener.send(link, messages.Stop("over"))
        # The scheduler's last messages may not be sent yet.
        self.listener.close(STOP_LINGER_MS)
        self.pages.close()
        os.close(self._wake_read)
        os.close(self._wake_write)
