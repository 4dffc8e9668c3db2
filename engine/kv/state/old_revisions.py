"""Records of keys at an earlier revision, within the event history.

Events contain only new records. So `StoreState.replaced` keeps the record that each event has
overwritten or deleted. To find a key's record at revision R, take the first of its records that was
replaced after R, or its current record if none was. If that record was itself written after R, the
key did not exist at R.

Replaced records are not replicated state: they are in no snapshot, no digest and no answer to a
write. So replicas may differ in the revisions that they refuse, but never in a value.
"""

from __future__ import annotations

from engine.kernels.kv_put import ReplacedRecords
from engine.kv.state.event_history import DELETE, Compacted, matches
from engine.kv.state.key_table import HEAD, unpack_head
from engine.kv.state.store_state import StoreState

EVENTS_MAX = 1 << 16
"""Maximum number of events that a read at an earlier revision goes back, so that a long history
cannot block the replica."""
UNKNOWN = b""
"""Placeholder for an overwritten record whose content is unknown, because it is older than the
event history in the snapshot from which the state was restored."""

FirstReplaced = dict[bytes, tuple[int, bytes, bytes] | None]


def changed_records(
    state: StoreState, revision: int, start: bytes, end: bytes | None
) -> dict[bytes, bytes | None]:
    """Return the keys of a range that have changed since `revision`, each with its record at that
    revision, or None if it did not exist then. Raises Compacted, with the oldest revision at which
    this range can be read."""
    history = state.history
    oldest = max(history.compacted, state.replaced.compacted)
    if len(history) > EVENTS_MAX:
        oldest = max(oldest, history.events[-EVENTS_MAX - 1][0])
    since = max(revision, oldest)
    if end is None:
        changed = _first_replaced_of_key(state, since, start)
    else:
        changed = _first_replaced_of_range(state, since, start, end)
    lost = [row[0] for row in changed.values() if row and row[2] == UNKNOWN]
    if lost or revision < oldest:
        raise Compacted(max(lost, default=oldest))
    return {
        key: row[2] if row and HEAD.unpack_from(row[2])[1] <= revision else None
        for key, row in changed.items()
    }


def _first_replaced_of_key(state: StoreState, revision: int, key: bytes) -> FirstReplaced:
    """Return {} if `key` exists and is unchanged since `revision`. Otherwise return {key: the first
    of its records that was overwritten or deleted after `revision`}, with None if there is no such
    record. This is `_first_replaced_of_range` for a single key, but faster."""
    modified = state.key_table.head(key).mod
    return {} if 0 < modified <= revision else {key: state.replaced.first_after(revision, key)}


def _first_replaced_of_range(
    state: StoreState, revision: int, start: bytes, end: bytes
) -> FirstReplaced:
    """Return the keys that have changed after a revision, each with the first of its records that
    was replaced since, or None if it was only created."""
    events = state.history.events[state.history.position_after(revision) :]
    first: FirstReplaced = {event[2]: None for event in events if matches(event[2], start, end)}
    for row in reversed(state.replaced.after(revision)):
        if row[1] in first:
            first[row[1]] = row
    return first


def rebuild_replaced(state: StoreState) -> None:
    """Rebuild `state.replaced`, the records that each event overwrote or deleted, from the event
    history after a snapshot was loaded."""
    latest: dict[bytes, bytes] = {}
    replaced = state.replaced = ReplacedRecords()
    for revision, kind, key, record in state.history.events[state.history.head :]:
        if kind == DELETE or unpack_head(record).version > 1:
            replaced.add(revision, key, latest.get(key, UNKNOWN))
        latest[key] = record
    replaced.compacted = state.history.compacted
