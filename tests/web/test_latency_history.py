"""Latency percentiles of the dashboard, from successive statuses."""

from __future__ import annotations

from web.sample_statuses import cluster_status, status
from web.test_store_data import PLACES, store_status

from engine.runtime.histogram import WRITE_DURATION, DurationHistogram
from engine.web.dashboard_data import HISTORY_SECONDS
from engine.web.store_data import StoreDashboardData
from engine.web.store_poller import StoreStatus


def leader(fast=0, slow=0, **others):
    """Return a cluster whose leader has answered writes in 1 ms and in 1 s."""
    histogram = DurationHistogram()
    histogram.observe(10**6, fast)
    histogram.observe(10**9, slow)
    figures = tuple(histogram.as_figures(WRITE_DURATION).items())
    return cluster_status(status(1, "leader", figures=figures, **others))


def writes_of(*clusters):
    data = StoreDashboardData("store")
    for time, cluster in enumerate(clusters):
        data.add_sample(StoreStatus(time, {"": cluster._replace(time=time)}))
    return data.as_json(time)["latencies"]["writes"]


def test_each_interval_has_the_percentiles_of_its_own_requests():
    writes = writes_of(leader(0, 999), leader(10, 999), leader(10, 999), leader(10, 1029))
    assert writes["before"] == [2, 1, 0]
    assert (writes["p50"], writes["p99"]) == ([0.0008, None, 0.8], [0.000996, None, 0.996])
    assert writes["recent"]["p50"] == 0.733333


def test_restarted_replica_counts_from_zero_and_a_returning_one_is_skipped():
    assert writes_of(leader(5, 5), leader(2, pid=9))["p50"] == [0.0008]
    assert writes_of(leader(5, 5), leader(2))["p50"] == [None]
    assert writes_of(leader(), cluster_status(), leader(7))["p50"] == [None, None]


def test_replica_without_histograms_is_reported():
    old = cluster_status(status(1, "leader"))
    writes = writes_of(old, old)
    assert writes["p99"] == [None]


def test_history_is_bounded():
    writes = writes_of(leader(), *[leader(1)] * 2 * HISTORY_SECONDS)
    assert (len(writes["p50"]), writes["recent"]["p50"]) == (HISTORY_SECONDS + 1, None)


def test_groups_count_by_their_requests_and_the_controller_does_not():
    data = StoreDashboardData("store")
    data.add_sample(store_status(*PLACES, first=leader(), second=leader(), controller=leader()))
    later = {"first": leader(98), "second": leader(0, 2), "controller": leader(0, 500)}
    data.add_sample(store_status(*PLACES, at=11, **later))
    assert data.as_json(11)["latencies"]["writes"]["recent"] == {"p50": 0.000804, "p99": 0.8}
