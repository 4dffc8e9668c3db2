"""Records of keys at an earlier revision, within the event history.

Events contain only new records. So `StoreState.replaced` keeps the record that each event has
overwritten or deleted. A key had, at a revision, the first record that was replaced after it, or
else its current one; if that record was written later, the key did not exist.

Replaced records are not replicated state: they are in no snapshot, no digest and no answer to a
write. So replicas may differ in the revisions that they refuse, but never in a value.
"""

from __future__ import annotations

from contextlib import suppress
from operator import indexOf, itemgetter

from engine.kv.state.event_history import DELETE, Compacted, HistoryEvent, matches
from engine.kv.state.key_table import HEAD, unpack_head
from engine.kv.state.store_state import StoreState

EVENTS_MAX = 1 << 16
"""Maximum number of events that a read looks back, so that a long history cannot block the
replica."""
UNKNOWN = b""
"""Replaced record that was written before the history of the snapshot that was restored."""


def changed_records(
    state: StoreState, revision: int, start: bytes, end: bytes | None
) -> dict[bytes, bytes | None]:
    """Return the keys of a range that have changed since a revision, each with the record that it
    had, or None if it did not exist. Raises Compacted with the oldest revision of this range that
    can be read."""
    history = state.history
    oldest = max(history.compacted, state.replaced.compacted)
    if len(history) > EVENTS_MAX:
        oldest = max(oldest, history.events[-EVENTS_MAX - 1][0])
    since = max(revision, oldest)
    if end is None:
        changed = _first_replaced_of_key(state, since, start)
    else:
        changed = _first_replaced_of_range(state, since, start, end)
    lost = [event[0] for event in changed.values() if event and event[3] == UNKNOWN]
    if lost or revision < oldest:
        raise Compacted(max(lost, default=oldest))
    return {
        key: event[3] if event and HEAD.unpack_from(event[3])[1] <= revision else None
        for key, event in changed.items()
    }


def _first_replaced_of_key(
    state: StoreState, revision: int, key: bytes
) -> dict[bytes, HistoryEvent | None]:
    """Do the same as `_first_replaced_of_range` for one key, without a loop in Python."""
    modified = state.key_table.head(key).mod
    if 0 < modified <= revision:
        return {}
    later = state.replaced.events[state.replaced.position_after(revision) :]
    with suppress(ValueError):
        return {key: later[indexOf(map(itemgetter(2), later), key)]}
    return {key: None}


def _first_replaced_of_range(
    state: StoreState, revision: int, start: bytes, end: bytes
) -> dict[bytes, HistoryEvent | None]:
    """Return the keys that have changed after a revision, each with the first of its records that
    was replaced since, or None if it was only created."""
    history, replaced = state.history, state.replaced
    events = history.events[history.position_after(revision) :]
    first: dict[bytes, HistoryEvent | None] = {
        event[2]: None for event in events if matches(event[2], start, end)
    }
    for event in reversed(replaced.events[replaced.position_after(revision) :]):
        if event[2] in first:
            first[event[2]] = event
    return first


def rebuild_replaced(state: StoreState) -> None:
    """Derive the replaced records from the events of a snapshot."""
    latest: dict[bytes, bytes] = {}
    replaced: list[HistoryEvent] = []
    for revision, kind, key, record in state.history.events[state.history.head :]:
        if kind == DELETE or unpack_head(record).version > 1:
            replaced.append((revision, kind, key, latest.get(key, UNKNOWN)))
        latest[key] = record
    state.replaced.restore(replaced)
    state.replaced.compacted = state.history.compacted
