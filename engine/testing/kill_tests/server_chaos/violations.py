"""Explanation of a key whose history is not linearizable, in terms of writes, nodes and faults."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from engine.record import Record
from engine.testing.kill_tests.server_chaos.faults import (
    CRASH_KINDS,
    FaultEvent,
    story_line,
)
from engine.testing.kill_tests.server_chaos.losses import cause_of_losses
from engine.testing.kill_tests.server_chaos.workload import CAS, READ, WRITE, value_after
from engine.verify.history import Operation
from engine.verify.linearizable import KeyResult
from engine.verify.visualization import format_value, summarize

LOST_WRITE, STALE_READ, DAMAGED_VALUE = "lost write", "stale read", "damaged value"
LOST_OR_STALE, WRONG_ORDER = "lost write or stale read", "wrong order"
CLEAREST_FIRST = (LOST_WRITE, STALE_READ, DAMAGED_VALUE, LOST_OR_STALE, WRONG_ORDER)
STORY_FAULTS_MAX = 6
CAUSE_IN_KILL = (
    "the server replies before the write is in a file, or does not recover all of its files"
)
CAUSE_IN_FAILOVER = (
    "a write is acknowledged before a majority has it, or a node that lacks it takes over"
)
CAUSE_OF_STALENESS = "a node answers from its own copy without making sure that it is up to date"
CAUSE_OF_EARLY_READ = "a read returns a value that a majority does not have yet"
CAUSE_OF_WRONG_CAS = "cas is not atomic, compares with a stale value, or returns a wrong result"
RESENDING = (
    "if the client or its library sends a write again after an error, the write may have been "
    "applied twice; switch retries off, or let the servers detect duplicates"
)


class WrongKey(Record):
    """Explanation of a key whose history is not linearizable.

    `faults` has the numbers of the faults that may have caused it, and `story` the relevant events
    in order.
    """

    key: str
    kind: str
    what: str
    faults: tuple[int, ...] = ()
    story: tuple[str, ...] = ()
    may_be_resent: bool = False
    """True if the violation could also come from a client that sent a write twice."""
    was_acknowledged: bool = True
    """False if the write that a read missed was never acknowledged, but had been seen by an earlier
    read."""


def node_of(operation: Operation) -> str:
    """Return the node through which an operation was sent, such as "n1" for the client "n1/2".
    Return "" for the built-in Redis client."""
    return operation.client.partition("/")[0] if isinstance(operation.client, str) else ""


def explain_all(
    results: Sequence[KeyResult],
    history: Mapping[str, Sequence[Operation]],
    faults: Sequence[FaultEvent],
    started_at: int,
) -> list[WrongKey]:
    """Return an explanation for each key that is not linearizable, the clearest first. `history`
    may include reads that were made after `results` were computed."""
    violations = []
    for result in results:
        wrong = _explain(result.key, history[result.key], faults, started_at)
        may_be_resent = bool(node_of(result.operations[0]))
        violations.append(
            wrong or WrongKey(result.key, WRONG_ORDER, summarize(result), (), (), may_be_resent)
        )
    return sorted(
        violations,
        key=lambda one: (one.may_be_resent, CLEAREST_FIRST.index(one.kind), len(one.faults)),
    )


def _explain(
    key: str, history: Sequence[Operation], faults: Sequence[FaultEvent], started_at: int
) -> WrongKey | None:
    """Explain the first read of a key that returned a value that was never written, or was already
    replaced. Return None if the violation cannot be explained in this way."""
    operations = sorted(history, key=_end)
    sent = {one.argument for one in operations if one.kind == WRITE}
    sent.update(one.argument[1] for one in operations if one.kind == CAS)
    # A compare-and-set that has failed says nothing certain about the value.
    operations = [one for one in operations if not (one.kind == CAS and one.result is False)]
    for read in (one for one in operations if one.kind == READ):
        got = f"{_call(read)}{_through(read)} returned {format_value(read.result)}"
        if read.result is not None and read.result not in sent:
            since = max((one.called for one in operations if one.called < read.called), default=0)
            between = _faults_between(faults, since, read)
            what = f"{_when(between, read)} {got}, which was never written to {key}"
            story = _story([read], between, started_at)
            return WrongKey(key, DAMAGED_VALUE, what, _numbers(between), story)
        if not (proofs := _proofs_of_newer_value(operations, read)):
            continue
        value = value_after(proofs[-1])
        writes = (one for one in operations if one.kind != READ and value_after(one) == value)
        if not (write := next(writes, None)):
            return None
        # Count faults from the call on, because a reply that was sent before a kill may be received
        # after it.
        between = _faults_between(faults, proofs[-1].called, read)
        was = f"acknowledged{_through(write)}"
        if not write.completed:
            was = f"visible to a {_call(read)}{_through(proofs[-1])}"
        what = f"{_call(write)} {key} {format_value(value)} was {was}, but {_when(between, read)}"
        kind = _kind(operations, value, read, between)
        events = [write, proofs[-1], read]
        if read.result is not None:  # it shows that the value of the read is the older one
            events.append(next(one for one in operations if value_after(one) == read.result))
        story = _story([*dict.fromkeys(events)], between, started_at)
        may_be_resent = bool(node_of(read)) and read.result is not None
        numbers = _numbers(between)
        return WrongKey(key, kind, f"{what} {got}", numbers, story, may_be_resent, write.completed)
    return None


def likely_cause(first: WrongKey, faults: Sequence[FaultEvent], nodes: int) -> str | None:
    """Return a sentence on the likely bug behind the violation `first`, or None if there is no good
    guess."""
    before = [faults[number - 1] for number in first.faults]
    losses = [loss for fault in before for loss in fault.losses]
    if first.kind == WRONG_ORDER and " cas " in first.what:
        return CAUSE_OF_WRONG_CAS
    if not first.was_acknowledged and not losses and nodes > 1:
        return CAUSE_OF_EARLY_READ
    if first.kind == STALE_READ and nodes > 1:
        return (
            f"{CAUSE_OF_STALENESS}, or {cause_of_losses(losses)}" if losses else CAUSE_OF_STALENESS
        )
    if losses:
        return cause_of_losses(losses)
    if first.kind == LOST_WRITE:
        has_crashed = any(fault.kind in CRASH_KINDS for fault in before)
        return CAUSE_IN_KILL if has_crashed else CAUSE_IN_FAILOVER
    return None


def _kind(
    operations: Sequence[Operation], value: object, read: Operation, between: Sequence[FaultEvent]
) -> str:
    """Classify a `read` that should have returned `value`. `between` has the faults since that
    value was written.

    Return `STALE_READ` if there was no fault, or if the value was seen again later. Return
    `LOST_WRITE` if it was gone for good, and `LOST_OR_STALE` if the history does not show which.
    """
    if not between:
        return STALE_READ
    if not node_of(read):
        return LOST_WRITE
    later = [one for one in operations if one.completed and _end(one) >= read.called]
    if any(value_after(one) == value for one in later):
        return STALE_READ
    return LOST_WRITE if value_after(later[-1]) == read.result else LOST_OR_STALE


def _faults_between(faults: Sequence[FaultEvent], start: int, read: Operation) -> list[FaultEvent]:
    """Return the faults since the time `start` that may have affected the result of a read.

    For the built-in client's single server only crashes count, since a pause changes nothing. In a
    cluster every fault may change the leader. If none overlaps that time, the last earlier one is
    returned, because the cluster may still be recovering from it.
    """
    if not node_of(read):
        return [one for one in faults if one.kind in CRASH_KINDS and start < one.at < read.called]
    earlier = [one for one in faults if one.at < _end(read)]
    return [one for one in earlier if one.until > start] or earlier[-1:]


def _when(faults: Sequence[FaultEvent], read: Operation) -> str:
    if not faults:
        return "before any fault, a later" if node_of(read) else "without a crash, a later"
    if len(faults) > 2:
        return f"after faults {faults[0].number} to {faults[-1].number}"
    word = "during" if faults[0].until > read.called else "after"
    return f"{word} {' and '.join(map(str, faults))}"


def _story(
    operations: Sequence[Operation], faults: Sequence[FaultEvent], started_at: int
) -> tuple[str, ...]:
    """Return a line for each operation and fault, in the order of time."""
    events = [(one.returned or one.called, _event(one)) for one in operations]
    shown = faults if len(faults) <= STORY_FAULTS_MAX else faults[: STORY_FAULTS_MAX - 1]
    if rest := faults[len(shown) :]:
        events.append((rest[0].at, f"faults {rest[0].number} to {rest[-1].number}"))
    lines = [(at, story_line(at - started_at, text)) for at, text in events]
    lines += [(fault.at, fault.line(started_at)) for fault in shown]
    return tuple(line for _, line in sorted(lines))


def _event(operation: Operation) -> str:
    call = f"client {operation.client}: {_call(operation)} {operation.key}"
    value = format_value(value_after(operation))
    if operation.kind == READ:
        return f"{call} returns {value}"
    return f"{call} {value} is {'acknowledged' if operation.completed else 'sent'}"


def _call(operation: Operation) -> str:
    if node_of(operation):
        return {READ: "get", WRITE: "put", CAS: "cas"}[operation.kind]
    return "GET" if operation.kind == READ else "SET"


def _through(operation: Operation) -> str:
    return f" through {node_of(operation)}" if node_of(operation) else ""


def _numbers(faults: Sequence[FaultEvent]) -> tuple[int, ...]:
    return tuple(fault.number for fault in faults)


def _proofs_of_newer_value(operations: Sequence[Operation], read: Operation) -> list[Operation]:
    """Return the operations that prove a read to be outdated.

    They wrote or saw a different value, began after the value that the read returned was written,
    and ended before the read began.
    """
    written_by = -inf
    if read.result is not None:
        written_by = min(_end(one) for one in operations if value_after(one) == read.result)
    return [
        one
        for one in operations
        if value_after(one) != read.result and written_by < one.called and _end(one) < read.called
    ]


def _end(operation: Operation) -> float:
    return inf if operation.returned is None else operation.returned
