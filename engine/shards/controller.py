"""Shard controller: decides which group holds which shard.

The configurations are keys of a small replicated store of their own. A change reads the newest one,
computes the next, and writes it in a transaction that succeeds only if the newest is unchanged; so
concurrent changes follow each other, and a retried change takes effect once. An existing
configuration is never changed.

    key                               value
    shards/newest                     the newest configuration
    shards/NUMBER (16 hex digits)     every configuration

A value is the body of a `ShardConfiguration` message.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Unpack

from engine.closeable import Closeable
from engine.errors import NotFoundError, RefusedError, UsageError
from engine.kv import commands
from engine.kv.client.store import Store
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    SHARDS_MAX,
    GroupEndpoints,
    ShardConfiguration,
    configuration_key,
    decode_sharding,
    encode_sharding,
    initial_sharding,
)
from engine.runtime.blocking_client import ClientOptions
from engine.shards.configurations import (
    assign_shard,
    change_endpoints,
    join_groups,
    leave_groups,
    rebalance_shards,
)

Change = Callable[[ShardConfiguration], ShardConfiguration]


class ShardController(Closeable):
    """Client of the shard controller, for one thread. It is a context manager.

    `cluster` and the options are those of `engine.kv.client.Store`. Changes raise OutcomeUnknown if
    they may have been made; repeating them is safe, since a group joins or leaves only once.
    """

    def __init__(self, cluster: str | Sequence[str], **options: Unpack[ClientOptions]) -> None:
        self._store = Store(cluster, **options)

    def create(
        self,
        shard_count: int,
        controllers: Sequence[str] = (),
        existing_store: Mapping[int, GroupEndpoints] | None = None,
    ) -> ShardConfiguration:
        """Write configuration 0 unless there is one, and return the newest.

        `controllers` are the controller's endpoints for the replicas of groups. An existing store
        becomes the first group, which has all shards. Raises RefusedError if there is another
        number of shards already, which cannot be changed.
        """
        if not 1 <= shard_count <= SHARDS_MAX:
            raise UsageError(f"A store has 1 to {SHARDS_MAX:,} shards, not {shard_count:,}.")
        self._write(initial_sharding(shard_count, controllers, existing_store), 0)
        newest = self.query()
        if len(newest.owners) != shard_count:
            raise RefusedError(
                f"The store has {len(newest.owners):,} shards already, and their number cannot be "
                "changed."
            )
        return newest

    def query(self, number: int = -1) -> ShardConfiguration:
        """Return a configuration; the newest one if the number is -1 or too large. Raises
        NotFoundError if `create` was never called."""
        if number >= 0:
            found = self._store.get(configuration_key(number))
            if found is not None:
                return decode_sharding(found.value)
        return self._newest()[0]

    def join(self, groups: Mapping[int, GroupEndpoints]) -> ShardConfiguration:
        """Add groups, distribute the shards evenly, and return the new configuration.

        A group that is there already only gets its new endpoints. Without any change, the current
        configuration is returned.
        """
        return self._change(lambda now: join_groups(now, groups))

    def leave(self, groups: Collection[int]) -> ShardConfiguration:
        """Remove groups, distribute their shards over the others, and return the new configuration.
        Raises NotFoundError if one of them is not there."""
        return self._change(lambda now: leave_groups(now, groups))

    def move(self, shard: int, group: int) -> ShardConfiguration:
        """Assign a shard to a group, and return the new configuration. A later `join` or `leave`
        may move it again. Raises NotFoundError, or UsageError for a shard that does not exist."""
        return self._change(lambda now: assign_shard(now, shard, group))

    def rebalance(self) -> ShardConfiguration:
        """Distribute the shards evenly again, after `move`, and return the configuration."""
        return self._change(rebalance_shards)

    def set_endpoints(
        self, groups: Mapping[int, GroupEndpoints], controllers: Sequence[str] = ()
    ) -> ShardConfiguration:
        """Publish the endpoints of groups or of the controller after their replicas have changed,
        and return the configuration. No shard moves, and groups that have left are ignored."""
        return self._change(lambda now: change_endpoints(now, groups, tuple(controllers)))

    # --- storage ----------------------------------------------------------------------------------

    def _newest(self) -> tuple[ShardConfiguration, int]:
        """Return the newest configuration and the revision at which it was written."""
        found = self._store.get(NEWEST_CONFIGURATION)
        if found is None:
            raise NotFoundError("This is not the controller of a sharded store.")
        return decode_sharding(found.value), found.modified

    def _change(self, change: Change) -> ShardConfiguration:
        """Apply a change to the newest configuration, again if another change comes first."""
        while True:
            now, revision = self._newest()
            following = change(now)
            if following is now or self._write(following, revision):
                return following

    def _write(self, configuration: ShardConfiguration, revision: int) -> bool:
        """Write a configuration if the newest is still that of `revision`; return whether it is."""
        body = encode_sharding(configuration)
        unchanged = commands.compare(NEWEST_CONFIGURATION, commands.MOD, commands.EQUAL, revision)
        writes = [
            commands.put(NEWEST_CONFIGURATION, body),
            commands.put(configuration_key(configuration.number), body),
        ]
        return self._store.txn([unchanged], writes).succeeded

    def close(self) -> None:
        """Close the connections."""
        self._store.close()
