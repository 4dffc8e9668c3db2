"""Metrics as Prometheus parses them, and the Grafana dashboard that uses them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from code_rules import ROOT
from support import import_or_skip
from web.sample_statuses import SEATS, THREE, cluster_status, healthy_statuses, status

from engine.kv.admin.metrics import (
    COUNTERS,
    FIGURE_GAUGES,
    HISTOGRAMS,
    PREFIX,
    SHARD_GAUGES,
    ClusterSample,
    format_group_metrics,
    metric_names,
)
from engine.replica.client_messages import Status
from engine.replica.metrics import RESOURCE_GAUGES
from engine.runtime.histogram import DurationHistogram
from engine.web.status_poller import ClusterStatus

DASHBOARD = ROOT / "docs/grafana.json"
ALL = dict.fromkeys(COUNTERS, 3) | {"clients_refused_token": 2}


def text(poll: ClusterStatus) -> str:
    return format_group_metrics({"": ClusterSample(poll.members, poll.statuses, poll.processes)})


def parse_metrics(poll: ClusterStatus) -> dict[str, dict[tuple[tuple[str, str], ...], float]]:
    """Return all series of a cluster: see `parse_text`."""
    return parse_text(text(poll))


def parse_text(metrics: str) -> dict[str, dict[tuple[tuple[str, str], ...], float]]:
    """Return all series by name and labels, as the Prometheus client library parses them."""
    parser = import_or_skip("prometheus_client.parser", "test")
    families = parser.text_string_to_metric_families(metrics)
    found: dict[str, dict[tuple[tuple[str, str], ...], float]] = {}
    for family in families:
        assert family.documentation.endswith("."), family.name
        assert family.type in ("gauge", "counter", "histogram"), family.name
        assert (family.type == "histogram") == family.name.endswith("_duration_seconds")
        for sample in family.samples:
            assert (family.type == "counter") == sample.name.endswith("_total"), sample
            series = found.setdefault(sample.name, {})
            labels = tuple(sorted(sample.labels.items()))
            assert labels not in series, sample
            series[labels] = sample.value
    return found


def value(poll: ClusterStatus, name: str, replica: int, **labels: str) -> float:
    key = tuple(sorted({"replica": str(replica), **labels}.items()))
    return parse_metrics(poll)[PREFIX + name][key]


def test_all_metric_names_are_exported() -> None:
    """Renaming a metric breaks dashboards of users: such a change belongs in CHANGELOG.md."""
    figures = tuple([(name, 1) for name in FIGURE_GAUGES | SHARD_GAUGES | RESOURCE_GAUGES])
    figures += (("snapshot_overdue_ms", 1),)
    for name in HISTOGRAMS:
        figures += tuple(DurationHistogram().as_figures(name).items())
    counters = tuple(ALL.items())
    statuses = [one._replace(counters=counters, figures=figures) for one in healthy_statuses()]
    assert parse_metrics(cluster_status(*statuses)).keys() == metric_names()


def test_values() -> None:
    lagging = [seat._replace(match=30, silent_ms=250) if seat.id == 103 else seat for seat in THREE]
    leader = status(1, "leader", seats=tuple(lagging), up_ms=1500, counters=ALL)
    poll = cluster_status(leader, status(2, full=True, applied=20))
    for name, replica, expected in (
        ("up", 1, 1), ("up", 3, 0), ("leads", 1, 1), ("leads", 2, 0), ("term", 2, 4),
        ("commit_index", 2, 50), ("applied_index", 2, 20), ("last_index", 1, 51),
        ("revision", 1, 44), ("disk_full", 1, 0), ("disk_full", 2, 1), ("up_seconds", 1, 1.5),
        ("follower_lag_entries", 2, 11), ("follower_lag_entries", 3, 21),
        ("follower_silent_seconds", 3, 0.25), ("votes", 3, 1), ("keys", 1, 5), ("watchers", 2, 3),
        ("write_requests_total", 1, 3), ("peers_sent_total", 1, 3), ("slow_turns_total", 2, 1),
        ("process_cpu_seconds_total", 1, 25), ("process_resident_bytes", 2, 1 << 25),
        ("process_open_fds", 1, 30),
    ):  # fmt: skip
        assert value(poll, name, replica) == expected, name
    assert value(poll, "role", 1, role="leader") == value(poll, "role", 2, role="follower") == 1
    assert value(poll, "role", 2, role="leader") == 0


def test_current_values_among_the_counters_are_gauges() -> None:
    poll = cluster_status(status(1, counters={"redis_clients": 7, "redis_port": 8}))
    for gauge, counter, expected in (
        ("redis_connected_clients", "redis_clients_total", 7),
        ("redis_listen_port", "redis_port_total", 8),
    ):
        assert f"# TYPE {PREFIX}{gauge} gauge" in text(poll)
        assert (value(poll, gauge, 1), counter in text(poll)) == (expected, False)


def test_unknown_counter_is_exported() -> None:
    """A replica may be newer than this process and have other counters."""
    poll = cluster_status(status(1, counters={"admin_surprises": 8}))
    assert value(poll, "admin_surprises_total", 1) == 8


def test_refusals_are_by_reason() -> None:
    poll = cluster_status(status(1, counters=ALL))
    labels = {"endpoint": "clients", "reason": "token"}
    assert value(poll, "refused_by_reason_total", 1, **labels) == 2
    assert "engine_kv_clients_refused_token" not in text(poll)


def test_unreachable_replicas_report_only_up() -> None:
    poll = parse_metrics(cluster_status())
    assert poll.keys() == {PREFIX + "up", PREFIX + "host_info"}
    assert set(poll[PREFIX + "up"].values()) == {0}
    assert format_group_metrics({"": ClusterSample((), {}, {})}) == "\n"


@pytest.mark.parametrize("terms", [(4, 5), (5, 4)])
def test_lag_is_reported_by_latest_leader(terms: tuple[int, int]) -> None:
    """A partitioned leader of an earlier term has outdated figures of its followers."""
    first, second = terms
    leader = status(1, "leader", term=first, last=1000)
    poll = cluster_status(leader, status(2, "leader", term=second))
    latest = 1 if first > second else 2
    assert value(poll, "follower_lag_entries", 3) == (960 if latest == 1 else 11)


def test_unknown_member_is_labelled_by_member_id() -> None:
    leader: Status = status(1, "leader")
    series = parse_metrics(ClusterStatus(1.0, SEATS[:1], {1: leader}, {}))
    assert (("replica", "103"),) in series[PREFIX + "follower_lag_entries"]


def test_groups_are_labelled() -> None:
    """The same replica numbers occur in each group; a metric has one help line for all groups."""
    groups = {
        name: ClusterSample(poll.members, poll.statuses, poll.processes)
        for name, poll in (
            ("1", cluster_status(*healthy_statuses(term=7))),
            ("controller", cluster_status(status(1, term=9))),
        )
    }
    series = parse_text(format_group_metrics(groups))
    terms = {
        (labels["group"], labels["replica"]): term
        for pairs, term in series[PREFIX + "term"].items()
        if (labels := dict(pairs))
    }
    assert terms == {("1", "1"): 7, ("1", "2"): 7, ("1", "3"): 7, ("controller", "1"): 9}


# --- dashboard ------------------------------------------------------------------------------------


def dashboard_queries(value: Any) -> Iterator[str]:
    """Yield all queries of a dashboard."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if key in ("expr", "query", "definition") and isinstance(inner, str):
                yield inner
            else:
                yield from dashboard_queries(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from dashboard_queries(inner)


def test_dashboard_queries_existing_metrics() -> None:
    dashboard = json.loads(DASHBOARD.read_text())
    queries = [query for query in dashboard_queries(dashboard) if query != "prometheus"]
    used = {name for query in queries for name in re.findall(r"\bengine_\w+", query)}
    assert used <= metric_names(), used - metric_names()
    assert len(used) > 20
    for query in queries:
        assert re.search(r"\bengine_kv_", query), query
        for name in re.findall(r"\bengine_\w+", query):
            counted = re.search(rf"(rate|increase)\({name}\b", query) is not None
            assert counted == name.endswith(("_total", "_bucket")), query


def test_dashboard_panels_are_valid_for_grafana() -> None:
    dashboard = json.loads(DASHBOARD.read_text())
    assert dashboard["uid"] == "engine-kv"
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
    for panel in panels:
        assert panel["datasource"]["uid"] == "${source}", panel["title"]
        assert panel["targets"]
        assert panel["description"].endswith("."), panel["title"]
        position = panel["gridPos"]
        assert position["x"] + position["w"] <= 24
    cells = [
        (x, y)
        for panel in dashboard["panels"]
        for x in range(panel["gridPos"]["x"], panel["gridPos"]["x"] + panel["gridPos"]["w"])
        for y in range(panel["gridPos"]["y"], panel["gridPos"]["y"] + panel["gridPos"]["h"])
    ]
    assert len(cells) == len(set(cells)), "panels overlap"


def test_documented_alerts_use_existing_metrics() -> None:
    page = (ROOT / "docs/store/monitoring.md").read_text()
    used = set(re.findall(r"\bengine_kv_\w+", page)) - {PREFIX}
    assert used <= metric_names(), used - metric_names()
