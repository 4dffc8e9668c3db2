"""Sequential model of a few keys with Redis commands, for the linearizability search.

The argument of an operation is its commands, which are atomic, and the result is their replies in
RESP2. A key with an expiry may vanish before any operation. So the state is the set of all contents
that are still possible, each a sorted tuple of (key, (value, whether it expires)). A value is a
number, the elements of a list, or the sorted pairs of a hash.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import product
from typing import Any

from engine.redis.replies import NULL_ARRAY, OK, CommandError, Reply, encode_reply
from engine.verify.history import Operation

KEY_PREFIX = b"{redis "
"""Beginning of all keys of the workload."""
NO_SUCH_KEY = CommandError("ERR no such key")

Keys = dict[bytes, tuple[Any, bool]]


class RedisModel:
    """Sequential model of the Redis keys that share a hash tag. Its state is the set of all
    contents that are still possible, since keys may expire at any time."""

    initial: Hashable = frozenset({()})

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        possible = set()
        for content in state:
            choices = [(item, None) if item[1][1] else (item,) for item in content]
            for items in product(*choices):
                keys: Keys = dict(filter(None, items))
                replies = [encode_reply(_run(keys, *words), False) for words in operation.argument]
                if not operation.completed or b"".join(replies) == operation.result:
                    possible.add(tuple(sorted(keys.items())))
        return bool(possible), frozenset(possible)


def _get(keys: Keys, key: bytes) -> Any:
    return keys[key][0] if key in keys else ()


def _set(keys: Keys, key: bytes, value: int | Sequence[object]) -> None:
    """Change the value of a key, and keep its expiry. An empty value deletes the key."""
    _, expires = keys.pop(key, (None, False))
    if value:
        keys[key] = value, expires


def _run(keys: Keys, name: bytes, key: bytes, *args: bytes) -> Reply:
    """Apply a command to `keys`, and return its reply. A blocking command does not wait: if it
    finds nothing, it replies as after its timeout."""
    value = _get(keys, key)
    match name:
        case b"GET":
            return b"%d" % value if value else None
        case b"SET":
            keys[key] = int(args[0]), False
            return OK
        case b"INCR":
            _set(keys, key, count := (value or 0) + 1)
            return count
        case b"RPUSH":
            _set(keys, key, value + args)
            return len(value + args)
        case b"LPOP":
            _set(keys, key, value[1:])
            return value[0] if value else None
        case b"BLPOP":
            source = key if value else args[0]
            return [source, _run(keys, b"LPOP", source)] if source in keys else NULL_ARRAY
        case b"BLMOVE":
            _set(keys, key, value[1:])
            _run(keys, b"RPUSH", args[0], *value[:1])
            return value[0] if value else NULL_ARRAY
        case b"UNDO":  # of a pop from `key`, or of a move from there to a second list
            element, *second = args
            for target in second:
                if element not in (moved := _get(keys, target)):
                    return None
                index = len(moved) - 1 - moved[::-1].index(element)
                _set(keys, target, moved[:index] + moved[index + 1 :])
            _set(keys, key, (element, *_get(keys, key)))
            return None
        case b"LRANGE":
            return list(value)
        case b"HSET":
            fields = dict(value) | dict(zip(args[::2], args[1::2], strict=True))
            _set(keys, key, tuple(sorted(fields.items())))
            return len(fields) - len(value)
        case b"HDEL":
            _set(keys, key, tuple([pair for pair in value if pair[0] != args[0]]))
            return len(value) - len(_get(keys, key))
        case b"HGETALL":
            return [word for pair in value for word in pair]
        case b"DEL":
            return int(keys.pop(key, None) is not None)
        case b"RENAME" if value:
            keys[args[0]] = keys.pop(key)
            return OK
        case b"RENAME":
            return NO_SUCH_KEY
        case b"PEXPIRE" | b"PEXPIREAT" if value:
            keys[key] = value, True
            return 1
    assert name in (b"PEXPIRE", b"PEXPIREAT", b"PUBLISH"), name
    return 0
