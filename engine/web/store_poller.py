"""Store poller: fetches the status of a store, whether it has one group or is sharded."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from functools import partial
from time import monotonic

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.kv import store_parts
from engine.kv.messages import GetConfiguration
from engine.kv.sharding import ShardConfiguration
from engine.record import Record
from engine.shards.admin.shard_map import ShardPlace, locate_shards
from engine.shards.deployments.lookup import find_deployment
from engine.shards.messages import GetShards
from engine.web.status_poller import Cluster, ClusterStatus, StatusPoller

CONTROLLER = "controller"
NEWEST = -1
SECONDS_PER_SHARD = 1e-3
"""Minimum time between two fetches of the shard map, per shard: with 0.001, a map of 5,000 shards
is fetched at most every 5 s. A large map is fetched rarely, because a group serves no requests
while it lists thousands of shards."""


class MonitoredStore(Record):
    """Location of a store to monitor. `cluster`, `token` and `via` are the arguments of
    `resolve_cluster`.

    The folder or the cluster file of a sharded store covers all its groups. For a sharded store
    that was set up by hand, `cluster` is its shard controller, and `groups` has the location of
    each group by number.
    """

    cluster: str
    token: str | None = None
    via: Mapping[str, str] = {}
    groups: Mapping[int, str] = {}

    @property
    def title(self) -> str:
        """Return a short name for the store: the name of its folder or cluster file, or else its
        endpoints without their scheme."""
        if "://" in self.cluster:
            return ", ".join(one.partition("://")[2] for one in self.cluster.split(","))
        return os.path.basename(os.path.abspath(self.cluster))

    def clusters(self) -> Mapping[str, Cluster]:
        """Return the location of each Raft group of the store, keyed as in `StoreStatus.clusters`:
        by group number and "controller", or by "" for an unsharded store."""
        cluster = self.cluster
        if self.groups:
            groups = {str(group): one for group, one in sorted(self.groups.items())}
            return {**groups, CONTROLLER: cluster}
        try:
            if (store := find_deployment(cluster, self.token, self.via)) is None:
                return {"": cluster}
            parts = [*store.group_numbers(), store_parts.CONTROLLER]
        except EngineError:
            return {"": cluster}  # the problem is reported for it
        return {str(part or CONTROLLER): partial(store.admin, part) for part in parts}


class StoreStatus(Record):
    """Status of a store at one time of the monotonic clock.

    `clusters` has the status of each group by its number, and that of the shard controller. A store
    that is not sharded has a single cluster, with the name "". `configuration`, the shard
    configuration, is None if the store is not sharded or if no replica answers.
    """

    time: float
    clusters: Mapping[str, ClusterStatus]
    configuration: ShardConfiguration | None = None
    places: tuple[ShardPlace, ...] = ()

    @property
    def is_sharded(self) -> bool:
        return CONTROLLER in self.clusters

    @property
    def groups(self) -> dict[int, ClusterStatus]:
        """Return the status of the groups of a sharded store."""
        return {int(name): one for name, one in self.clusters.items() if name.isdecimal()}


class StorePoller(Closeable):
    """Polls a store; a context manager, for use by one thread."""

    def __init__(self, store: MonitoredStore) -> None:
        self._store = store
        self._poller = StatusPoller(store.token, store.via)
        self._map: tuple[ShardConfiguration | None, tuple[ShardPlace, ...]] = None, ()
        self._next_map_at = 0.0

    def poll(self) -> StoreStatus:
        """Return the status of the store. Errors are not raised but reported in the result."""
        now = monotonic()
        status = StoreStatus(now, self._poller.poll(self._store.clusters()))
        if not status.is_sharded:
            return status
        if now >= self._next_map_at:
            self._map = self._locate_shards(status)
            self._next_map_at = now + len(self._map[1]) * SECONDS_PER_SHARD
        configuration, places = self._map
        return status._replace(configuration=configuration, places=places)

    def _locate_shards(
        self, status: StoreStatus
    ) -> tuple[ShardConfiguration | None, tuple[ShardPlace, ...]]:
        """Fetch the newest shard configuration, and return it with the owner, location and state of
        each shard."""
        leaders = {
            group: replica.admin
            for group, cluster in status.groups.items()
            for replica in cluster.members
            if replica.id == cluster.leader
        }
        controller = status.clusters[CONTROLLER]
        endpoints = [one.admin for one in controller.members if one.id in controller.statuses]
        # The groups know the configuration that they have adopted.
        newest = _find_newest(self._poller, endpoints) or _find_newest(
            self._poller, leaders.values()
        )
        if newest is None:
            return None, ()
        replies = self._poller.ask(dict.fromkeys(leaders.values(), GetShards(0)))
        answers = {group: replies.get(leaders.get(group, "")) for group in status.groups}
        return newest, tuple(locate_shards(newest, answers))

    def close(self) -> None:
        """Close the connections to all replicas."""
        self._poller.close()


def _find_newest(poller: StatusPoller, endpoints: Iterable[str]) -> ShardConfiguration | None:
    """Ask the replicas at `endpoints` for their shard configuration, and return the newest. Return
    None if none of them answers with one."""
    replies = poller.ask(dict.fromkeys(endpoints, GetConfiguration(0, NEWEST)))
    found = [reply.configuration for reply in replies.values() if reply.configuration is not None]
    return max(found, key=lambda configuration: configuration.number, default=None)
