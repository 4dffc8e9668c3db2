"""Write operations: one function for each write command.

The arguments are well-formed, and `delete_expired_keys` has run. An operation returns its answer,
and changes nothing unless that is OK.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from engine.kv import commands
from engine.kv.commands import Answer, Command
from engine.kv.state.effects import apply_effects
from engine.kv.state.leases import CLIENT_LEASE_ID_MAX, TTL_MS_MAX
from engine.kv.state.limits import with_changes
from engine.kv.state.live_range import LiveRange
from engine.kv.state.past_reads import hold
from engine.kv.state.store_state import EXPIRE_KEYS_MAX, Arguments, StoreState
from engine.kv.state.usage import LEASE_OVERHEAD

_VALUE_POSITIONS = commands.operations_with("value")
_ADDITION_POSITIONS = commands.operations_with("addition")
_KEY_OPERATIONS = commands.operations_with("key")


def delete_expired_keys(state: StoreState, command: Command) -> None:
    """Before a write runs, delete the expired keys among those that it refers to. Each deletion
    gets a revision of its own."""
    for key in _named_keys(command):
        if state.is_key_expired(key):
            state.remove(state.revision + 1, key)


def _named_keys(command: Command) -> Iterator[bytes]:
    if command[0] == commands.TXN:
        yield from [compare[0] for compare in command[1]]
    elif command[0] == commands.EFFECTS:
        yield from [write[0] for write in command[3]]
    yield from [one[1] for one in commands.operations_in(command) if one[0] in _KEY_OPERATIONS]


def value_bytes_after(state: StoreState, command: Command) -> int | None:
    """Return the size of the value that a command would store, or None if it stores none."""
    if position := _VALUE_POSITIONS.get(command[0]):
        return len(command[position])
    if position := _ADDITION_POSITIONS.get(command[0]):
        return state.key_table.value_bytes(command[1]) + len(command[position])
    return None


def reject_reason(
    state: StoreState,
    key: bytes,
    value_bytes: int,
    lease: int,
    reserved_bytes: int = 0,
    new_lease_keys: int = 0,
) -> Answer | None:
    """Check a write of `value_bytes` bytes to `key` against the limits and its lease. Return the
    error answer, or None if the write is allowed.

    In a transaction, `reserved_bytes` is the space that earlier operations need, and
    `new_lease_keys` the number of keys that they attach to the same lease.
    """
    limits = state.limits
    if len(key) > limits.key_bytes:
        return commands.TOO_LARGE, "key"
    if value_bytes > limits.value_bytes:
        return commands.TOO_LARGE, "value"
    old_lease = state.key_table.head(key).lease
    if lease not in (0, commands.KEEP_LEASE):
        if state.active_lease(lease) is None:
            return commands.NOT_FOUND, state.revision
        key_count = state.leases.key_count(lease) + new_lease_keys
        if old_lease != lease and key_count >= limits.lease_keys:
            return commands.TOO_MANY, "lease"
    new_lease = old_lease if lease == commands.KEEP_LEASE else lease
    growth = state.growth(key, value_bytes, new_lease)
    if growth > 0 and state.size + reserved_bytes + growth > limits.state_bytes:
        return commands.TOO_LARGE, "space"
    return None


def wrong_kind(state: StoreState, key: bytes) -> Answer | None:
    """Return the WRONG_KIND answer if `key` holds a container instead of a string, otherwise
    None."""
    kind = state.key_table.head(key).kind
    return (commands.WRONG_KIND, state.revision, kind) if kind else None


def put(state: StoreState, arguments: Arguments) -> Answer:
    key, value, lease = arguments
    rejection = reject_reason(state, key, len(value), lease)
    return rejection or apply_put(state, state.revision + 1, arguments)


def apply_put(state: StoreState, revision: int, arguments: Arguments) -> Answer:
    """Carry out a put that has passed the checks of `reject_reason`."""
    key, value, lease = arguments
    if lease == commands.KEEP_LEASE:
        lease = state.key_table.head(key).lease
    version = state.put(revision, key, value, lease)
    return commands.OK, state.revision, version


def put_with_ttl(state: StoreState, arguments: Arguments) -> Answer:
    """Write a key, and attach it to a new lease that ends after `ttl`. The limit on the number of
    leases does not apply here. Instead, if the key had no lease before, the new lease's memory must
    fit in the quota."""
    key, value, ttl = arguments
    if not 0 < ttl <= TTL_MS_MAX:
        return commands.INVALID, "ttl"
    if rejection := reject_reason(state, key, len(value), commands.KEEP_LEASE):
        return rejection
    if not state.key_table.head(key).lease:
        growth = state.growth(key, len(value), True) + LEASE_OVERHEAD
        if growth > 0 and state.size + growth > state.limits.state_bytes:
            return commands.TOO_LARGE, "space"
    state.adopt_group_level()
    lease = state.grant_own_lease(ttl, 0)
    return *apply_put(state, state.revision + 1, (key, value, lease)), lease


def append(state: StoreState, arguments: Arguments) -> Answer:
    key, value = arguments
    size = state.key_table.value_bytes(key) + len(value)
    rejection = wrong_kind(state, key) or reject_reason(state, key, size, commands.KEEP_LEASE)
    return rejection or apply_append(state, state.revision + 1, arguments)


def apply_append(state: StoreState, revision: int, arguments: Arguments) -> Answer:
    """Carry out an append that has passed the checks of `wrong_kind` and `reject_reason`."""
    key, value = arguments
    joined = (state.key_table.value(key) or b"") + value
    version = state.put(revision, key, joined, state.key_table.head(key).lease)
    return commands.OK, state.revision, version, len(joined)


def delete(state: StoreState, arguments: Arguments) -> Answer:
    return apply_delete(state, state.revision + 1, arguments)


def apply_delete(state: StoreState, revision: int, arguments: Arguments) -> Answer:
    deleted = state.remove(revision, arguments[0])
    return commands.OK, state.revision, int(deleted)


def range_reject_reason(state: StoreState, arguments: Arguments) -> Answer | None:
    """Return the TOO_MANY answer if a range has too many keys to delete, otherwise None. A range is
    deleted atomically, so a large one would block the replica for too long."""
    is_too_long = LiveRange(state, *arguments).count > commands.ROWS_MAX
    return (commands.TOO_MANY, "range") if is_too_long else None


def delete_range(state: StoreState, arguments: Arguments) -> Answer:
    rejection = range_reject_reason(state, arguments)
    return rejection or apply_delete_range(state, state.revision + 1, arguments)


def apply_delete_range(state: StoreState, revision: int, arguments: Arguments) -> Answer:
    """Carry out a range deletion that has passed the check of `range_reject_reason`."""
    live = LiveRange(state, *arguments)
    keys = list(live.keys(live.count))
    for key in keys:
        state.remove(revision, key)
    return commands.OK, state.revision, len(keys)


# --- conditional puts -----------------------------------------------------------------------------


def compare_failed(state: StoreState, key: bytes) -> Answer:
    """Return the COMPARE_FAILED answer to a conditional write of `key`, with the key's current
    revision and version."""
    head = state.key_table.head(key)
    return commands.COMPARE_FAILED, state.revision, head.mod, head.version


def cas_value(state: StoreState, arguments: Arguments) -> Answer:
    key, expected, value, lease = arguments
    if expected is not None and (rejection := wrong_kind(state, key)):
        return rejection
    if state.key_table.value(key) != expected:
        return compare_failed(state, key)
    return put(state, (key, value, lease))


def cas_revision(state: StoreState, arguments: Arguments) -> Answer:
    key, expected, value, lease = arguments
    if state.key_table.head(key).mod != expected:
        return compare_failed(state, key)
    return put(state, (key, value, lease))


def put_version(state: StoreState, arguments: Arguments) -> Answer:
    key, value, version = arguments
    current = state.key_table.head(key).version
    if current == 0 and version > 0:
        return commands.NOT_FOUND, state.revision
    if current != version:
        return compare_failed(state, key)
    return put(state, (key, value, 0))


# --- leases ---------------------------------------------------------------------------------------


def lease_grant(state: StoreState, arguments: Arguments) -> Answer:
    ttl, lease = arguments
    leases = state.leases
    if not 0 < ttl <= TTL_MS_MAX:
        return commands.INVALID, "ttl"
    if lease > CLIENT_LEASE_ID_MAX:
        return commands.INVALID, "lease"
    if lease in leases.rows:
        return commands.REFUSED, "lease"
    if state.limited_leases >= state.limits.leases:
        return commands.TOO_MANY, "leases"
    return commands.OK, state.revision, leases.grant(lease, ttl, state.time).id, ttl


def lease_revoke(state: StoreState, arguments: Arguments) -> Answer:
    """Revoke a lease and delete its keys. If it has more than `EXPIRE_KEYS_MAX`, the following log
    entries delete the rest."""
    lease = state.active_lease(arguments[0])
    if lease is None:
        return commands.NOT_FOUND, state.revision
    if lease.id in state.leases.released:
        state.leases.bring_back(lease.id)
    state.leases.revoke(lease)
    deleted = state.end_lease(lease, EXPIRE_KEYS_MAX)
    state.expired_keys.add_lease(state.leases, lease.id)
    return commands.OK, state.revision, deleted


def lease_keep_alive(state: StoreState, arguments: Arguments) -> Answer:
    """Renew a lease. A lease that was created for one key's ttl, and has since lost that key, can
    be renewed too. It becomes an ordinary lease, which exists without keys and counts against the
    limit on leases."""
    lease = state.active_lease(arguments[0])
    if lease is None:
        return commands.NOT_FOUND, state.revision
    if lease.id in state.leases.released:
        if state.limited_leases >= state.limits.leases:
            return commands.TOO_MANY, "leases"
        state.leases.bring_back(lease.id)
    state.leases.keep_alive(lease, state.time)
    return commands.OK, state.revision, lease.ttl


def expire(state: StoreState, arguments: Arguments) -> Answer:
    """Carry out EXPIRE: record that a Unix time has passed, which ends all leases with a Unix
    deadline up to then."""
    rows = state.row_table
    if rows.has_deadline_by(arguments[0]):
        state.adopt_group_level()
        rows.set_passed(min(arguments[0], commands.TIME_MAX))
        state.expire_leases()
    return commands.OK, state.revision


# --- configuration --------------------------------------------------------------------------------


def configure(state: StoreState, arguments: Arguments) -> Answer:
    limits = with_changes(state.limits, arguments[0])
    if limits is None:
        return commands.INVALID, "limits"
    state.limits = limits
    return commands.OK, state.revision


def compact(state: StoreState, arguments: Arguments) -> Answer:
    if arguments[0] > state.revision:
        return commands.INVALID, "revision"
    state.trim_history()
    state.history.compact(arguments[0])
    state.replaced.compact(arguments[0])
    return commands.OK, state.revision, state.history.compacted


def scan(state: StoreState, arguments: Arguments) -> Answer:
    """Carry out SCAN: open, advance or close a scan on all replicas."""
    state.adopt_group_level()
    return hold(state, arguments)


def end_session(state: StoreState, _: Arguments) -> Answer:
    """Return OK for END_SESSION. The session itself is ended by the caller, when it stores this
    answer in the session table."""
    return commands.OK, state.revision


WRITE_HANDLERS: dict[int, Callable[[StoreState, Arguments], Answer]] = {
    commands.PUT: put,
    commands.APPEND: append,
    commands.DELETE: delete,
    commands.DELETE_RANGE: delete_range,
    commands.CAS_VALUE: cas_value,
    commands.CAS_REVISION: cas_revision,
    commands.PUT_VERSION: put_version,
    commands.LEASE_GRANT: lease_grant,
    commands.LEASE_REVOKE: lease_revoke,
    commands.LEASE_KEEP_ALIVE: lease_keep_alive,
    commands.CONFIGURE: configure,
    commands.COMPACT: compact,
    commands.END_SESSION: end_session,
    commands.EFFECTS: apply_effects,
    commands.PUT_TTL: put_with_ttl,
    commands.EXPIRE: expire,
    commands.SCAN: scan,
}
"""Handlers of all write commands except transactions (`txn`)."""
TXN_WRITE_HANDLERS: dict[int, Callable[[StoreState, int, Arguments], Answer]] = {
    commands.PUT: apply_put,
    commands.APPEND: apply_append,
    commands.DELETE: apply_delete,
    commands.DELETE_RANGE: apply_delete_range,
}
"""Handlers of the writes inside a transaction, by op code. They run after the whole transaction has
passed its checks, and all receive the same revision."""
