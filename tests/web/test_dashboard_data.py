"""Dashboard data: request rates across restarts, and the JSON of a cluster."""

from __future__ import annotations

import json

import pytest
from web.sample_statuses import cluster_status, group, healthy_statuses, status

from engine.kv.server.slowlog import SLOWLOG_MAX
from engine.replica.client_messages import SlowRequest
from engine.web.dashboard_data import HISTORY_SECONDS, DashboardData, RequestRates


def count(writes: int, reads: int = 0) -> dict[str, int]:
    return {"write_requests": writes, "read_requests": reads}


def test_rates_are_summed_over_replicas() -> None:
    data = DashboardData("store")
    data.add_sample(
        cluster_status(
            status(1, "leader", counters=count(1000, 50)), status(2, counters=count(7)), at=10
        )
    )
    data.add_sample(
        cluster_status(
            status(1, "leader", counters=count(1300, 50)), status(2, counters=count(9, 4)), at=12
        )
    )
    assert [*data.rates] == [RequestRates(12, 151, 2)]


def test_first_sample_gives_no_rate() -> None:
    data = DashboardData("store")
    data.add_sample(cluster_status(*healthy_statuses()))
    assert not data.rates


def test_restarted_replica_counts_from_its_start() -> None:
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, "leader", counters=count(1000)), at=10))
    data.add_sample(
        cluster_status(status(1, "leader", pid=7, up_ms=500, counters=count(30)), at=12)
    )
    assert data.rates[-1].writes == 15


def test_requests_served_while_unreachable_are_not_counted() -> None:
    """Otherwise an hour of requests would count for one second once the replica is reachable
    again."""
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, "leader", counters=count(0)), at=10))
    data.add_sample(
        cluster_status(
            status(1, "leader", counters=count(10)), status(2, counters=count(100_000)), at=11
        )
    )
    assert data.rates[-1].writes == 10


def test_newly_started_replica_is_counted() -> None:
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, "leader", counters=count(0)), at=10))
    data.add_sample(
        cluster_status(status(1, "leader"), status(2, up_ms=400, counters=count(6)), at=11)
    )
    assert data.rates[-1].writes == 6


def test_rates_without_reachable_replica_are_none() -> None:
    """An unreachable cluster has an unknown rate, not a rate of 0."""
    data = DashboardData("store")
    for at, seen in enumerate([healthy_statuses(), (), (), healthy_statuses()]):
        data.add_sample(cluster_status(*seen, at=at))
    assert [one.writes for one in data.rates] == [None, None, 0]


def test_rates_are_kept_for_five_minutes() -> None:
    data = DashboardData("store")
    for at in range(2 * HISTORY_SECONDS):
        data.add_sample(cluster_status(*healthy_statuses(), at=at))
    state = data.as_json(2 * HISTORY_SECONDS)["speeds"]
    assert (
        len(state["before"]) == len(state["writes"]) == len(state["reads"]) == HISTORY_SECONDS + 1
    )
    assert (state["before"][0], state["before"][-1]) == (HISTORY_SECONDS, 0)


def test_dashboard_state_serializes_to_json() -> None:
    """The state consists of JSON types only."""
    data = DashboardData("store")
    leader, second, _ = healthy_statuses(seats=group("voter", "voter", "learner"))
    data.add_sample(cluster_status(leader, second._replace(applied=20, last=30), at=10))
    data.add_sample(cluster_status(leader, second._replace(applied=20, last=30), at=11))
    state = json.loads(json.dumps(data.as_json(11.5)))
    assert state["cluster"] == "store"
    assert (state["age"], state["leader"], state["term"], state["revision"]) == (0.5, 1, 4, 44)
    assert state["figures"]["watchers"] == 3
    assert state["level"] == "care"
    assert state["sentences"][0].startswith("All 2 voters reachable; replica 1 leads term 4")
    one, two, three = state["replicas"]
    assert (one["id"], one["role"], one["pid"], one["seat"]) == (1, "leader", 1001, "voter")
    assert (one["log_behind"], one["applied_behind"]) == (0, 0)
    assert (two["log_behind"], two["applied_behind"]) == (20, 30)
    assert (two["cpu"], two["resident_bytes"], two["open_fds"]) == (2.5, 1 << 25, 30)
    assert two["silent_ms"] == 7
    assert two["counters"]["slow_turns"] == 1
    assert three == {"id": 3, "member": 103, "host": "db3", "seat": "learner", "reachable": False}


def test_restart_with_the_same_pid_counts_from_zero() -> None:
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, "leader", counters={"write_requests": 900}), at=1))
    data.add_sample(
        cluster_status(status(1, "leader", counters={"write_requests": 5}, up_ms=300), at=2)
    )
    assert data.rates[-1] == RequestRates(2, 5, 0)


def slow(number: int, ago_ms: int, key: bytes = b"k") -> SlowRequest:
    return SlowRequest(
        number, ago_ms, 250, "put", key, False, "ann", "05060708", "its disk", "done", 3
    )


def test_slow_requests_are_merged_newest_first() -> None:
    """Requests of all replicas are merged; their ages grow between two polls."""
    data = DashboardData("store", keys=True)
    first = status(1, "leader", slow=(slow(1, 5000), slow(4, 500, b"<b>\xff")))
    data.add_sample(cluster_status(first, status(2, slow=(slow(9, 2000),)), at=10))
    newest, *rest = json.loads(json.dumps(data.as_json(10.25)))["slow"]
    assert newest == {
        "replica": 1, "pid": 1001, "number": 4, "seconds_ago": 0.75, "took_ms": 250, "verb": "put",
        "key": r"<b>\xff", "client": "ann", "session": "05060708", "waited": "its disk",
        "ended": "done", "others": 3,
    }  # fmt: skip
    assert [(one["replica"], one["number"]) for one in rest] == [(2, 9), (1, 1)]
    many = tuple(slow(n, 1000 - n) for n in range(SLOWLOG_MAX))
    data.add_sample(cluster_status(status(1, slow=many), status(2, slow=many), at=11))
    assert [one["number"] for one in data.as_json(11)["slow"][:3]] == [
        SLOWLOG_MAX - 1,
        SLOWLOG_MAX - 1,
        SLOWLOG_MAX - 2,
    ]
    assert len(data.as_json(11)["slow"]) == SLOWLOG_MAX


def test_keys_are_hidden_by_default() -> None:
    """Every user of the computer can open the page."""
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, slow=(slow(1, 5, b"secret"),))))
    (state,) = data.as_json(10)["slow"]
    assert state["key"] is None
    assert "secret" not in json.dumps(state)


def test_missing_cluster_serializes_to_json() -> None:
    data = DashboardData("store")
    data.add_sample(cluster_status(problem="store has no store.", seats=0))
    state = data.as_json(10)
    assert (state["level"], state["sentences"]) == ("bad", ("store has no store.",))
    assert (state["leader"], state["term"], state["revision"], state["replicas"]) == (None,) * 3 + (
        [],
    )


@pytest.mark.parametrize("missing", ["write_requests", "read_requests"])
def test_missing_counter_of_older_version_counts_as_zero(missing: str) -> None:
    """Replicas of an older version may lack a counter."""
    state = status(1, "leader")
    state = state._replace(counters=tuple(one for one in state.counters if one[0] != missing))
    data = DashboardData("store")
    data.add_sample(cluster_status(state, at=1))
    data.add_sample(cluster_status(state, at=2))
    assert data.rates[-1] == RequestRates(2, 0, 0)


def test_survivor_without_a_leader_reports_no_figures() -> None:
    """After a restart it has applied nothing, and would show 0 keys."""
    data = DashboardData("store")
    for at in (1, 2):
        data.add_sample(cluster_status(status(2, commands=0, figures=(("keys", 0),)), at=at))
    state = data.as_json(2)
    assert (state["figures"], state["revision"], state["slow_seconds"]) == ({}, None, None)
    assert (state["speeds"]["writes"], state["replicas"][1]["log_behind"]) == ([None], None)


def test_slow_requests_are_known_only_since_the_last_restart() -> None:
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, up_ms=4000), status(2, "leader"), status(3)))
    assert data.as_json(10)["slow_seconds"] == 4


def test_snapshot_transfer_is_shown() -> None:
    figures = ("snapshot_received_bytes", 1 << 20), ("snapshot_total_bytes", 4 << 20)
    data = DashboardData("store")
    data.add_sample(cluster_status(status(1, "leader"), status(2), status(3, figures=figures)))
    state = data.as_json(10)
    assert state["sentences"][1:] == ("Replica 3 receives a snapshot: 1.0 MiB of 4.0 MiB (25 %).",)
    transfers = [row["snapshot_transfer"] for row in state["replicas"]]
    assert transfers == [None, None, {"received_bytes": 1 << 20, "total_bytes": 4 << 20}]
