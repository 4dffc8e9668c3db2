"""Sequential model of one stream with consumer groups, for the linearizability search.

The argument of an operation is the words of a command, and its result the reply in RESP2. Entries
have the IDs 1-0, 1-1 and so on, and are named by the second number. The state is the value of each
entry, and a sorted tuple of (name, group).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any

from engine.record import Record
from engine.redis.replies import NULL_ARRAY, OK, CommandError, Reply, encode_reply
from engine.verify.history import Operation

NO_GROUP, BUSY_GROUP = CommandError("NOGROUP"), CommandError("BUSYGROUP")
"""The Redis errors NOGROUP and BUSYGROUP. They have only the error code, because the model does not
compare messages."""


class _Group(Record):
    """State of a consumer group: the number of entries delivered so far, and the unacknowledged
    entries in order, each with its consumer."""

    delivered: int = 0
    pending: tuple[tuple[int, bytes], ...] = ()


class GroupModel:
    """Model of the commands in `engine.testing.simulations.redis.consumer_groups.OPERATIONS`."""

    initial: Hashable = (), ()

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        stream = _Stream(state[0], dict(state[1]))
        reply = encode_reply(stream.run(*operation.argument), False)
        is_valid = not operation.completed or reply == operation.result
        return is_valid, (stream.values, tuple(sorted(stream.groups.items())))


def _id(entry: int) -> bytes:
    return b"1-%d" % entry


class _Stream:
    def __init__(self, values: tuple[bytes, ...], groups: dict[bytes, _Group]) -> None:
        self.values, self.groups = values, groups

    def run(self, *words: bytes) -> Reply:
        """Apply a command to the stream, and return its reply. A blocking command does not wait: if
        it finds nothing, it replies as after its timeout."""
        match words:
            case b"XADD", *_, value:
                self.values += (value,)
                return _id(len(self.values) - 1)
            case b"XGROUP", b"CREATE", _, name, *_:
                if name in self.groups:
                    return BUSY_GROUP
                self.groups[name] = _Group()
                return OK
            case b"XGROUP", b"DESTROY", _, name:
                return int(self.groups.pop(name, None) is not None)
        if (group := self.groups.get(words[2])) is None:
            return 0 if words[0] == b"XACK" else NO_GROUP
        delivered, pending = group.delivered, dict(group.pending)
        reply: Reply
        match words:
            case b"XREADGROUP", _, _, consumer, _, count, *_, key, b">":
                new = range(delivered, len(self.values))[: int(count)]
                delivered, pending = delivered + len(new), pending | dict.fromkeys(new, consumer)
                reply = [[key, self._entries(new)]] if new else NULL_ARRAY
            case b"XREADGROUP", _, _, consumer, _, key, b"0":
                reply = [[key, self._entries([one for one in pending if pending[one] == consumer])]]
            case b"XACK", _, _, *ids:
                pending = {one: owner for one, owner in pending.items() if _id(one) not in ids}
                reply = len(group.pending) - len(pending)
            case b"XAUTOCLAIM", _, _, consumer, *_, count:
                claimed, rest = list(pending)[: int(count)], list(pending)[int(count) :]
                pending |= dict.fromkeys(claimed, consumer)
                reply = [_id(rest[0]) if rest else b"0-0", self._entries(claimed), []]
            case b"XPENDING", *_ if pending:
                counts = [
                    [name, b"%d" % n] for name, n in sorted(Counter(pending.values()).items())
                ]
                reply = [len(pending), _id(min(pending)), _id(max(pending)), counts]
            case _:
                assert words[0] == b"XPENDING", words
                reply = [0, None, None, NULL_ARRAY]
        self.groups[words[2]] = _Group(delivered, tuple(pending.items()))
        return reply

    def _entries(self, entries: Sequence[int]) -> Reply:
        return [[_id(entry), [b"f", self.values[entry]]] for entry in entries]
