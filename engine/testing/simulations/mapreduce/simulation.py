"""Simulation of a MapReduce cluster: the production scheduler and server loop, simulated workers
and files.

One seed draws the job, the timings and the faults (`SHAPE`, `FAULTS`). `invariants` lists the
checks, and `mutants` the bugs that they must find. Faults end after `FAULT_PERIOD`, except that one
worker may stay starved of CPU time, and the job must end before `DEADLINE`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.mapreduce.messages import Activity, JobConfig, Stop
from engine.mapreduce.progress import MAPPING, PHASE, RECORD
from engine.mapreduce.scheduling.failure_tracker import SPAWN_FAILURES_MAX
from engine.mapreduce.scheduling.scheduler import SchedulerConfig
from engine.sansio import (
    Event,
    JobFinished,
    Link,
    LinkChanged,
    Nanos,
    ProcessExited,
    ProgressChanged,
    Received,
)
from engine.testing.simulations.mapreduce.invariants import InvariantChecker
from engine.testing.simulations.mapreduce.job_files import JOURNAL, JobFiles
from engine.testing.simulations.mapreduce.job_inputs import HANGS, BadRecords, JobInputs
from engine.testing.simulations.mapreduce.mutants import MUTANTS
from engine.testing.simulations.mapreduce.simulated_coordinator import (
    CoordinatorHost,
    SimulatedCoordinator,
    decode_records,
)
from engine.testing.simulations.mapreduce.simulated_worker import SimulatedWorker
from engine.testing.simulations.mapreduce.stream_invariants import StreamChecker
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner

FAULT_PERIOD: Nanos = 400 * MILLISECOND
"""Time at which faults end."""
DEADLINE: Nanos = 120_000 * MILLISECOND
"""Virtual time by which the job must end. It allows for the scheduler's longest timeout, which is
that for a worker that never joins."""
CRAWL_DEADLINE: Nanos = 5_000 * MILLISECOND
"""Virtual time by which the job must end if one worker is starved of CPU time and never finishes a
task."""
FIRST_JOINED_NODE = 1_000_000
"""First node number of the workers that were started by hand."""
EVENTS_MAX = 200_000
"""Limit of events in a run; more means a livelock."""

SHAPE: dict[str, Sequence[object]] = {
    "tasks": (1, 2, 4, 8, 12, 16),
    "streams": (0, 0, 1, 1, 2),
    "only_streams": (False, True),
    "chunks": (3, 10, 20),
    "partitions": (1, 2, 3),
    "supervised": (0, 0, 1, 2, 3),
    "joined": (0, 0, 1, 2, 3),
    "commit": (0.0, 0.1, 0.3, 1.0),
    "sync": (MILLISECOND // 5, 2 * MILLISECOND, 30 * MILLISECOND),
    "record": (MILLISECOND // 4, MILLISECOND, 4 * MILLISECOND),
    "lease": (20 * MILLISECOND, 60 * MILLISECOND),
}
FAULTS: dict[str, Sequence[object]] = {
    "loss": (0.0, 0.01, 0.05),
    "duplicate": (0.0, 0.05, 0.3),
    "reorder": (0.0, 0.05, 0.3),
    "delay": (MILLISECOND // 10, MILLISECOND, 5 * MILLISECOND),
    "straggle": (0.0, 0.02, 0.1),
    "stillborn": (0.0, 0.05, 0.1),
    "linger": (0.0, 0.5, 1.0),
    "crash_point": (0.0, 0.002, 0.02),
    "chunk_loss": (0.0, 0.05, 0.3),
    "poison": (0, 1),
    "poison_key": (0, 1),
    "kill": (0, 1, 4),
    "stop": (0, 2, 6),
    "cut": (0, 1, 4),
    "crash": (0, 1, 3),
    "power": (0, 1, 2),
    "pause": (0, 1, 2),
    "damage": (0, 1, 3),
    "crawl": (0, 1, 1),
}
"""Possible values for each kind of fault, of which the first means no fault. Probabilities come
first, and then the numbers of faults per run."""


class MapReduceCluster(CoordinatorHost):
    """Simulated cluster; `run` returns when the job has ended and no event is left, or raises
    `InvariantViolation`."""

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, SHAPE, FAULTS, {}, **options)
        rng, plan = self.queue.rng, self.plan
        if plan["supervised"] + plan["joined"] == 0:
            plan["supervised"] = 2
        self.partitions = plan["partitions"]
        self.inputs = JobInputs(rng, plan)
        self.bad_records = BadRecords(rng, plan, self.inputs.records)
        self.has_hang = HANGS in self.bad_records.records.values()
        self.heartbeat_interval = plan["lease"] // 4
        self.disk = JobFiles(rng)
        self.checker = InvariantChecker(self.disk, self.inputs.records, self.partitions)
        self.checker.skipped = set(self.bad_records.records)
        self.checker.skipped_keys = set(self.bad_records.keys)
        workers = plan["supervised"] + plan["joined"]
        self.stream_checker = StreamChecker(self.disk, self.inputs, workers, self.counters)
        self.crash_probability = plan["crash_point"]
        self.may_crash = lambda process: True
        self.config = self._make_config()
        self.workers: dict[int, SimulatedWorker] = {}
        self.coordinator: SimulatedCoordinator | None = None
        self.next_joined_node = FIRST_JOINED_NODE
        self.job_done = False
        self._failed_starts = 0
        self._stale_workers: list[SimulatedWorker] = []
        """Workers that outlive their coordinator for a moment."""

    def _make_config(self) -> SchedulerConfig:
        strings = dict.fromkeys(JobConfig._fields, "")
        job_config = JobConfig(**strings)  # type: ignore[arg-type]
        return SchedulerConfig(
            self.inputs.splits,
            self.partitions,
            job_config,
            workers=self.plan["supervised"],
            lease=self.plan["lease"],
            record_timeout=3 * self.plan["lease"] if self.has_hang else None,
            skip_bad=self.bad_records.count,
            streams=self.inputs.streams,
            probe_interval=self.plan["lease"] // 10,
        )

    # --- event loop ------------------------------------------------------------------------------

    def run(self) -> None:
        self._start_coordinator(resumed=False)
        for _ in range(self.plan["joined"]):
            self._start_joining_worker()
        self._schedule_faults()
        self.queue.schedule(FAULT_PERIOD, self._end_faults)
        steps = 0
        while self.queue.step():
            # Here every action counts as an event, since workers are no `Process`.
            steps = self.events = steps + 1
            deadline = CRAWL_DEADLINE if self.plan["crawl"] and not self.job_done else DEADLINE
            if self.queue.now > deadline or self.events > EVENTS_MAX:
                raise InvariantViolation(
                    f"not finished after {self.queue.now // MILLISECOND} ms: {self.status_text()}"
                )
        if not self.job_done:
            raise InvariantViolation(
                f"no event is left, but the job has not ended: {self.status_text()}"
            )
        self.checker.check_end()
        if self.counters["no faults"]:
            self.checker.check_no_repeated_work()

    def status_text(self) -> str:
        if self.coordinator is None:
            return "no coordinator"
        return str(self.coordinator.scheduler.status())

    def _check_outcome(self) -> None:
        """If the job has ended, check its result, and end the coordinator and the remaining
        workers. Otherwise check the invariants of streams."""
        coordinator = self.coordinator
        if coordinator is None:
            return
        if (outcome := coordinator.scheduler.outcome) is None:
            self.stream_checker.after_step(coordinator.scheduler, coordinator.now())
            return
        self.queue.log("coordinator", "ends", outcome)
        self._add_counters(coordinator)
        if not outcome.ok:
            raise InvariantViolation(f"the job failed: {outcome.text}")
        self.checker.check_result(outcome)
        coordinator.alive = False
        self.job_done, self.coordinator = True, None
        for worker in self.workers.values():
            self.queue.schedule(20 * MILLISECOND, worker.exit, 0)

    def _add_counters(self, coordinator: SimulatedCoordinator) -> None:
        self.counters.update(coordinator.scheduler.attempts.outcome_counts)
        self.counters["copies"] += coordinator.scheduler.attempts.copies
        self.counters["skipped"] += coordinator.scheduler.pool.failures.skipped_count

    # --- coordinator process ---------------------------------------------------------------------

    def _start_coordinator(self, resumed: bool) -> None:
        if self.coordinator is not None or self.job_done:
            return
        records = self._read_journal()
        self.checker.on_restart(records)
        self.stream_checker.on_restart()
        self.queue.log("coordinator", "begins", len(records), "records")
        self.coordinator = SimulatedCoordinator(self, records, resumed)
        for worker in self.workers.values():
            if worker.alive and not worker.supervised:
                self._reconnect(worker)
        self.coordinator.after_iteration = self._check_outcome
        self.coordinator.wake()

    def _read_journal(self) -> list[Any]:
        """Return all records before the first invalid one; the rest of the journal is truncated."""
        data = self.disk.read(JOURNAL)
        records, size = decode_records(data)
        if size < len(data):
            self.disk.restore_file(JOURNAL, data[:size])
        return records

    def kill(self, process: Process) -> None:
        """Crash the coordinator. In seeds with power losses, sometimes cut the power of the whole
        computer instead."""
        if self.plan["power"] and self.queue.chance(0.3):
            self._lose_power()
        else:
            self.crash_coordinator()

    def crash_coordinator(self) -> None:
        """Kill the coordinator as with SIGKILL. The workers that it started end with it or a little
        later, and no file is lost."""
        if self.coordinator is None:
            return
        super().kill(self.coordinator)
        self._add_counters(self.coordinator)
        self.coordinator = None
        self.counters["restart"] += 1
        for worker in self.workers.values():
            self._reset_pipes(worker.node)
            if worker.supervised:
                linger = self.queue.chance(self.plan["linger"])
                delay = self.queue.exponential_delay(40 * MILLISECOND) if linger else 0
                self._stale_workers.append(worker)
                self.queue.schedule(delay, worker.exit, -9)
        self.workers = {n: w for n, w in self.workers.items() if not w.supervised}
        self.queue.schedule_random(10 * MILLISECOND, self._start_coordinator, True)

    def deliver(self, event: Event) -> None:
        """Deliver an event to the coordinator, if it runs."""
        if self.coordinator is not None:
            self.stream_checker.on_deliver(event)
            self.coordinator.deliver(event)

    def send(self, source: Process, link: Link, message: object) -> None:
        self.queue.log("coordinator", "sends", link.node, message)
        self.checker.on_send(message)
        if self.coordinator is not None:
            self.stream_checker.on_send(self.coordinator.scheduler, message)
        worker = self.workers.get(link.node)
        if worker is not None and worker.link == link:
            self.network.send(("down", link.node), worker.deliver, message, once=True)

    # --- worker processes ------------------------------------------------------------------------

    def _new_link(self, node: int) -> Link:
        self.incarnations += 1
        return Link("worker", node, self.incarnations)

    def spawn_worker(self, coordinator: SimulatedCoordinator, job: int, node: int) -> None:
        if not coordinator.alive:
            return
        worker = self.workers[node] = SimulatedWorker(self, node, self._new_link(node), True)
        self._reset_pipes(node)
        self.deliver(JobFinished(job, node))
        may_fail = self.queue.now < FAULT_PERIOD and self._failed_starts + 1 < SPAWN_FAILURES_MAX
        if self.queue.chance(self.plan["stillborn"]) and may_fail:
            self._failed_starts += 1
            self.queue.schedule(MILLISECOND, worker.exit, 1)
        else:
            self.queue.schedule_random(2 * MILLISECOND, worker.join)

    def kill_worker(self, node: int) -> None:
        worker = self.workers.get(node)
        if worker is not None:
            self.queue.schedule(1, worker.exit, -9)

    def probe_workers(self, nodes: list[int]) -> tuple[Activity, ...]:
        """Return the process state and times of these workers, by which the scheduler recognises
        stalled ones. Workers that the coordinator did not start itself are included only in seeds
        that starve a worker of CPU time."""
        workers = [self.workers[node] for node in nodes if node in self.workers]
        return tuple(one.activity() for one in workers if one.supervised or self.plan["crawl"])

    def _start_joining_worker(self) -> None:
        """Start a worker that joins by itself, as if started by hand."""
        if self.job_done:
            return
        node, self.next_joined_node = self.next_joined_node, self.next_joined_node + 1
        worker = self.workers[node] = SimulatedWorker(self, node, self._new_link(node), False)
        self.queue.schedule_random(2 * MILLISECOND, worker.join)

    def _reset_pipes(self, node: int) -> None:
        self.network.break_pipe(("up", node))
        self.network.break_pipe(("down", node))

    def _reconnect(self, worker: SimulatedWorker) -> None:
        self._reset_pipes(worker.node)
        worker.reconnect(self._new_link(worker.node))

    def report(self, worker: SimulatedWorker, message: object) -> None:
        self.queue.log(f"worker {worker.node}", "sends", message)
        if self.coordinator is not None and self.workers.get(worker.node) is worker:
            self.network.send(("up", worker.node), self.deliver, Received(worker.link, message))

    def on_progress(self, worker: SimulatedWorker) -> None:
        if self.coordinator is not None and self.workers.get(worker.node) is worker:
            self.coordinator.on_progress(ProgressChanged(worker.node, worker.position))

    def on_worker_exit(self, worker: SimulatedWorker, exit_code: int) -> None:
        self.queue.log(f"worker {worker.node}", "exits", exit_code)
        if self.workers.get(worker.node) is not worker:
            return
        del self.workers[worker.node]
        self._reset_pipes(worker.node)
        if worker.supervised:
            self.deliver(ProcessExited(worker.node, exit_code))
        elif not self.job_done:
            if self.coordinator is not None:
                disconnected = LinkChanged(worker.link, False)
                self.queue.schedule(MILLISECOND, self.coordinator.deliver, disconnected)
            self.queue.schedule_random(10 * MILLISECOND, self._start_joining_worker)

    def on_stop_message(self, worker: SimulatedWorker, message: Stop) -> None:
        self.queue.log(f"worker {worker.node}", "result", message)

    def on_decoded(self, path: str, chunk: int) -> None:
        self.stream_checker.on_decoded(path, chunk)

    def loses_chunk(self) -> bool:
        is_lost = self.queue.chance(self.plan["chunk_loss"])
        count_if(self.counters, "chunk lost", is_lost)
        return is_lost

    def draw_work_time(self) -> Nanos:
        # A straggler is slow enough for its lease to expire.
        lease: Nanos = self.plan["lease"]
        time = min(self.queue.exponential_delay(self.plan["record"]), lease // 3)
        if self.queue.now < FAULT_PERIOD and self.queue.chance(self.plan["straggle"]):
            time += self.queue.exponential_delay(2 * lease)
        return time

    def should_commit(self) -> bool:
        return self.queue.chance(self.plan["commit"])

    # --- faults ----------------------------------------------------------------------------------

    def _schedule_faults(self) -> None:
        splits = sum(map(bool, self.inputs.records))
        period = min(FAULT_PERIOD, 12 * MILLISECOND * (splits + 4))
        for name in ("kill", "stop", "cut", "crash", "power", "pause", "damage", "crawl"):
            for _ in range(self.plan[name]):
                self.queue.schedule_within(period, self._inject_fault, name)

    def _inject_fault(self, name: str) -> None:
        if self.job_done:
            return
        worker = self._pick_worker()
        self.queue.log("fault", name, worker.node if worker else "")
        if name == "crash":
            self.crash_coordinator()
        elif name == "power":
            self._lose_power()
        elif name == "pause":
            if self.coordinator is not None:
                self.coordinator.pause(self.queue.exponential_delay(2 * self.plan["lease"]))
        elif name == "damage":
            self._damage_file()
        elif worker is not None and name == "kill":
            exit_code = self.queue.rng.choice((-9, -9, 1, 1, -11))
            # A worker exits by itself only at a record; before that, too many exits would count as
            # failed starts.
            worker.exit(exit_code if worker.position[RECORD] else -9)
        elif worker is not None and name == "stop":
            worker.stop()
            # A worker that resumes just after its lease has expired finds the most bugs.
            lease = self.plan["lease"]
            is_late = self.queue.chance(0.7)
            pause = lease + self.queue.exponential_delay(lease // 4) if is_late else lease // 2
            self.queue.schedule(pause, worker.resume)
            if self.queue.chance(0.5):
                self._resume_when_copied(worker)
        elif worker is not None and name == "crawl":
            # This fault never ends, so only backup copies on another worker can finish the job.
            # With a record timeout, use state "T": a record would exceed the timeout in state "R".
            if self.plan["supervised"] + self.plan["joined"] > 1:
                worker.crawl("T" if self.has_hang else self.queue.rng.choice("TR"))
        elif worker is not None and name == "cut" and not worker.supervised:
            if self.queue.chance(0.5):
                self.deliver(LinkChanged(worker.link, False))
            self._reconnect(worker)

    def _resume_when_copied(self, worker: SimulatedWorker) -> None:
        """Resume a stopped worker shortly after the scheduler has started a backup copy of one of
        its tasks, so that the two race."""
        if self.coordinator is None or not worker.alive or not worker.stopped:
            return
        state = self.coordinator.scheduler.pool.workers.get(worker.node)
        if state is not None and state.contested:
            self.queue.schedule_random(self.plan["record"], worker.resume)
        elif not worker.crawling_state:
            self.queue.schedule(MILLISECOND, self._resume_when_copied, worker)

    def _pick_worker(self) -> SimulatedWorker | None:
        """Return a random worker, preferring one that is decoding or mapping; None if there are no
        workers."""
        nodes = sorted(self.workers)
        if self.queue.chance(0.5):
            nodes = [n for n in nodes if self.workers[n].position[PHASE] == MAPPING] or nodes
        return self.workers[self.queue.rng.choice(nodes)] if nodes else None

    def _damage_file(self) -> None:
        """Corrupt or remove a file that the coordinator has accepted. Do nothing once publishing
        has begun, because damage after the last check cannot be repaired."""
        written = self.checker.written
        paths = sorted(path for path in written.accepted_paths if self.disk.exists(path))
        if paths and not written.publishing:
            path = self.queue.rng.choice(paths)
            bits = 8 * len(self.disk.read(path))
            if bits and self.queue.chance(0.5):
                self.disk.flip_bit(path, self.queue.rng.randrange(bits))
            else:
                self.disk.delete(path)

    def _lose_power(self) -> None:
        """Kill every process and lose unsynced data."""
        self.crash_coordinator()
        for worker in [*self.workers.values(), *self._stale_workers]:
            worker.exit(-9)
        self.disk.lose_power()
        self.counters["power"] += 1

    def _end_faults(self) -> None:
        """End all faults; paused workers resume."""
        self.queue.log("fault", "end of faults")
        self.end_faults()
        for node in sorted(self.workers):
            self.workers[node].resume()


SIMULATION = SimulationRunner("mapreduce", MapReduceCluster, MUTANTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
