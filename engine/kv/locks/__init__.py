"""Locks and leader elections on the store, with leases and fencing tokens.

* `fenced` defines `FencedLock` and `Election`, and `fenced_aio` their versions for asyncio.
* `fenced_protocol` is the logic that both share, and `lock_keys` the format of their keys.
* `locked_command` runs a command while it holds such a lock, using `child_command`,
  `lease_renewal` and `signals`.
* `event_command` runs a command for each event of a watch, with the same handling of signals.
"""
