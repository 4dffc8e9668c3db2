"""Replicated state of the store, without I/O.

`state_machine.py` applies log entries and answers reads. `store_state.py` has the state and its
primitive changes; it consists of `key_table.py`, `row_table.py`, `leases.py`, `sessions.py`,
`event_history.py` and `limits.py`. `writes.py`, `reads.py`, `txn.py` and `effects.py` implement the
commands, and `snapshot_codec.py` the snapshot format. `scans.py` keeps old records for open scans,
`old_revisions.py` finds them in the event history, and `past_reads.py` reads from either.
`live_range.py` and `expired_keys.py` hide the keys that have expired until they are deleted.

The state and each of its tables list their invariants, and assert them in `check`. That takes time
in proportion to the state, so only simulations and tests call it.
"""
