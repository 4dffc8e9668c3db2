"""Simulated coordinator process: the production scheduler and server loop on simulated files."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Any
from zlib import crc32

from engine.mapreduce.messages import (
    Activity,
    DeleteFiles,
    DeleteScratch,
    Kill,
    OutputAccepted,
    Probe,
    Publish,
    Spawn,
)
from engine.mapreduce.scheduling.scheduler import RecoveredJob, Scheduler, SchedulerConfig
from engine.sansio import Job, JobFinished, Nanos, ProgressChanged, Synced, Write
from engine.testing.simulations.mapreduce.invariants import InvariantChecker
from engine.testing.simulations.mapreduce.job_files import JOURNAL, MANIFEST, JobFiles, output_name
from engine.testing.simulator.cluster import PlannedCluster, Process
from engine.testing.simulator.event_queue import MILLISECOND, Crashed
from engine.wire.codec import decode, encode


class CoordinatorHost(PlannedCluster):
    """Base class of the cluster, which starts and kills workers for the coordinator."""

    config: SchedulerConfig
    checker: InvariantChecker
    disk: JobFiles

    def spawn_worker(self, coordinator: SimulatedCoordinator, job: int, node: int) -> None:
        raise NotImplementedError

    def kill_worker(self, node: int) -> None:
        raise NotImplementedError

    def probe_workers(self, nodes: list[int]) -> tuple[Activity, ...]:
        raise NotImplementedError


class SimulatedCoordinator(Process):
    """Coordinator process, which starts with the records of the journal."""

    cluster: CoordinatorHost

    def __init__(self, cluster: CoordinatorHost, records: list[object], resumed: bool) -> None:
        self.records = records
        self._last_ticket = 0
        self._synced_at: Nanos = 0
        recovered = RecoveredJob(tuple(records), resumed)
        self.scheduler = Scheduler(recovered, cluster.config, cluster.queue.rng)
        super().__init__(cluster, "coordinator", "coordinator", self.scheduler)

    def on_progress(self, progress: ProgressChanged) -> None:
        """Queue a worker's progress for the next loop iteration, without waking the coordinator.
        Real workers report it through shared memory, which wakes no process either."""
        self._inbox.append(progress)

    def write(self, writes: Sequence[Write]) -> int:
        """Write the records to the journal at once; they become durable some time later."""
        cluster = self.cluster
        self._last_ticket += 1
        for write in writes:
            cluster.queue.log("journal", "write", write.record)
            cluster.checker.on_write(write.record)
            cluster.counters[type(write.record).__name__] += 1
            cluster.disk.append(JOURNAL, encode_record(write.record))
            self.records.append(write.record)
        # Syncs of one file complete in the order in which they were requested.
        delay = cluster.queue.exponential_delay(cluster.plan["sync"])
        self._synced_at = max(self._synced_at + 1, self.now() + delay)
        cluster.queue.schedule(self._synced_at - self.now(), self._on_synced, self._last_ticket)
        return self._last_ticket

    def _on_synced(self, ticket: int) -> None:
        if self.alive:
            self.cluster.queue.log("journal", "durable", ticket)
            self.cluster.disk.open(JOURNAL).sync()
            # All records written so far are durable, but the scheduler is notified of fewer.
            self.cluster.checker.on_synced(self.records)
            self.deliver(Synced(ticket))

    def start(self, job: Job) -> None:
        cluster, disk, work = self.cluster, self.cluster.disk, job.work
        cluster.queue.log("coordinator", "starts", job)
        cluster.checker.on_job_started(work)
        cluster.counters[type(work).__name__] += 1
        if isinstance(work, Spawn):
            cluster.queue.schedule(MILLISECOND, cluster.spawn_worker, self, job.number, work.node)
        elif isinstance(work, Kill):
            cluster.kill_worker(work.node)
        elif isinstance(work, Probe):
            found = cluster.probe_workers([node for node, _ in work.processes])
            self.deliver(JobFinished(job.number, found))
        elif isinstance(work, DeleteFiles):
            for path in work.paths:
                disk.delete(path)
        elif isinstance(work, DeleteScratch):
            disk.delete_scratch()
        elif isinstance(work, Publish):
            self._publish(job.number, work, 0)

    # --- publishing ------------------------------------------------------------------------------

    def _publish(self, job: int, work: Publish, step: int) -> None:
        """Execute one step of publishing; the process may crash between any two."""
        cluster, disk, parts = self.cluster, self.cluster.disk, work.parts
        if not self.alive:
            return
        try:
            self.crash_point("publishing")
        except Crashed:
            cluster.kill(self)
            return
        if step == 0:
            missing = tuple(p.partition for p in parts if not self._find_output(p))
            if missing:
                self.deliver(JobFinished(job, missing))
                return
        elif step <= len(parts):
            disk.open(self._find_output(parts[step - 1])).sync()
        elif step <= 2 * len(parts):
            part = parts[step - 1 - len(parts)]
            if self._find_output(part) == part.path:
                disk.rename(part.path, output_name(part.partition))
        elif not disk.exists(MANIFEST):
            # Write the manifest to a temporary file and rename it, so that it appears completely or
            # not at all.
            disk.delete("manifest.new")
            disk.append("manifest.new", b"complete")
            disk.open("manifest.new").sync()
            disk.rename("manifest.new", MANIFEST)
        else:
            disk.sync()
            self.deliver(JobFinished(job, ()))
            return
        cluster.queue.schedule_random(cluster.plan["sync"], self._publish, job, work, step + 1)

    def _find_output(self, part: OutputAccepted) -> str:
        """Return the path of an intact copy of an output part, under its published or its temporary
        name; "" if there is none."""
        for path in (output_name(part.partition), part.path):
            if self.cluster.disk.exists(path):
                data = self.cluster.disk.read(path)
                if len(data) == part.size and crc32(data) == part.digest:
                    return path
        return ""


# --- journal format: crc:u32 kind:u8 length:u32 body; the crc covers the rest --------------------


HEADER = Struct(">IBI")


def encode_record(record: object) -> bytes:
    kind, body = encode(record)
    data = HEADER.pack(0, kind, len(body))[4:] + body
    return crc32(data).to_bytes(4, "big") + data


def decode_records(data: bytes) -> tuple[list[Any], int]:
    """Decode a journal up to its first invalid record. Return the valid records, and their size in
    bytes."""
    records: list[object] = []
    offset = 0
    while offset + HEADER.size <= len(data):
        crc, kind, size = HEADER.unpack_from(data, offset)
        start = offset + HEADER.size
        if start + size > len(data) or crc32(data[offset + 4 : start + size]) != crc:
            break
        records.append(decode(kind, data[start : start + size]))
        offset = start + size
    return records, offset
