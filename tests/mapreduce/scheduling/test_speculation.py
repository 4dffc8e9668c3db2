"""Copies of the tasks of stragglers: when the scheduler starts them, and what the loser causes."""

import os
import random
import signal
import subprocess
import sys

import pytest
from support import eventually

from engine.mapreduce import messages as m
from engine.mapreduce import progress
from engine.mapreduce.scheduling.dispatcher import COPIES_MAX
from engine.mapreduce.scheduling.scheduler import RecoveredJob, Scheduler, SchedulerConfig
from engine.runtime.system import maps_file, read_activity
from engine.sansio import (
    SECOND,
    JobFinished,
    Link,
    LoopStalled,
    ProcessExited,
    ProgressChanged,
    Received,
    Synced,
)

TICK = SECOND // 50


class Cluster:
    """A scheduler and workers that do what the test says. `behavior[node]` is what probes find of
    a busy worker: (state, share of a core)."""

    def __init__(self, workers, splits, share=1.0, **settings):
        tasks = tuple(("a.txt", n, n + 1, (1, 2, 3)) for n in range(splits))
        job_config = m.JobConfig(**dict.fromkeys(m.JobConfig._fields, 0))
        config = SchedulerConfig(tasks, 1, job_config, workers, **settings)
        self.scheduler = Scheduler(RecoveredJob(), config, random.Random(0))
        self.now = self.ticket = 0
        self.behavior = dict.fromkeys(range(workers), ("R", share))
        self.times = {n: [int(share * SECOND), int((1 - share) * SECOND)] for n in range(workers)}
        self.pages = {node: [0] * progress.PAGE_WORDS for node in range(workers)}
        self.tasks = {node: [] for node in range(workers)}
        self.jobs = []
        self.step()
        self.step(*(Received(Link("worker", node), m.Join(node)) for node in range(workers)))

    def step(self, *events):
        self.scheduler.step(self.now, events)
        self.scheduler.check()
        ready = self.scheduler.ready()
        for link, message in ready.sends:
            if isinstance(message, m.Map | m.Reduce):
                self.tasks[link.node].append(message)
        self.jobs += [job.work for job in ready.jobs]
        self.ticket += bool(ready.writes)
        later = [Synced(self.ticket)] if ready.writes else []
        for number, work in ready.jobs:
            if isinstance(work, m.Probe):
                later.append(JobFinished(number, [self.probe(node) for node, _ in work.processes]))
        if later:
            self.step(*later)

    def probe(self, node):
        busy = self.scheduler.pool.workers[node].busy
        state, share = self.behavior[node] if busy else ("S", 0)
        self.times[node][0] += int(share * TICK)
        self.times[node][1] += int((1 - share) * TICK) if state == "R" else 0
        return m.Activity(node, state, *self.times[node])

    def wait(self, seconds):
        """Let time pass, with heartbeats of all workers."""
        for _ in range(int(seconds * SECOND) // TICK):
            self.now += TICK
            for page in self.pages.values():
                page[progress.HEARTBEAT] += 1
            self.step(*(ProgressChanged(node, tuple(page)) for node, page in self.pages.items()))

    def at_record(self, node, record):
        page = self.pages[node]
        page[progress.ATTEMPT] = self.tasks[node][-1].attempt
        page[progress.PHASE], page[progress.RECORD] = progress.MAPPING, record + 1
        self.step(ProgressChanged(node, tuple(page)))

    def report(self, node, message):
        self.step(Received(Link("worker", node), message))

    def scan(self, node):
        self.report(node, m.Scanned(self.scheduler.pool.workers[node].in_flight[0]))

    def commit(self, node):
        """Report a run with all splits that the worker has at this moment."""
        worker = self.scheduler.pool.workers[node]
        attempts = (*worker.uncommitted, *worker.in_flight)
        self.report(node, m.Committed(attempts, f"run-{attempts[0]}", 1, 2, (1, 1, 0), ()))
        return f"run-{attempts[0]}"

    def reduce(self, node, digest):
        self.report(node, m.Reduced(self.tasks[node][-1].attempt, f"part-{node}", 1, digest, 1, 1))

    def finish(self):
        self.step(JobFinished(self.scheduler._publish_job, ()))
        return self.scheduler.outcome

    @property
    def copies(self):
        return self.scheduler.attempts.copies


@pytest.mark.parametrize(
    ("usual_share", "behavior", "copies"),
    [
        (1.0, ("R", 1.0), 0),  # slow records
        (1.0, ("S", 0.0), 0),  # it waits for another program
        (1.0, ("R", 0.5), 0),
        (0.25, ("R", 0.15), 0),  # eight workers on two cores
        (0.05, ("R", 0.05), 0),  # an overloaded computer
        (1.0, ("R", 0.2), 1),
        (0.25, ("R", 0.02), 1),
        (0.25, ("T", 0.1), 1),
    ],
)
def test_only_tasks_of_stragglers_are_copied(usual_share, behavior, copies):
    cluster = Cluster(workers=3, splits=1, share=usual_share)
    cluster.behavior[0] = behavior
    cluster.wait(4)
    assert cluster.copies == copies


def test_silent_worker_is_copied_before_its_lease_ends():
    cluster = Cluster(workers=2, splits=1)
    cluster.behavior[0] = ("D", 0.0)
    del cluster.pages[0]
    cluster.wait(4.9)
    assert cluster.copies == 0
    cluster.wait(0.2)
    assert cluster.copies == 1


def test_slow_record_outlives_the_lease():
    cluster = Cluster(workers=1, splits=1, lease=SECOND)
    cluster.at_record(0, 7)
    cluster.wait(3)
    assert (cluster.scheduler.pool.deaths, len(cluster.tasks[0])) == (0, 1)


def test_no_probes_while_all_workers_are_busy():
    cluster = Cluster(workers=2, splits=2)
    cluster.wait(1)
    assert not any(isinstance(job, m.Probe) for job in cluster.jobs)


def test_copy_on_a_straggler_is_copied_again_up_to_a_limit():
    cluster = Cluster(workers=COPIES_MAX + 3, splits=1)
    cluster.behavior = dict.fromkeys(cluster.behavior, ("T", 0.0))
    cluster.wait(2)
    assert cluster.copies == COPIES_MAX


def stopped_with_table(seconds_per_split):
    """Return a cluster whose worker 0 is stopped with two splits scanned and one in flight."""
    cluster = Cluster(workers=2, splits=4)
    for _ in range(2):
        cluster.wait(seconds_per_split)
        cluster.scan(0)
    cluster.behavior[0] = ("T", 0.0)
    cluster.commit(1)
    return cluster


def test_run_that_loses_one_split_is_rejected_and_its_other_splits_are_read_again():
    cluster = stopped_with_table(seconds_per_split=0)
    cluster.wait(0.2)
    cluster.commit(1)
    assert cluster.scheduler.attempts.outcome_counts["superseded"] == 3
    loser = cluster.commit(0)
    assert m.DeleteFiles((loser,)) in cluster.jobs
    assert cluster.scheduler.status().tasks_done == 2
    cluster.commit(0), cluster.commit(1)
    assert cluster.scheduler.status().phase == "reduce"


def test_short_pause_does_not_cost_much_uncommitted_work():
    cluster = stopped_with_table(seconds_per_split=2)
    cluster.wait(1.9)
    assert cluster.copies == 0
    cluster.wait(0.3)
    assert cluster.copies == 1


def with_copy(**settings):
    """Return a cluster whose workers 0 and 1 both run the only split."""
    cluster = Cluster(workers=2, splits=1, **settings)
    cluster.behavior[0] = ("T", 0.0)
    cluster.wait(0.2)
    cluster.behavior[0] = ("R", 1.0)
    assert cluster.copies == 1
    return cluster


def test_record_that_hangs_in_both_attempts_is_skipped_once():
    cluster = with_copy(record_timeout=SECOND, skip_bad=1)
    cluster.at_record(0, 7), cluster.at_record(1, 7)
    cluster.wait(1.2)
    assert cluster.scheduler.pool.deaths == 2
    assert cluster.scheduler.outcome is None
    assert cluster.scheduler.pool.failures.skipped_records("map", 0) == (7,)


def test_time_in_which_a_worker_is_stopped_does_not_count_against_its_record():
    cluster = Cluster(workers=1, splits=1, record_timeout=SECOND)
    cluster.at_record(0, 7)
    cluster.behavior[0] = ("T", 0.0)
    cluster.wait(5)
    assert cluster.scheduler.outcome is None
    cluster.behavior[0] = ("R", 1.0)
    cluster.wait(1)
    assert "record 7 of a.txt" in cluster.scheduler.outcome.text


def test_time_in_which_the_whole_job_is_stopped_does_not_count_against_a_record():
    """No probe finds the worker stopped, and the stall is short compared with the lease."""
    cluster = Cluster(workers=1, splits=1, record_timeout=SECOND)
    cluster.at_record(0, 7)
    cluster.now += 2 * SECOND
    cluster.step(LoopStalled(2 * SECOND))
    cluster.wait(0.9)
    assert cluster.scheduler.outcome is None
    cluster.wait(0.4)
    assert "record 7 of a.txt" in cluster.scheduler.outcome.text


@pytest.mark.parametrize("fault", ["hang", "exception", "crash"])
def test_failure_of_the_loser_does_not_fail_the_job(fault):
    cluster = with_copy(record_timeout=SECOND)
    cluster.at_record(0, 7)
    cluster.commit(1)
    if fault == "hang":
        cluster.wait(1.2)
    elif fault == "exception":
        cluster.report(0, m.Failed(cluster.tasks[0][0].attempt, "user", "no good", 0, ""))
    else:
        cluster.step(ProcessExited(0, -11))
    assert not cluster.scheduler.attempts.superseded
    cluster.reduce(1, digest=5)
    assert cluster.finish().ok


def test_job_ends_without_the_loser_and_kills_it():
    cluster = with_copy()
    cluster.commit(1)
    cluster.reduce(1, digest=5)
    counters = dict(cluster.finish().counters)
    assert [counters[name] for name in ("committed", "copies", "superseded")] == [2, 1, 1]
    assert cluster.jobs[-2:] == [m.Kill(0), m.DeleteScratch()]


def test_first_of_two_different_outputs_is_kept():
    cluster = Cluster(workers=2, splits=0)
    cluster.behavior[0] = ("T", 0.0)
    cluster.wait(0.2)
    cluster.reduce(1, 5), cluster.reduce(0, 6)
    assert cluster.scheduler.job_state.outputs[0].path == "part-1"
    assert m.DeleteFiles(("part-0",)) in cluster.jobs
    assert (cluster.finish().ok, cluster.scheduler.outcome.warnings) == (True, ())


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_activity_of_a_real_process():
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as child:
        try:
            eventually(lambda: read_activity(child.pid)[0] == "S")
            child.send_signal(signal.SIGSTOP)
            eventually(lambda: read_activity(child.pid)[0] == "T")
            assert maps_file(child.pid, os.path.realpath(sys.executable))
            assert not maps_file(child.pid, __file__)
        finally:
            child.kill()
    assert read_activity(child.pid) is None


def with_long_splits(workers, splits, **settings):
    """Return a cluster in which each worker has read one split, in a second."""
    cluster = Cluster(workers, splits, **settings)
    cluster.scan(0)
    cluster.wait(1)
    for node in range(workers):
        cluster.scan(node)
    return cluster


@pytest.mark.parametrize(("behavior", "seconds"), [(("T", 0.0), 0.2), (("R", 0.02), 0.5)])
def test_long_splits_need_fewer_probes_which_still_find_stragglers(behavior, seconds):
    cluster = with_long_splits(workers=3, splits=7)
    cluster.commit(0)
    cluster.behavior = dict.fromkeys(range(3), ("S", 0.0))
    cluster.wait(1)
    probes = [job for job in cluster.jobs if isinstance(job, m.Probe)]
    assert 5 < len(probes) < 15
    assert probes[-1].processes == ((1, 1), (2, 2))
    workers = cluster.scheduler.pool.workers
    assert [worker.slow_since for worker in workers.values()] == [None] * 3
    cluster.behavior[1] = behavior
    deadline = cluster.now + seconds * SECOND
    while cluster.now < deadline and workers[1].slow_since is None:
        cluster.wait(0.02)
    assert [node for node, worker in workers.items() if worker.slow_since] == [1]


def test_reports_can_wait_only_while_every_worker_has_its_next_split():
    cluster = with_long_splits(workers=4, splits=30)
    assert cluster.scheduler.urgency().slack == SECOND // 4
    workers = cluster.scheduler.pool.workers.values()
    for node in [0, 1, 2, 3] * 5:
        cluster.wait(0.26)
        cluster.scan(node)
        has_next = all(len(worker.in_flight) == 2 for worker in workers)
        assert (0 < cluster.scheduler.urgency().slack < SECOND // 2) == has_next
    assert cluster.scheduler.urgency().slack == 0


def test_reports_stop_waiting_when_splits_get_short():
    cluster = with_long_splits(workers=4, splits=100)
    for node in (0, 1, 2, 3):
        cluster.scan(node)
    assert cluster.scheduler.urgency().slack == 0


def test_slack_shrinks_while_workers_run_out_of_splits_and_then_grows_back():
    cluster = with_long_splits(workers=4, splits=1000)
    for node in [0, 1, 2, 3] * 2:
        cluster.wait(0.5)
        both = cluster.scheduler.pool.workers[node].in_flight
        cluster.step(*(Received(Link("worker", node), m.Scanned(number)) for number in both))
    assert cluster.scheduler.urgency().slack < SECOND // 100
    for node in [0, 1, 2, 3] * 20:
        cluster.wait(0.26)
        cluster.scan(node)
    assert cluster.scheduler.urgency().slack > SECOND // 4


@pytest.mark.parametrize(("workers", "streams"), [(2, ()), (4, ((99, 100),))])
def test_reports_do_not_wait_with_two_workers_or_a_stream(workers, streams):
    assert with_long_splits(workers, 100, streams=streams).scheduler.urgency().slack == 0
