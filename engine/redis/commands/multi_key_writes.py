"""MSET, DEL and UNLINK as transactions of the store, which write all of their keys or none.

A group below format level 2 rejects a transaction of more than `TXN_OPS_MAX` keys. It gets several
in one frame instead, between which no other request runs, but which it may reject one by one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.kv import commands
from engine.kv.commands import OK, TXN_OPS_MAX
from engine.redis.replies import PARTLY_WRITTEN, CommandError, store_error

TOO_LONG = commands.INVALID, "txn"
"""Answer of a group below format level 2 to a long transaction."""


def short_transactions(writes: Sequence[commands.Command]) -> list[commands.Command]:
    """Return the fewest transactions of any format level that hold these writes."""
    starts = range(0, len(writes), TXN_OPS_MAX)
    return [commands.txn((), writes[start : start + TXN_OPS_MAX]) for start in starts]


def write_answers(responses: Sequence[Any]) -> list[Any]:
    """Return the answers to the writes of transactions. Raises CommandError."""
    failed = [response for response in responses if response[0] != OK]
    if failed:
        partly = len(failed) < len(responses)
        raise CommandError(PARTLY_WRITTEN if partly else store_error(failed[0]))
    return [answer for response in responses for answer in response[3]]
