"""Dashboard data of a whole store: merges the data of its groups, and adds the shard map."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest
from typing import Any

from engine.kv.server.slowlog import SLOWLOG_MAX
from engine.kv.sharding import NO_GROUP
from engine.shards.admin.shard_map import MOVING, SERVING, UNREACHABLE
from engine.web.dashboard_data import DashboardData, RequestRates, format_rates, status_changes
from engine.web.health import check_store_health
from engine.web.latency_history import KINDS, LatencyHistory
from engine.web.store_poller import CONTROLLER, StoreStatus

PLACES_MAX = 1024
"""Maximal number of shards that the dashboard lists individually. A browser would be slow to show
more."""


class StoreDashboardData:
    """Collects samples of a `StorePoller`, and builds the dashboard's JSON.

    For an unsharded store, the JSON is that of `DashboardData`. For a sharded store it has the same
    keys, but its figures are sums over all groups, and it lists the replicas and slow requests of
    all groups, each with its `group`. `leader` and `term` are those of the first group. A sum
    is unknown if the figure of any group is, except of a group that has left and holds no shard.

    Two keys are added in both cases. `shards` is the shard map, or None if there is none.
    `latencies` covers all groups, but not the shard controller.
    """

    def __init__(self, title: str, *, keys: bool = False) -> None:
        """Create an empty history. Key names of the store appear in the list of slow requests only
        if `keys` is set."""
        self._title, self._keys = title, keys
        self._clusters: dict[str, DashboardData] = {}
        self._latencies = {kind: LatencyHistory(name) for kind, name in KINDS.items()}
        self.latest: StoreStatus | None = None

    def add_sample(self, sample: StoreStatus) -> None:
        """Add a sample; samples must be in chronological order."""
        previous, self.latest = self.latest, sample
        if previous is not None:
            changes = [
                change
                for name, cluster in sample.clusters.items()
                if name != CONTROLLER and name in previous.clusters
                for change in status_changes(previous.clusters[name], cluster)
            ]
            for history in self._latencies.values():
                history.add_interval(sample.time, changes)
        self._clusters = {
            name: self._clusters.get(name) or DashboardData(self._title, keys=self._keys)
            for name in sample.clusters
        }
        for name, cluster in sample.clusters.items():
            self._clusters[name].add_sample(cluster)

    def as_json(self, now: float) -> dict[str, Any]:
        """Return the dashboard state for JSON: see `DashboardData.as_json`."""
        latest = self.latest
        assert latest is not None
        states = {name: data.as_json(now) for name, data in self._clusters.items()}
        latencies = {kind: one.as_json(latest.time) for kind, one in self._latencies.items()}
        if not latest.is_sharded:
            return {**states[""], "latencies": latencies, "shards": None}
        groups = {name: state for name, state in states.items() if name != CONTROLLER}
        health = check_store_health(latest)
        needed = {name: state for name, state in groups.items() if _is_needed(latest, int(name))}
        figures: Counter[str] = Counter()
        if all(state["figures"] for state in needed.values()):
            for state in groups.values():
                figures.update(state["figures"])
        rates = _sum_rates([self._clusters[name].rates for name in needed])
        periods = [state["slow_seconds"] for state in needed.values()]
        slow = sorted(_join_rows(groups, "slow"), key=lambda row: row["seconds_ago"])
        first = min(groups, key=int)
        return {
            **groups[first],
            "level": health.level,
            "sentences": health.sentences,
            "revision": _sum([state["revision"] for state in needed.values()]),
            "figures": dict(figures),
            "replicas": _join_rows(states, "replicas"),
            "speeds": format_rates(latest.clusters[first].time, rates),
            "latencies": latencies,
            "slow": slow[:SLOWLOG_MAX],
            "slow_seconds": None if None in periods else min(periods, default=None),
            "shards": _shards_as_json(latest),
        }


def _is_needed(status: StoreStatus, group: int) -> bool:
    """Return whether a group may have some of the store's data."""
    if status.configuration is None or group in status.configuration.groups:
        return True
    return any(place.holder in (group, NO_GROUP) for place in status.places)


def _join_rows(groups: Mapping[str, dict[str, Any]], key: str) -> list[dict[str, Any]]:
    """Concatenate the lists that the dashboard data of all groups have under `key`. Each row gets
    the name of its group as the entry "group"."""
    return [{"group": name, **row} for name, state in groups.items() for row in state[key]]


def _sum_rates(groups: Iterable[Iterable[RequestRates]]) -> list[RequestRates]:
    """Add up the request rates of all groups, for each point in time."""
    by_time: defaultdict[float, list[RequestRates]] = defaultdict(list)
    for rates in groups:
        for rate in rates:
            by_time[rate.time].append(rate)
    return [
        RequestRates(
            time, _sum([rate.writes for rate in rates]), _sum([rate.reads for rate in rates])
        )
        for time, rates in sorted(by_time.items())
    ]


def _sum[Number: (int, float)](values: Sequence[Number | None]) -> Number | None:
    """Return the sum of the values, or None if one of them is unknown or there are none."""
    known = [value for value in values if value is not None]
    return sum(known[1:], known[0]) if known and len(known) == len(values) else None


def _shards_as_json(status: StoreStatus) -> dict[str, Any] | None:
    """Return the shard map for the dashboard: totals for each group, and the location and state of
    individual shards. Shards that no group serves are counted under group 0. The keys and
    bytes of that group are unknown, like those of a group that has not reported its shards.

    At most `PLACES_MAX` shards are listed individually: first those that are moving or not served,
    then the largest.
    """
    configuration = status.configuration
    if configuration is None:
        return None
    owned = Counter(configuration.owners)
    groups: dict[int, dict[str, Any]] = {
        group: {
            "group": group,
            "member": group in configuration.groups,
            "leader": status.groups[group].leader or None if group in status.groups else None,
            "owned": owned[group],
            "served": 0,
            "keys": 0,
            "bytes": 0,
        }
        for group in sorted({NO_GROUP, *status.groups, *configuration.groups})
    }
    for place in status.places:
        row = groups[place.holder]
        row["served"] += 1
        row["keys"] += place.keys or 0
        row["bytes"] += place.bytes or 0
    unreported = {place.owner for place in status.places if place.state == UNREACHABLE}
    for group, row in groups.items():
        if row["leader"] is None or (group in unreported and not row["served"]):
            row["keys"] = row["bytes"] = None
    if not groups[NO_GROUP]["served"]:
        del groups[NO_GROUP]
    shown = nlargest(PLACES_MAX, status.places, lambda one: (one.state != SERVING, one.bytes or 0))
    return {
        "configuration": configuration.number,
        "count": len(status.places),
        "moving": len([place for place in status.places if place.state == MOVING]),
        "groups": [*groups.values()],
        "places": [place._asdict() for place in sorted(shown)],
    }
