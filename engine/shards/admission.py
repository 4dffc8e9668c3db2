"""Admission: the shard controller's check that a group belongs to its store, without I/O.

A group adopts only the configurations that it receives in an `Admission` message. The controller
refuses a group that belongs to another store, or whose number another group has used. If a group
shows a configuration that the controller does not have, the controller must be an old copy. It then
refuses all groups, since its next configurations would contradict those that they have adopted.

The controller's followers may lag behind, so only its leader treats missing data as a reason to
refuse. The leader changes the registry of identities with transactions that fail if the store has
changed meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable

from engine.kernels.checksum import crc32c
from engine.kv import commands
from engine.kv.format_level import FIRST_LEVEL
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    NO_GROUP,
    ShardConfiguration,
    configuration_key,
    decode_sharding,
    encode_sharding,
)
from engine.kv.state.state_machine import KvStateMachine
from engine.shards.messages import CONVERTING, EMPTY, MEMBER, Admission, GetAdmission
from engine.shards.registry import (
    OLDEST_CONFIGURATION,
    REGISTRY_KEY,
    RESERVED,
    UNKNOWN,
    Registry,
    decode_registry,
    encode_registry,
    new_identity,
)
from engine.wire.codec import DecodeError

REBUILD = "start the right one, or run `engine shards rebuild-controller`"
EMPTY_CONTROLLER = f"the shard controller is empty: {REBUILD}"
FOREIGN_CONTROLLER = f"the shard controller belongs to another store: {REBUILD}"


def configuration_checksum(configuration: ShardConfiguration) -> int:
    """Return a checksum of a configuration. It leaves out the controller's endpoints, because
    groups always receive the newest endpoints, even in an old configuration."""
    return crc32c(encode_sharding(configuration._replace(controllers=())))


def _older_controller(request: GetAdmission) -> str:
    return (
        f"the shard controller lacks configuration {request.adopted} of group {request.group}, so "
        f"it is an old copy: {REBUILD}"
    )


def _number_is_taken(request: GetAdmission) -> str:
    return (
        f"this is not the group that has the number {request.group} in the store, but "
        f"{'another' if request.stage == MEMBER else 'a new'} one: start that group with its own "
        f"data, or replace it with `engine shards restore --group {request.group:d}`"
    )


class ControllerStore:
    """View of a replica's key/value store as that of the shard controller: it reads the
    configurations and the registry of group identities, and decides which groups are admitted. In a
    store that is not a controller it finds neither."""

    def __init__(self, machine: KvStateMachine, random_bytes: Callable[[int], bytes]) -> None:
        self._machine, self._random_bytes = machine, random_bytes
        self._inherited = -1
        """Number of the newest configuration that groups may have adopted before the controller
        began to check their identities; -1 if there is none."""

    # --- contents ---------------------------------------------------------------------------------

    def configuration(self, wanted: int) -> ShardConfiguration | None:
        """Return configuration number `wanted`, or the newest one for -1; None if it does not
        exist. A rebuilt controller lacks the early configurations, and returns its oldest one
        instead."""
        newest = self._stored(NEWEST_CONFIGURATION)
        if wanted < 0 or newest is None:
            return newest
        found = self._stored(configuration_key(wanted))
        if found is None and wanted < newest.number:
            found = self._stored(OLDEST_CONFIGURATION)
        # A group that catches up must not turn to replicas of the controller that were replaced.
        return None if found is None else found._replace(controllers=newest.controllers)

    def _stored(self, key: bytes) -> ShardConfiguration | None:
        body = self._machine.key_table.value(key)
        try:
            return None if body is None else decode_sharding(body)
        except DecodeError:  # not the store of a controller
            return None

    def registry(self) -> Registry | None:
        """Return the registry of group identities; None if this store has none."""
        body = self._machine.key_table.value(REGISTRY_KEY)
        try:
            return None if body is None else decode_registry(body)
        except DecodeError:  # not the store of a controller
            return None

    @property
    def admits_groups(self) -> bool:
        """Return whether the controller checks a group's identity before it sends a configuration.
        It does not while it is at the first format level, which has no group identities.
        """
        return self._machine.format_level > FIRST_LEVEL or self.registry() is not None

    def note_inherited_configurations(self) -> None:
        """Remember the number of the newest configuration, as the last one that groups may have
        adopted without a check of their identity. If the controller has no registry of group
        identities yet, it later creates one that lists the groups of all configurations up to this
        one.

        Call this after a restart, an election and a change of the format level.
        """
        newest = self._stored(NEWEST_CONFIGURATION)
        self._inherited = -1 if newest is None else newest.number

    # --- admission --------------------------------------------------------------------------------

    def admit(self, request: GetAdmission, *, leads: bool) -> Admission | commands.Command | None:
        """Decide on a group's request to be accepted as a member of this store and to get its next
        configuration.

        Return the `Admission` to send, or a transaction that updates the recorded group identities
        and must be applied before the request can be answered, or None to send no answer. `leads`
        is True on a leader that has applied all entries of earlier terms.
        """
        newest, registry = self._stored(NEWEST_CONFIGURATION), self.registry()
        if newest is not None and registry is not None:
            return self._check(request, newest, registry, leads=leads)
        if not leads:
            return None
        if newest is None:
            # A new group may ask before `ShardController.create` has run; it just has to wait.
            is_waiting = not request.store and request.adopted < 0
            return None if is_waiting else Admission(request.identity, EMPTY_CONTROLLER)
        if request.store:
            return Admission(request.identity, _older_controller(request))
        return self._write(self._first_registry()) if self.admits_groups else None

    def _first_registry(self) -> Registry:
        """Return the initial registry of group identities for a store that was created by a release
        without them. It has a new identity for the store, and marks each group number used so far
        as taken by a group of unknown identity."""
        inherited = [self.configuration(number) for number in range(self._inherited + 1)]
        used = sorted({group for one in inherited if one for group in one.groups})
        return Registry(new_identity(self._random_bytes), dict.fromkeys(used, UNKNOWN))

    def _check(
        self, request: GetAdmission, newest: ShardConfiguration, registry: Registry, *, leads: bool
    ) -> Admission | commands.Command | None:
        """Check a group's request against the newest configuration and the registry of identities.
        Return the `Admission` to send, a transaction to apply first, or None for no answer."""
        identity, entry = request.identity, registry.groups.get(request.group, RESERVED)
        if request.store not in ("", registry.store) or request.shard_count != len(newest.owners):
            return Admission(identity, FOREIGN_CONTROLLER)
        if identity in registry.retired:
            return Admission(identity, _number_is_taken(request), registry)
        if not self._may_have_number(request, newest, entry):
            return Admission(identity, _number_is_taken(request)) if leads else None
        if registry.conflict:
            return Admission(identity, registry.conflict)
        if not self._has_configuration_of(request, newest):
            reason = _older_controller(request)
            if not leads:
                return None
            if request.store:  # otherwise the group may be a foreign one
                return self._write(registry._replace(conflict=reason))
            return Admission(identity, reason)
        if request.stage == CONVERTING:
            return Admission(identity) if leads else None
        if entry != (identity or UNKNOWN):
            claimed = registry.with_group(request.group, identity or UNKNOWN)
            return self._write(claimed) if leads else None
        return Admission(identity, "", registry, self.configuration(request.adopted + 1))

    def _may_have_number(
        self, request: GetAdmission, newest: ShardConfiguration, entry: str
    ) -> bool:
        """Return whether the requesting group is entitled to the group number that it claims.
        `entry` is what the shard controller has recorded for that number: a group's random
        identity, `RESERVED` (handed out but not claimed yet) or `UNKNOWN` (used by a group without
        an identity)."""
        if entry == UNKNOWN:
            return request.stage == MEMBER
        if entry != RESERVED or request.stage == MEMBER:
            return entry in (request.identity, RESERVED)
        # Configuration 0 gives shards only to a store that has them already.
        first = self._stored(configuration_key(0))
        had_shards = first is not None and request.group in first.owners
        if request.stage == EMPTY:
            return not had_shards
        return had_shards or set(newest.owners) <= {request.group, NO_GROUP}

    def _has_configuration_of(self, request: GetAdmission, newest: ShardConfiguration) -> bool:
        """Return whether the configuration that the requesting group has adopted, if any, fits this
        controller's history. It must equal the stored one of the same number, or be older than all
        stored ones."""
        stored = self._stored(configuration_key(max(request.adopted, 0)))
        if request.adopted < 0 or stored is None:
            return request.adopted < newest.number
        return configuration_checksum(stored) == request.checksum

    def _write(self, registry: Registry) -> commands.Command:
        """Return a transaction that stores `registry`, on condition that the stored registry and
        the newest configuration have not changed meanwhile."""
        value = self._machine.key_table.value
        unchanged = [
            commands.compare(key, commands.VALUE, commands.EQUAL, value(key))
            for key in (NEWEST_CONFIGURATION, REGISTRY_KEY)
        ]
        return commands.txn(unchanged, [commands.put(REGISTRY_KEY, encode_registry(registry))])
