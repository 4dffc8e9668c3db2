"""Explanation of a key whose history is not linearizable, in terms of writes and faults."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from engine.record import Record
from engine.testing.kill_tests.server_chaos.faults import PAUSE, FaultEvent
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE
from engine.verify.history import Operation
from engine.verify.linearizable import KeyResult
from engine.verify.visualization import format_value, summarize

LOST_WRITE = "lost write"


class WrongKey(Record):
    """A violation, and the numbers of the crashes that may have caused it."""

    key: str
    kind: str
    what: str
    faults: tuple[int, ...] = ()


def explain(result: KeyResult, faults: Sequence[FaultEvent]) -> WrongKey:
    """Describe the first read of a value that was never written, or was already replaced."""
    key, operations = result.key, sorted(result.operations, key=_end)
    written = {one.argument for one in operations if one.kind == WRITE}
    for read in (one for one in operations if one.kind == READ):
        got = f"GET returned {format_value(read.result)}"
        if read.result is not None and read.result not in written:
            since = max((one.called for one in operations if one.called < read.called), default=0)
            numbers, when = _crashes_between(faults, since, read.called)
            what = f"{when} {got}, which was never written to {key}"
            return WrongKey(key, "damaged value", what, numbers)
        if not (proofs := _proofs_of_newer_value(operations, read)):
            continue
        last, value = proofs[-1], _value(proofs[-1])
        is_acknowledged = any(one.argument == value and one.completed for one in operations)
        was = "acknowledged" if is_acknowledged else "visible to a GET"
        write = f"SET {key} {format_value(value)} was {was}"
        # A reply may be received after the kill, so the call counts.
        numbers, when = _crashes_between(faults, last.called, read.called)
        kind = LOST_WRITE if numbers else "stale read"
        return WrongKey(key, kind, f"{write}, but {when} {got}", numbers)
    return WrongKey(key, "wrong order", summarize(result))


def _crashes_between(
    faults: Sequence[FaultEvent], start: int, end: int
) -> tuple[tuple[int, ...], str]:
    """Return the numbers of the crashes in a period, and a phrase that names them."""
    crashes = [one for one in faults if one.kind != PAUSE and start < one.at < end]
    numbers = tuple(one.number for one in crashes)
    if len(crashes) > 2:
        return numbers, f"after faults {numbers[0]} to {numbers[-1]}"
    if crashes:
        return numbers, f"after {' and '.join(map(str, crashes))}"
    return numbers, "without a crash, a later"


def _proofs_of_newer_value(operations: Sequence[Operation], read: Operation) -> list[Operation]:
    """Return the operations with another value between the write of a read's value and the read."""
    written_by = -inf
    if read.result is not None:
        written_by = min(_end(one) for one in operations if _value(one) == read.result)
    return [
        one
        for one in operations
        if _value(one) != read.result and written_by < one.called and _end(one) < read.called
    ]


def _value(operation: Operation) -> object:
    return operation.argument if operation.kind == WRITE else operation.result


def _end(operation: Operation) -> float:
    return inf if operation.returned is None else operation.returned
