"""Locks and leader elections on the store, with leases and fencing tokens.

`fenced` has `FencedLock` and `Election`, `fenced_aio` has them for asyncio, `fenced_protocol` the
logic of both, and `lock_keys` the format of their keys. `locked_command` runs a command under such
a lock, with `child_command`, `lease_renewal` and `signals`. `event_command` runs the command of a
watch, with the same handling of signals.
"""
