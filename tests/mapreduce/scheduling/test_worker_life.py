"""The scheduler's handling of hooks and of killed workers, with a fake clock."""

from random import Random

import pytest
from mapreduce.scheduling.test_speculation import Cluster

from engine.mapreduce import messages as m
from engine.mapreduce import progress
from engine.mapreduce.scheduling.failure_tracker import DEATHS_MAX
from engine.sansio import SECOND, JobFinished, ProcessExited


def reduced():
    """Return a cluster whose only worker has written the output."""
    cluster = Cluster(1, 1, has_teardown=True, record_timeout=SECOND)
    cluster.commit(0)
    cluster.reduce(0, 1)
    return cluster


def answer(cluster, node):
    cluster.report(node, m.TornDown(cluster.tasks[node][-1].attempt))


def is_publishing(cluster):
    return cluster.scheduler.job_state.publishing


def test_slow_setup_has_no_timeout_but_end_split_has():
    cluster = Cluster(1, 1, record_timeout=SECOND)
    cluster.pages[0][progress.PHASE] = progress.SETTING_UP
    cluster.wait(12)
    assert not cluster.scheduler.pool.deaths
    cluster.pages[0][progress.PHASE] = progress.ENDING_SPLIT
    cluster.wait(2)
    assert cluster.scheduler.outcome.text.startswith("end_split took longer than --record-timeout")


def test_publishing_waits_for_a_slow_teardown():
    cluster = reduced()
    cluster.pages[0][progress.PHASE] = progress.TEARING_DOWN
    cluster.wait(12)
    assert not is_publishing(cluster)
    answer(cluster, 0)
    assert cluster.finish().ok


@pytest.mark.parametrize("events", [[], [ProcessExited(0, -9)]], ids=["suspended", "killed"])
def test_worker_that_is_lost_in_teardown_does_not_fail_the_job(events):
    cluster = reduced()
    cluster.now += 11 * SECOND
    cluster.step(*events)
    assert (cluster.finish().ok, cluster.scheduler.outcome.warnings) == (True, ())


def test_worker_with_a_superseded_task_is_awaited():
    cluster = Cluster(2, 1, has_teardown=True)
    cluster.behavior[0] = ("T", 0)
    cluster.wait(1)
    cluster.commit(1)
    cluster.reduce(1, 1)
    answer(cluster, 1)
    assert not is_publishing(cluster)
    answer(cluster, 0)
    assert is_publishing(cluster)


def test_lost_output_needs_another_teardown():
    cluster = reduced()
    answer(cluster, 0)
    cluster.step(JobFinished(cluster.scheduler._publish_job, (0,)))
    cluster.reduce(0, 1)
    cluster.report(0, m.TornDown(cluster.tasks[0][-2].attempt))
    assert not is_publishing(cluster)
    answer(cluster, 0)
    assert cluster.finish().ok


@pytest.mark.parametrize("answers", [True, False])
def test_failed_job_waits_for_teardown_for_one_lease_and_keeps_its_error(answers):
    cluster = Cluster(2, 2, has_teardown=True)
    cluster.report(0, m.Failed(cluster.tasks[0][0].attempt, "user", "first", 0, ""))
    cluster.report(0, m.Failed(0, m.TEARDOWN, "second", 0, ""))
    cluster.wait(9)
    assert (cluster.scheduler.outcome, len(cluster.tasks[0])) == (None, 1)
    if answers:
        answer(cluster, 1)
    else:
        cluster.wait(1)
    assert cluster.scheduler.outcome.text == "first"


def kill_until_decided(gap, *, kills_idle):
    """Kill the only worker every `gap()` seconds; each reaches record 7, and never passes it."""
    cluster = Cluster(1, 1, skip_bad=1, lease=10**6 * SECOND)
    for node in range(100):
        cluster.now += int(gap() * SECOND)
        cluster.step()
        while not cluster.tasks[node] and not kills_idle:
            cluster.now = cluster.scheduler.ready().wake_at
            cluster.step()
        if cluster.tasks[node]:
            cluster.at_record(node, 7)
        cluster.step(ProcessExited(node, -9))
        if cluster.scheduler.outcome or cluster.scheduler.pool.failures.skipped_count:
            break
        cluster.tasks[node + 1], cluster.pages[node + 1] = [], [0] * progress.PAGE_WORDS
        cluster.report(node + 1, m.Join(node + 1))
    return cluster.scheduler


def test_record_is_skipped_if_kills_stop_without_it():
    pool = kill_until_decided(lambda: 5, kills_idle=False).pool
    assert (pool.failures.skipped_records("map", 0), pool.deaths) == ((7,), DEATHS_MAX + 1)


def test_random_kills_during_a_slow_record_do_not_skip_it():
    rng = Random(1)
    for gap in [lambda: 1] + [lambda: rng.expovariate(1)] * 30:
        scheduler = kill_until_decided(gap, kills_idle=True)
        assert not scheduler.pool.failures.skipped_count
        assert "record 7 of a.txt" in scheduler.outcome.text
