"""Dashboard data and health of a sharded store, merged from those of its groups."""

from __future__ import annotations

import json
from typing import Any

import pytest
from shards.memory_groups import endpoints
from web.sample_statuses import cluster_status, healthy_statuses, status
from web.test_dashboard_data import count, slow

from engine.kv.sharding import ShardConfiguration
from engine.shards.admin.shard_map import MOVING, SERVING, UNREACHABLE, ShardPlace
from engine.web.health import CRITICAL, OK, WARNING, check_store_health
from engine.web.status_poller import ClusterStatus
from engine.web.store_data import PLACES_MAX, StoreDashboardData
from engine.web.store_poller import CONTROLLER, StoreStatus

HEALTHY = cluster_status(*healthy_statuses())
SILENT = cluster_status()


def served(shard: int, group: int, size: int = 10) -> ShardPlace:
    return ShardPlace(shard, (0, 1), group, group, SERVING, 1, size)


PLACES = (served(0, 1), served(1, 1), served(2, 2))
MOVES = ShardPlace(2, (0, 1), 1, 2, MOVING, 1, 10, 4)
LOST = ShardPlace(2, (0, 1), 2, 0, UNREACHABLE)


def store_status(
    *places: ShardPlace, at: float = 10.0, members: int = 2, **clusters: ClusterStatus
) -> StoreStatus:
    """Return the status of a store with two groups, `first` and `second`, and its controller."""
    owners = tuple([place.owner for place in places])
    groups = {group: endpoints(group) for group in range(1, members + 1)}
    configuration = ShardConfiguration(4, owners, (0,) * len(owners), groups, ())
    found = {
        "1": clusters.get("first", HEALTHY),
        "2": clusters.get("second", HEALTHY),
        CONTROLLER: clusters.get("controller", HEALTHY),
    }
    found = {name: cluster._replace(time=at) for name, cluster in found.items()}
    return StoreStatus(at, found, configuration, places)


@pytest.mark.parametrize(
    ("store", "level", "text"),
    [
        (store_status(*PLACES), OK, "2 groups serve all 3 shards."),
        (store_status(*PLACES[:2]), OK, "One group serves all 2 shards."),
        (store_status(*PLACES[:2], MOVES), OK, "2 groups serve all 3 shards. 1 shard is moving."),
        (
            store_status(*PLACES[:2], LOST, second=SILENT),
            CRITICAL,
            "1 of 3 shards are not served. Group 2: No replica answers.",
        ),
        (
            store_status(*PLACES, controller=SILENT),
            WARNING,
            "2 groups serve all 3 shards. Shard controller: No replica answers.",
        ),
        (
            store_status(*PLACES[:2], members=1, second=SILENT),
            OK,
            "One group serves all 2 shards.",
        ),
        (
            StoreStatus(1.0, {"1": SILENT, CONTROLLER: SILENT}),
            CRITICAL,
            "No leader reports where the shards are. Group 1: No replica answers. Shard "
            "controller: No replica answers.",
        ),
    ],
    ids=["good", "one", "moving", "unserved", "controller", "left", "down"],
)
def test_health(store: StoreStatus, level: str, text: str) -> None:
    health = check_store_health(store)
    assert (health.level, " ".join(health.sentences)) == (level, text)


def as_json(data: StoreDashboardData, now: float) -> Any:
    return json.loads(json.dumps(data.as_json(now)))


def test_groups_are_merged() -> None:
    """Rates, figures and slow requests are those of all groups, without the controller."""
    data = StoreDashboardData("store")
    for at, writes in ((10.0, 0), (12.0, 100)):
        busy = cluster_status(status(1, "leader", counters=count(writes), slow=(slow(1, 50),)))
        first, second = (
            busy,
            busy._replace(statuses={1: status(1, "leader", counters=count(3 * writes))}),
        )
        controller = cluster_status(status(1, "leader", counters=count(writes)))
        clusters = {"first": first, "second": second, "controller": controller}
        data.add_sample(store_status(*PLACES[:2], MOVES, at=at, **clusters))
    state = as_json(data, 12)
    assert (state["speeds"]["writes"], state["speeds"]["before"]) == ([200], [0])
    assert (state["figures"]["keys"], state["revision"]) == (10, 88)
    assert [(row["group"], row["replica"]) for row in state["slow"]] == [("1", 1)]
    assert [row["group"] for row in state["replicas"]] == [*"111222", *[CONTROLLER] * 3]
    shards = state["shards"]
    assert (shards["configuration"], shards["count"], shards["moving"]) == (4, 3, 1)
    columns = ("group", "owned", "served", "keys", "bytes")
    assert [[row[name] for name in columns] for row in shards["groups"]] == [
        [1, 3, 2, 2, 20],
        [2, 0, 1, 1, 10],
    ]
    assert shards["places"][2] == {
        "shard": 2, "slots": [0, 1], "owner": 1, "holder": 2, "state": "moving", "keys": 1,
        "bytes": 10, "copied": 4,
    }  # fmt: skip


def test_unserved_shards_belong_to_group_0() -> None:
    data = StoreDashboardData("store")
    data.add_sample(store_status(*PLACES[:2], LOST, second=SILENT))
    groups = as_json(data, 10)["shards"]["groups"]
    assert [(row["group"], row["served"]) for row in groups] == [(0, 1), (1, 2), (2, 0)]


def test_figures_of_a_silent_group_and_all_totals_are_unknown() -> None:
    data = StoreDashboardData("store")
    for at in (10.0, 11.0):
        data.add_sample(store_status(*PLACES[:2], LOST, at=at, second=SILENT))
    state = as_json(data, 11)
    sizes = [(row["keys"], row["bytes"]) for row in state["shards"]["groups"]]
    assert sizes == [(None, None), (2, 20), (None, None)]
    assert (state["figures"], state["revision"], state["slow_seconds"]) == ({}, None, None)
    assert state["speeds"]["writes"] == [None]


def test_group_that_has_left_does_not_make_totals_unknown() -> None:
    data = StoreDashboardData("store")
    data.add_sample(store_status(*PLACES[:2], members=1, second=SILENT))
    state = as_json(data, 10)
    assert (state["figures"]["keys"], state["slow_seconds"]) == (5, 3600)


def test_only_some_of_very_many_shards_are_listed() -> None:
    """Moving shards come first, then the largest."""
    many = [served(shard, 1, size=shard) for shard in range(2 * PLACES_MAX)]
    data = StoreDashboardData("store")
    data.add_sample(store_status(*many[:2], MOVES, *many[3:]))
    shards = as_json(data, 10)["shards"]
    assert shards["groups"][0]["served"] == 2 * PLACES_MAX - 1
    listed = [place["shard"] for place in shards["places"]]
    assert listed == [2, *range(PLACES_MAX + 1, 2 * PLACES_MAX)]


def test_store_that_is_not_sharded_has_no_map() -> None:
    data = StoreDashboardData("store")
    data.add_sample(StoreStatus(10.0, {"": HEALTHY}))
    state = as_json(data, 10)
    assert state["shards"] is None
    assert "group" not in state["replicas"][0]


def test_store_without_answers_has_no_map() -> None:
    data = StoreDashboardData("store")
    data.add_sample(StoreStatus(10.0, {"1": SILENT, CONTROLLER: SILENT}))
    state = as_json(data, 10)
    assert (state["shards"], state["revision"], state["figures"]) == (None, None, {})
