"""Proof that a watch has missed nothing, from the keys instead of the event history.

Under heavy writes the history covers a fraction of a second, less than a watch may need to resume
on another replica. Such a watch continues if its range has not changed in the compacted gap.
"""

from __future__ import annotations

from engine.kv.state.event_history import Compacted
from engine.kv.state.key_table import unpack_head
from engine.kv.state.old_revisions import changed_records
from engine.kv.state.store_state import StoreState

KEYS_MAX = 10_000
"""Maximum number of keys in a range that is examined."""


def unchanged_until(state: StoreState, after: int, start: bytes, end: bytes | None) -> int:
    """Return a revision up to which a range has certainly not changed since `after`: the current
    one, the last compacted one, or `after` itself."""
    table, deletions, compacted = state.key_table, state.history.deletions, state.history.compacted
    modified = {key: table.head(key).mod for key in table.keys_at(*table.positions(start, end))}
    is_unwritten = max(modified.values(), default=0) <= after
    if is_unwritten and not deletions.may_include(start, end, after, state.revision):
        return state.revision
    if after >= compacted or deletions.may_include(start, end, after, compacted):
        return after
    try:
        changed = changed_records(state, compacted, start, end)
    except Compacted:
        return after
    modified |= {key: unpack_head(record).mod if record else 0 for key, record in changed.items()}
    return compacted if max(modified.values(), default=0) <= after else after
