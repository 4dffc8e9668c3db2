"""Keys of a lock: the lock's prefix, followed by the id of the key's lease in 16 hex digits.

Any other key with that prefix is the program's data, or belongs to a lock with a longer name.
"""

from __future__ import annotations

import re

from engine.kv.client.operations import KeyValue

_DIGITS = re.compile(rb"[0-9a-f]{0,16}")


def tagged_prefix(name: str) -> bytes:
    """Return the prefix of a lock's keys in a sharded store: the name is the hash tag, unless it
    contains one."""
    begin = name.find("{")
    has_tag = begin >= 0 and name.find("}", begin) > begin + 1
    tag = f"/{name}" if name[:1] in ("", "}") else name  # an empty tag would not count
    return (f"{name}/" if has_tag else f"{{{tag}}}/").encode()


def lock_key(prefix: bytes, lease: int) -> bytes:
    """Return the key with which the client that has this lease joins the queue of the lock with
    this prefix."""
    return prefix + b"%016x" % lease


def is_lock_key(prefix: bytes, row: KeyValue) -> bool:
    """Return whether a key is in the queue of the lock with this prefix."""
    return row.lease > 0 and row.key == lock_key(prefix, row.lease) and row.kind == "string"


def lowest_lease_after(prefix: bytes, key: bytes) -> int:
    """Return a lower bound on the lease ids whose lock keys (`prefix` plus the id in 16 hex digits)
    sort after `key`. `key` is any key that starts with `prefix`."""
    digits = _DIGITS.match(key, len(prefix))
    assert digits is not None
    return int(digits[0].ljust(16, b"0"), 16)
