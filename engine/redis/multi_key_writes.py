"""MSET, DEL and UNLINK as transactions of the store, which write all of their keys or none.

A transaction has at most `TXN_OPS_MAX` keys. More keys take several transactions in one frame,
between which no other request runs, but which the store accepts or rejects one by one. Such an MSET
therefore reads the store's limits first, and is sent only if none of them is near.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from engine.kv import commands
from engine.kv.commands import OK, TOO_LARGE, TOO_MANY, TXN_OPS_MAX
from engine.kv.state.key_table import HEAD_BYTES
from engine.kv.state.limits import Limits
from engine.redis.replies import PARTLY_WRITTEN, CommandError, store_error

LIMIT_QUERIES = (commands.get_info(), commands.get_limits())
SPARE_BYTES_MAX = 64 << 20
"""Space that other clients may fill between the check and the write; in a small store, a quarter of
its space."""
SESSION_BYTES = 1024
"""Size of a session that remembers the answer to a full transaction."""
NEARLY_FULL = f"OOM the store is nearly full: MSET may set at most {TXN_OPS_MAX} keys"


def transactions(writes: Sequence[commands.Command]) -> list[commands.Command]:
    """Return the fewest transactions that hold these writes, which must be to different keys."""
    starts = range(0, len(writes), TXN_OPS_MAX)
    return [commands.txn((), writes[start : start + TXN_OPS_MAX]) for start in starts]


def write_answers(responses: Sequence[Any]) -> list[Any]:
    """Return the answers to the writes of `transactions`. Raises CommandError."""
    failed = [response for response in responses if response[0] != OK]
    if failed:
        partly = len(failed) < len(responses)
        raise CommandError(PARTLY_WRITTEN if partly else store_error(failed[0]))
    return [answer for response in responses for answer in response[3]]


def check_limits(values: Mapping[bytes, bytes], responses: Sequence[Any]) -> None:
    """Raise CommandError if the store might reject some of these values. `responses` are those to
    `LIMIT_QUERIES`."""
    (_, _, _, _, used, sessions, *_), (_, _, limit_values) = responses
    limits = Limits(*limit_values)
    if max(map(len, values)) > limits.key_bytes:
        raise CommandError(store_error((TOO_LARGE, "key")))
    if max(map(len, values.values())) > limits.value_bytes:
        raise CommandError(store_error((TOO_LARGE, "value")))
    sessions += -(-len(values) // TXN_OPS_MAX)  # each transaction may begin a session
    if sessions > limits.sessions:
        raise CommandError(store_error((TOO_MANY, "sessions")))
    growth = sum([len(key) + HEAD_BYTES + len(value) for key, value in values.items()])
    spare = min(SPARE_BYTES_MAX, limits.state_bytes // 4)
    if used + sessions * SESSION_BYTES + growth + spare > limits.state_bytes:
        raise CommandError(NEARLY_FULL)
