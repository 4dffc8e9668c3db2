"""The EFFECTS operation, which atomically applies the changes of Redis commands that the leader has
run.

The log has no Redis commands, only what they did. So new commands and corrected replies never
change its format. Even the effects of a deposed leader are safe, because they apply only if
everything that the commands have read is unchanged, and if the session table shows that their
requests are not duplicates. Grammar::

    arguments = guards counts writes answers messages growth
    guards    = [[key, …], [mod, …]]          last revision of each key that was read; 0 if absent
    counts    = [[start, end, count, revision?], …]    number of keys in each range that was listed
    writes    = [[key, kind, value, ttl, at, [row, …], [value|nil, …], ranges?], …]
    ranges    = [[start, end, value|nil], …]
    answers   = [[session, sequence, answer], …]
    messages  = [[channel, message], …]

In a write, the value nil deletes the key, and the kind `KEEP_VALUE` changes only its expiry. `ttl`
is 0 for no lease, -1 to keep the lease, or else the milliseconds of a new lease that belongs to the
key. If `at` is set, the new lease also ends at that Unix time. Rows are those of
`engine.kv.containers`, and the value nil deletes a row; the write of a packed container lists no
rows. All writes share one revision. `growth` is the number of bytes that they add, for the quota.
Messages are published, and not stored.

The optional fields need format level 4. No key of a listed range may have been created after
`revision`. The `ranges` of rows are removed before the other rows are written: see
`engine.kv.state.row_table.RowRange`.
"""

from __future__ import annotations

from engine.kv import commands
from engine.kv.commands import KEEP_LEASE, KEEP_VALUE, Answer
from engine.kv.format_level import QUEUES_LEVEL
from engine.kv.state.expired_keys import ExpiredKeys
from engine.kv.state.leases import TTL_MS_MAX
from engine.kv.state.live_range import LiveRange
from engine.kv.state.row_table import RowRange
from engine.kv.state.sessions import NEW
from engine.kv.state.store_state import Arguments, StoreState


def apply_effects(state: StoreState, arguments: Arguments) -> Answer:
    guards, counts, writes, answers, messages, growth = arguments
    if not (guards_hold(state, guards, counts) and _are_new(state, answers)):
        return commands.COMPARE_FAILED, state.revision, 0, 0
    if growth > 0 and state.size + growth > state.limits.state_bytes:
        return commands.TOO_LARGE, "space"
    if _lacks_leases(state, writes):
        return commands.TOO_MANY, "leases"
    if writes:
        state.adopt_group_level()
        _write(state, writes)
    for session, sequence, answer in answers:
        state.sessions.record(session, sequence, state.time, answer, False)
    if messages and state.outbox is not None:
        state.outbox.extend(messages)
    return commands.OK, state.revision


def guards_hold(state: StoreState, guards: Arguments, counts: Arguments) -> bool:
    """Return whether everything that the Redis commands have read is unchanged: each key in
    `guards` still has the same revision, and each range in `counts` the same keys."""
    table = state.key_table
    for start, end, count, *revision in counts:
        if LiveRange(state, start, end).count != count:
            return False
        first, last = table.positions(start, end)
        if revision and table.records.greatest_number(start, last - first) > revision[0]:
            return False
    if state.may_have_expired_keys():
        revisions = [0 if state.is_key_expired(key) else table.mod(key) for key in guards[0]]
        return revisions == list(guards[1])
    return list(map(table.mod, guards[0])) == list(guards[1])


def _are_new(state: StoreState, answers: Arguments) -> bool:
    classify, time, limit = state.sessions.classify, state.time, state.limits.sessions
    return all(classify(session, number, time, limit) == NEW for session, number, _ in answers)


def _lacks_leases(state: StoreState, writes: Arguments) -> bool:
    room = state.limits.leases - len(state.leases.rows)
    if len(writes) <= room or state.level >= QUEUES_LEVEL:
        return False
    added = sum([write[3] > 0 and not state.key_table.head(write[0]).lease for write in writes])
    return added > max(room, 0)


def _write(state: StoreState, writes: Arguments) -> None:
    revision, table, row_table = state.revision + 1, state.key_table, state.row_table
    kept = {write[2] for write in writes if write[1] > 0}  # a renamed container keeps its rows
    for write in writes:
        key, kind, value, ttl, at, rows, values = write[:7]
        if value is None or (kind == KEEP_VALUE and key not in table.records):
            state.remove(revision, key, kept)
            continue
        if ttl > 0:
            lease = state.grant_own_lease(min(ttl, TTL_MS_MAX), at)
            if 0 < at <= row_table.passed_at:  # the scan of `expired_keys` may be past it
                state.expired_keys = ExpiredKeys()
        else:
            lease = table.head(key).lease if ttl == KEEP_LEASE else 0
        if kind == KEEP_VALUE:
            old_kind, old_value = table.head(key).kind, table.value(key) or b""
            state.put(revision, key, old_value, lease, old_kind, (old_value,))
            continue
        state.put(revision, key, value, lease, kind, kept)
        if len(write) > 7:
            for bounds in write[7]:
                row_table.remove_range(RowRange(value, kind, *bounds))
        for row, row_value in zip(rows, values, strict=True):
            if row_value is not None:
                row_table.write(value + row, row_value)
            elif value + row in row_table.records:
                row_table.remove(value + row)
