"""Progress meter, progress line, timeline and monitor, on a scheduler with scripted events."""

import json
import random
from types import SimpleNamespace

import pytest
from support import ci_or_full

from engine.mapreduce import messages as m
from engine.mapreduce import progress
from engine.mapreduce.monitoring import monitor as monitor_module
from engine.mapreduce.monitoring.monitor import DEAD_WORKERS_MAX, ERRORS_MAX, RATES_MAX, Monitor
from engine.mapreduce.monitoring.progress_bar import fit_line, line_parts
from engine.mapreduce.monitoring.progress_meter import ProgressMeter
from engine.mapreduce.monitoring.timeline import SPANS_MAX, Span, Timeline
from engine.mapreduce.scheduling.scheduler import RecoveredJob, Scheduler, SchedulerConfig
from engine.mapreduce.units import format_duration
from engine.sansio import SECOND, Link, ProcessExited, ProgressChanged, Received, Synced
from engine.web.job_page import render_page

SPLIT = 1_000_000


class Script:
    """A scheduler with its observers; the test plays the workers and sets the clock."""

    def __init__(self, patch, splits, partitions, workers, native=""):
        self.now, self.tasks, self.syncs = 100.0, {}, 0
        patch.setattr(monitor_module, "monotonic", lambda: self.now)
        tasks = tuple(("in", n * SPLIT, (n + 1) * SPLIT, (0, 0, 0)) for n in range(splits))
        job = m.JobConfig(1, "job", (), partitions, 0, "", "", "", 0, 0, "")
        config = SchedulerConfig(tasks, partitions, job, workers, lease=10**6 * SECOND)
        self.scheduler = Scheduler(RecoveredJob(), config, random.Random(1))
        plan = SimpleNamespace(
            inputs=SimpleNamespace(bytes=splits * SPLIT),
            splits=tasks,
            planned=SimpleNamespace(partitions=partitions),
            request=SimpleNamespace(step=(1, 1)),
            job=SimpleNamespace(native=native),
        )
        self.meter = ProgressMeter(self.scheduler, plan, self.now)
        self.monitor = Monitor("job", "out")
        self.monitor.begin_step(self.meter, lambda: 0, lambda node, pid: False)
        self.step()
        for node in range(workers):
            self.say(node, m.Join(1000 + node))

    def step(self, *events):
        self.scheduler.step(int(self.now * SECOND), events)
        ready = self.scheduler.ready()
        self.meter.observe(self.now, events, ready)
        self.monitor.observe(events, ready)
        for link, message in ready.sends:
            if isinstance(message, m.Map | m.Reduce):
                self.tasks.setdefault(link.node, []).append(message)
        if ready.writes:
            self.syncs += 1
            self.step(Synced(self.syncs))

    def say(self, node, message):
        self.step(Received(Link("worker", node), message))

    def scan(self, node, seconds=0.0):
        self.now += seconds
        attempt = self.tasks[node].pop(0).attempt
        self.say(node, m.Scanned(attempt))
        return attempt

    def commit(self, node, attempts, sizes=(), seconds=0.0):
        self.now += seconds
        counters = (SPLIT * len(attempts), 100 * len(attempts), 0, SPLIT * len(attempts))
        path, own = f"run-{attempts[0]}", (("splits", len(attempts)),)
        self.say(node, m.Committed(tuple(attempts), path, 1, 1, counters, (), own, sizes))

    def reduce(self, node, seconds):
        self.now += seconds
        attempt = self.tasks[node].pop(0).attempt
        self.say(node, m.Reduced(attempt, f"part-{attempt}", 1, 1, 1, 1))

    def show(self, node, **words):
        page = [0] * progress.PAGE_WORDS
        page[progress.ATTEMPT] = self.tasks[node][0].attempt
        for name, value in words.items():
            page[getattr(progress, name)] = value
        self.step(ProgressChanged(node, tuple(page)))

    def estimate(self):
        return self.meter.estimate(self.now)

    def spans(self):
        names = ("node", "kind", "start", "end", "outcome")
        return [tuple(span[name] for name in names) for span in self.monitor.status()["timeline"]]


# --- time left -----------------------------------------------------------------------------------


def test_map_progress_counts_uncommitted_splits_until_their_worker_dies(monkeypatch):
    job = Script(monkeypatch, splits=10, partitions=1, workers=1)
    assert job.estimate()[:3] == ("map", 0, None)
    job.commit(0, [job.scan(0, seconds=1)])
    job.scan(0, seconds=1)
    assert job.estimate() == ("map", 0.2, 8, 2 * SPLIT, SPLIT)
    job.show(0, PHASE=progress.MAPPING, RECORD=50, OFFSET=3 * SPLIT)
    assert job.estimate().fraction == 0.25, "half of the records that a split has on average"
    job.step(ProcessExited(0, -9))
    assert job.estimate()[:3] == ("map", 0.1, 18)


def test_native_job_advances_within_a_split(monkeypatch):
    job = Script(monkeypatch, splits=2, partitions=1, workers=1, native="words")
    job.show(0, PHASE=progress.READING, OFFSET=SPLIT // 2)
    assert job.estimate().fraction == 0.25


def test_reduce_time_left_follows_the_largest_partition(monkeypatch):
    job = Script(monkeypatch, splits=1, partitions=3, workers=2)
    job.commit(0, [job.scan(0, seconds=1)], sizes=(99, 799, 99))
    assert job.estimate()[:3] == ("reduce", 0, None)
    job.reduce(0, seconds=2)
    assert job.estimate()[1:3] == pytest.approx((0.1, 14))
    job.now += 1
    assert job.estimate().seconds_left == pytest.approx(13)
    assert job.estimate().bytes_per_second == SPLIT, "the rate is that of the map phase"
    parts = line_parts(job.estimate(), job.scheduler.status(), (2, 3))
    assert parts[1:] == ["13 s left", "1/3 partitions", "2 workers"]
    assert parts[0] == "step 2/3 reduce 10 %"


def test_run_that_is_written_again_counts_once(monkeypatch):
    job = Script(monkeypatch, splits=1, partitions=2, workers=1)
    job.commit(0, [job.scan(0)], sizes=(10, 30))
    job.say(0, m.Failed(job.tasks[0].pop().attempt, "run", "run 1 is damaged", 1, ""))
    job.commit(0, [job.scan(0)], sizes=(10, 30))
    status = job.monitor.status()
    assert (status["steps"][0]["partition_bytes"], status["counters"]) == ([10, 30], {"splits": 1})
    assert [error["text"] for error in status["errors"]] == ["run 1 is damaged"]


def test_line_fits_every_width():
    parts = ["map 62 %", "12 s left", "811 MB/s"]
    assert all(len(fit_line(parts, columns)) < columns for columns in range(1, 40))
    assert fit_line(parts, 30) == "map 62 %  12 s left  811 MB/s"
    assert fit_line(parts, 29) == "map 62 %  12 s left"


def test_durations_have_two_units_at_most():
    texts = [format_duration(seconds) for seconds in (0.04, 2.54, 9.99, 59.7, 200, 3900)]
    assert texts == ["40 ms", "2.5 s", "10 s", "1 min 0 s", "3 min 20 s", "1 h 5 min"]


# --- timeline ------------------------------------------------------------------------------------


def test_spans_follow_one_another_and_a_death_loses_the_uncommitted_ones(monkeypatch):
    job = Script(monkeypatch, splits=10, partitions=1, workers=1)
    job.commit(0, [job.scan(0, seconds=1)], seconds=0.5)
    job.scan(0, seconds=1)
    job.now += 1
    before = [(0, "map", 0, 1, "done"), (0, "commit", 1, 1.5, "done")]
    assert job.spans() == [
        *before,
        (0, "map", 1.5, 2.5, "uncommitted"),
        (0, "map", 2.5, 3.5, "running"),
    ]
    job.step(ProcessExited(0, -11))
    job.say(1, m.Join(77))
    lost = [(0, "map", 1.5, 2.5, "lost"), (0, "map", 2.5, 3.5, "lost")]
    assert job.spans() == [*before, *lost, (1, "map", 3.5, 3.5, "running")]
    status = job.monitor.status()
    assert status["workers"] == [
        {"node": 0, "pid": 1000, "alive": False, "died_at": 3.5},
        {"node": 1, "pid": 77, "alive": True, "died_at": None},
    ]
    assert [error["text"] for error in status["errors"]] == [
        "worker 0 (pid 1000) died (SIGSEGV) while it worked on in, bytes 2000000 to 3000000"
    ]


def test_timeline_is_bounded_and_keeps_every_task_and_failure():
    count, timeline = ci_or_full(20_000, 1_000_000), Timeline()
    for number in range(count):
        timeline.start(number, Span(1, number % 4, "map", number, number, number, "running"))
        timeline.close(number, number + 1, "failed" if number == 777 else "done")
    spans = timeline.spans(count)
    assert len(spans) <= 2 * SPANS_MAX
    assert sum(span.tasks for span in spans) == count
    assert [span[3:6] for span in spans if span.outcome == "failed"] == [(777, 777, 778)]


def test_status_and_page_are_bounded(monkeypatch):
    splits = ci_or_full(3_000, 100_000)
    job = Script(monkeypatch, splits, partitions=10_000, workers=1)
    for node in range(2 * DEAD_WORKERS_MAX):
        job.commit(node, [job.scan(node, seconds=1) for _ in range(2)])
        job.step(ProcessExited(node, -9))
        job.say(node + 1, m.Join(1))
    attempts = []
    while job.tasks[node + 1]:
        attempts.append(job.scan(node + 1, seconds=1))
        if len(attempts) == 10_000:
            job.commit(node + 1, attempts)
            attempts = []
    assert len(job.monitor.status()["timeline"]) <= 3 * SPANS_MAX
    job.commit(node + 1, attempts, sizes=tuple(range(10**9, 10**9 + 10_000)))
    status = job.monitor.status()
    assert (status["phase"], status["deaths"]) == ("reduce", 2 * DEAD_WORKERS_MAX)
    assert (len(status["workers"]), len(status["errors"])) == (DEAD_WORKERS_MAX + 1, ERRORS_MAX)
    assert len(status["rates"]) <= RATES_MAX
    assert len(json.dumps(status)) < 500_000
    page = render_page(status, live=False)
    assert len(page) < 500_000
    assert b"The largest is partition 9999 " in page
