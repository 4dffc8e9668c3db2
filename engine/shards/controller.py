"""Shard controller: decides which group holds which shard.

The configurations are keys of a small replicated store of their own. A change reads the newest one,
computes the next, and writes it in a transaction that succeeds only if the newest is unchanged; so
concurrent changes follow each other, and a retried change takes effect once. An existing
configuration is never changed.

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
    """Result of `ShardController.call_off`. `shards` has the group at which each shard stays. The
    moves of `handed_over` go on, since no group that answers still serves these shards."""

    configuration: ShardConfiguration
    shards: dict[int, int]
    handed_over: tuple[int, ...]


class ShardController(Closeable):
    """Client of the shard controller, for threads and forks like a `Store`. A context manager.

    `cluster` and the options are those of `engine.kv.client.Store`. Changes raise OutcomeUnknown if
    they may have been made; repeating them is safe, since a group joins or leaves only once. They
    raise RefusedError if a group has shown that this controller is an old copy.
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
        """Write configuration 0 unless there is one, and return the newest.

        `controllers` are the controller's endpoints for the replicas of groups. An existing store
        becomes the first group, which has all shards. Raises RefusedError if there is another
        number of shards already, which cannot be changed.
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
        """Return the identities of the store and of its groups. A store of an earlier release has
        none until its controller and one group are upgraded."""
        return self._registry()[0]

    def next_group_number(self, at_least: int = 1) -> int:
        """Reserve a number that no group has had, and return it. Without a `registry` the number is
        not reserved before the group joins."""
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

        A group that is there already only gets its new endpoints. Without any change, the current
        configuration is returned. Raises RefusedError if another group answers than the one that
        has used the number; if none answers, the controller refuses it when it starts.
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
        """Call off the move of a shard, by default all moves, unless it has been handed over.

        The shard is assigned to the group that serves it, which joins again if it has left. The
        target need not answer. Raises UsageError, or RefusedError for a `shard` that is not moving
        or has been handed over.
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
        """Give the number of a lost group to a restored one, and return the configuration with
        which that one must begin. The lost group stops serving for good if it ever reaches the
        controller again. Raises NotFoundError or RefusedError."""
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
        """Return the registry and the revision at which it was written."""
        found = self._store.get(REGISTRY_KEY)
        return (None, 0) if found is None else (decode_registry(found.value), found.modified)

    def _change(self, change: Change) -> ShardConfiguration:
        """Apply a change to the newest configuration, again if another change comes first."""
        _check_conflict(self.registry())
        while True:
            now, revision = self._newest()
            following = change(now)
            if following is now or self._write(following, revision):
                return following

    def _write(self, configuration: ShardConfiguration, revision: int) -> bool:
        """Write a configuration if the newest is still that of `revision`; return whether it is."""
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
    """Return the writes that store the newest configuration."""
    keys = NEWEST_CONFIGURATION, configuration_key(configuration.number)
    return [commands.put(key, encode_sharding(configuration)) for key in keys]


def registry_write(registry: Registry) -> commands.Command:
    """Return the write that stores the registry."""
    return commands.put(REGISTRY_KEY, encode_registry(registry))


def _check_conflict(registry: Registry | None) -> None:
    if registry is not None and registry.conflict:
        raise RefusedError(f"Nothing was changed, since {registry.conflict}.")


def _holders(
    reports: Mapping[int, GroupReport | None], registry: Registry | None, state: str
) -> dict[int, int]:
    """Return the group that has each shard in a state. Only leaders count, since other replicas may
    lag behind."""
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
    """Return the error for a shard that no other group than its owner serves."""
    if shard in served:
        return RefusedError(f"Shard {shard} is not moving: group {owner} owns and serves it.")
    if shard in frozen:
        return RefusedError(
            f"Group {frozen[shard]} has handed shard {shard} over, so its move cannot be called "
            "off: it ends when both groups are up."
        )
    return RefusedError(f"No group that answers serves shard {shard}: see `engine shards status`.")
