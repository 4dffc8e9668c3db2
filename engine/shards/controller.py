"""Shard controller: decides which group holds which shard. It corresponds to the `shardctrler` lab
of MIT's 6.824 (`shardmaster` in older years).

The configurations are keys in a small replicated store of their own. A change reads the newest
configuration, computes the next, and writes it in a transaction that succeeds only if the newest is
unchanged. So concurrent changes apply one after the other, and a retried change takes effect once.
An existing configuration is never changed.

    key                               value
    shards/newest                     the newest configuration
    shards/NUMBER (16 hex digits)     every configuration
    shards/oldest                     the first configuration, if the controller was rebuilt
    registry                          the identities of the store and of its groups

A value is the body of a `ShardConfiguration` or `Registry` message. The controller's leader adds
the identities of groups to the registry (`engine.shards.admission`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Unpack

from engine.arguments import as_integer, as_list, as_text, invalid_argument
from engine.closeable import Closeable
from engine.errors import NotFoundError, RefusedError, UsageError
from engine.kv import commands
from engine.kv.client.store import Store, resolve_store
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
from engine.record import Record
from engine.runtime.blocking_client import ClientOptions, as_endpoints
from engine.shards.admin.group_reports import ANSWER_SECONDS, GroupReport, ask_groups
from engine.shards.configurations import (
    assign_shard,
    change_endpoints,
    check_shard,
    join_groups,
    leave_groups,
    rebalance_shards,
    renew_group,
    return_shards,
)
from engine.shards.registry import (
    REGISTRY_KEY,
    RESERVED,
    Registry,
    decode_registry,
    encode_registry,
    new_identity,
)

Change = Callable[[ShardConfiguration], ShardConfiguration]


class CalledOff(Record):
    """Result of `ShardController.call_off`, which cancels shard moves.

    `shards` maps each shard whose move was cancelled to the group at which it stays. `handed_over`
    lists the shards whose moves continue, because their old group has already stopped serving them.
    """

    configuration: ShardConfiguration
    shards: dict[int, int]
    handed_over: tuple[int, ...]


class ShardController(Closeable):
    """Client of the shard controller. It is a context manager and, like a `Store`, can be used from
    several threads and after a fork.

    `cluster` and the options are those of `engine.kv.client.Store`.

    Methods that change the configuration raise OutcomeUnknown if the change may or may not have
    been made. Repeating the call is safe, since a group joins or leaves only once. They raise
    RefusedError if the controller's data has been found to be outdated, because it lacks a
    configuration that a group has adopted.
    """

    def __init__(self, cluster: str | Sequence[str], **options: Unpack[ClientOptions]) -> None:
        self._store = Store(cluster, **options)
        self._group_options: ClientOptions = {**options, "timeout": ANSWER_SECONDS}
        self._group_options["token"] = resolve_store(cluster, options.get("token"))[1]

    def create(
        self,
        shard_count: int,
        controllers: Sequence[str] = (),
        existing_store: Mapping[int, GroupEndpoints] | None = None,
    ) -> ShardConfiguration:
        """Write configuration 0 unless it exists, and return the newest configuration.

        `controllers` are the endpoints at which the replicas of groups reach the controller.
        `existing_store` gives the number and endpoints of a store that becomes the first group and
        starts with all shards. Raises RefusedError if the store already has a different number of
        shards, since that number cannot be changed.
        """
        shard_count = as_integer(shard_count, "shard_count", None)
        controllers = as_endpoints(controllers, "controllers")
        existing_store = None if existing_store is None else _as_groups(existing_store)
        if not 1 <= shard_count <= SHARDS_MAX:
            raise UsageError(f"A store has 1 to {SHARDS_MAX:,} shards, not {shard_count:,}.")
        first = initial_sharding(shard_count, controllers, existing_store)
        registry = Registry(new_identity(os.urandom), {})
        writes = [*configuration_writes(first), registry_write(registry)]
        self._store.txn([_is_unchanged(NEWEST_CONFIGURATION, 0)], writes)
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
        number = as_integer(number, "number", None, None)
        if number >= 0:
            found = self._store.get(configuration_key(number))
            if found is not None:
                return decode_sharding(found.value)
        return self._newest()[0]

    def all_groups(self) -> dict[int, GroupEndpoints]:
        """Return the last endpoints of all groups that have ever joined."""
        groups: dict[int, GroupEndpoints] = {}
        for found in self._store.range(configuration_key(0), configuration_key(1 << 63)):
            groups |= decode_sharding(found.value).groups
        return dict(sorted(groups.items()))

    def registry(self) -> Registry | None:
        """Return the registry, which records the identities of the store and of its groups. For a
        store that release 0.2 has created, return None until its controller and one group have
        been started."""
        return self._registry()[0]

    def next_group_number(self, at_least: int = 1) -> int:
        """Reserve a group number that has never been used, and return it. In a store that has no
        `registry` yet, the number is returned but not reserved; it is taken only when the group
        joins."""
        at_least = as_integer(at_least, "at_least", None)
        self._newest()  # raises NotFoundError for another store
        while True:
            registry, revision = self._registry()
            used = [at_least - 1, *self.all_groups(), *(registry.groups if registry else ())]
            group = max(used) + 1
            if registry is None:
                return group
            write = registry_write(registry.with_group(group, RESERVED))
            if self._store.txn([_is_unchanged(REGISTRY_KEY, revision)], [write]).succeeded:
                return group

    def join(self, groups: Mapping[int, GroupEndpoints]) -> ShardConfiguration:
        """Add groups, distribute the shards evenly, and return the new configuration.

        A group that has already joined only gets its endpoints updated. If nothing changes, the
        current configuration is returned.

        Raises RefusedError if a number was used before by a group other than the one that answers
        at the given endpoints. If no group answers there, the join succeeds, and the controller
        refuses a wrong group when it starts.
        """
        groups = _as_groups(groups)
        self._check_identities(groups)
        return self._change(lambda now: join_groups(now, groups))

    def _check_identities(self, groups: Mapping[int, GroupEndpoints]) -> None:
        registry, current = self.registry(), self.query().groups
        used = {
            group: endpoints.clients
            for group, endpoints in groups.items()
            if registry and registry.identity_of(group) and current.get(group) != endpoints
        }
        for group, report in (ask_groups(used, **self._group_options) if used else {}).items():
            # A replica that has just started has not applied its log yet.
            if report and report.identity and not report.is_of(group, registry):
                raise RefusedError(
                    f"Group {group} cannot join, since another group has had its number: give a "
                    "new group the number that `next_group_number` returns."
                )

    def leave(self, groups: Collection[int]) -> ShardConfiguration:
        """Remove groups, distribute their shards over the others, and return the new configuration.
        Raises NotFoundError if one of them is not there."""
        listed = as_list(groups, "groups", "a list of numbers")
        numbers = [as_integer(group, "group", None) for group in listed]
        return self._change(lambda now: leave_groups(now, numbers))

    def move(self, shard: int, group: int) -> ShardConfiguration:
        """Assign a shard to a group, and return the new configuration. A later `join` or `leave`
        may move it again. Raises NotFoundError, or UsageError for a shard that does not exist."""
        shard, group = as_integer(shard, "shard", None), as_integer(group, "group", None)
        return self._change(lambda now: assign_shard(now, shard, group))

    def rebalance(self) -> ShardConfiguration:
        """Distribute the shards evenly again, after `move`, and return the configuration."""
        return self._change(rebalance_shards)

    def set_endpoints(
        self, groups: Mapping[int, GroupEndpoints], controllers: Sequence[str] = ()
    ) -> ShardConfiguration:
        """Publish the endpoints of groups or of the controller after their replicas have changed,
        and return the configuration. No shard moves, and groups that have left are ignored."""
        groups, endpoints = _as_groups(groups), as_endpoints(controllers, "controllers")
        return self._change(lambda now: change_endpoints(now, groups, endpoints))

    def call_off(self, shard: int | None = None) -> CalledOff:
        """Cancel the move of one shard, or by default all moves. A move can be cancelled until the
        old group has handed the shard over.

        The shard is assigned back to the group that serves it; if that group has left, it joins
        again. The target group need not be running. Raises UsageError for a `shard` that does not
        exist, and RefusedError for one that is not moving or has been handed over.
        """
        shard = None if shard is None else as_integer(shard, "shard", None)
        while True:
            now, revision = self._newest()
            if shard is not None:
                check_shard(now, shard)
            registry, endpoints = self.registry(), self.all_groups()
            _check_conflict(registry)
            clients = {group: one.clients for group, one in endpoints.items()}
            reports = ask_groups(clients, **self._group_options)
            served, frozen = [_holders(reports, registry, state) for state in ("serving", "frozen")]
            wanted = range(len(now.owners)) if shard is None else [shard]
            moving = [one for one in wanted if served.get(one) != now.owners[one]]
            stay = {one: served[one] for one in moving if one in served}
            handed_over = tuple([one for one in moving if one not in stay and one in frozen])
            if shard is not None and not stay:
                raise _call_off_refusal(shard, now.owners[shard], served, frozen)
            following = return_shards(now, stay, endpoints)
            if following is now or self._write(following, revision):
                return CalledOff(following, stay, handed_over)

    def replace_group(
        self, group: int, identity: str, endpoints: GroupEndpoints
    ) -> ShardConfiguration:
        """Give the number of a lost group to a restored group, and return the configuration with
        which the restored group must start. If the lost group ever reaches the controller again, it
        stops serving permanently. Raises NotFoundError or RefusedError."""
        group, identity = as_integer(group, "group", None), as_text(identity, "identity")
        endpoints = _as_group_endpoints(endpoints)
        if group not in self.all_groups():
            raise NotFoundError(f"The store has never had a group {group}.")
        while True:
            (now, revision), (registry, registered) = self._newest(), self._registry()
            _check_conflict(registry)
            if registry is None:
                raise RefusedError(
                    "The store has no identities yet: start its controller and a group with this "
                    "release first."
                )
            retired = {*registry.retired, registry.identity_of(group)} - {"", identity}
            registry = registry.with_group(group, identity)._replace(retired=tuple(sorted(retired)))
            following = renew_group(now, group, endpoints)
            unchanged = [
                _is_unchanged(NEWEST_CONFIGURATION, revision),
                _is_unchanged(REGISTRY_KEY, registered),
            ]
            writes = [*configuration_writes(following), registry_write(registry)]
            if self._store.txn(unchanged, writes).succeeded:
                return following

    # --- storage ----------------------------------------------------------------------------------

    def _newest(self) -> tuple[ShardConfiguration, int]:
        """Return the newest configuration and the revision at which it was written."""
        found = self._store.get(NEWEST_CONFIGURATION)
        if found is None:
            raise NotFoundError("This is not the controller of a sharded store.")
        return decode_sharding(found.value), found.modified

    def _registry(self) -> tuple[Registry | None, int]:
        """Return the registry of group identities and the revision at which it was written; (None,
        0) if there is none."""
        found = self._store.get(REGISTRY_KEY)
        return (None, 0) if found is None else (decode_registry(found.value), found.modified)

    def _change(self, change: Change) -> ShardConfiguration:
        """Apply `change` to the newest configuration, store the result and return it. If another
        client changes the configuration first, start over from that one."""
        _check_conflict(self.registry())
        while True:
            now, revision = self._newest()
            following = change(now)
            if following is now or self._write(following, revision):
                return following

    def _write(self, configuration: ShardConfiguration, revision: int) -> bool:
        """Store a configuration, unless the newest configuration has changed since it was read at
        `revision`. Return whether it was stored."""
        unchanged = _is_unchanged(NEWEST_CONFIGURATION, revision)
        return self._store.txn([unchanged], configuration_writes(configuration)).succeeded

    def close(self) -> None:
        """Close the connections."""
        self._store.close()


def _as_groups(groups: Mapping[int, GroupEndpoints]) -> dict[int, GroupEndpoints]:
    if not isinstance(groups, Mapping):
        raise invalid_argument("groups", "a dict of numbers and `GroupEndpoints`", groups)
    return {as_integer(at, "group", None): _as_group_endpoints(one) for at, one in groups.items()}


def _as_group_endpoints(endpoints: GroupEndpoints) -> GroupEndpoints:
    if not isinstance(endpoints, GroupEndpoints):
        raise invalid_argument("endpoints", "`GroupEndpoints`", endpoints)
    clients, peers = endpoints
    return GroupEndpoints(as_endpoints(clients, "clients"), as_endpoints(peers, "peers"))


def _is_unchanged(key: bytes, revision: int) -> commands.Command:
    return commands.compare(key, commands.MOD, commands.EQUAL, revision)


def configuration_writes(configuration: ShardConfiguration) -> list[commands.Command]:
    """Return the writes that store a configuration in the controller's store, both under its number
    and as the newest one."""
    keys = NEWEST_CONFIGURATION, configuration_key(configuration.number)
    return [commands.put(key, encode_sharding(configuration)) for key in keys]


def registry_write(registry: Registry) -> commands.Command:
    """Return the write that stores the registry of group identities in the controller's store."""
    return commands.put(REGISTRY_KEY, encode_registry(registry))


def _check_conflict(registry: Registry | None) -> None:
    if registry is not None and registry.conflict:
        raise RefusedError(f"Nothing was changed, since {registry.conflict}.")


def _holders(
    reports: Mapping[int, GroupReport | None], registry: Registry | None, state: str
) -> dict[int, int]:
    """Return a map from each shard that is in `state`, such as "serving", to the group that reports
    it so. Only reports of leaders count, since other replicas may lag behind."""
    return {
        one.shard: group
        for group, report in reports.items()
        if report is not None and report.shards.leads and report.is_of(group, registry)
        for one in report.shards.shards
        if one.state == state
    }


def _call_off_refusal(
    shard: int, owner: int, served: Mapping[int, int], frozen: Mapping[int, int]
) -> RefusedError:
    """Return the error that explains why a shard's move cannot be cancelled: the shard is not
    moving, has been handed over already, or is served by no group that answers."""
    if shard in served:
        return RefusedError(f"Shard {shard} is not moving: group {owner} owns and serves it.")
    if shard in frozen:
        return RefusedError(
            f"Group {frozen[shard]} has handed shard {shard} over, so its move cannot be called "
            "off: it ends when both groups are up."
        )
    return RefusedError(f"No group that answers serves shard {shard}: see `engine shards status`.")
