"""Transactions: run one of two lists of operations, depending on compares, in a single revision."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from operator import eq, gt, lt, ne
from typing import Any

from engine.kv import commands
from engine.kv.commands import Answer, Command
from engine.kv.format_level import FIRST_LEVEL
from engine.kv.state import reads, writes
from engine.kv.state.reads import ResponseBudget
from engine.kv.state.store_state import Arguments, StoreState
from engine.kv.state.writes import TXN_WRITE_HANDLERS

READ_OPERATIONS = reads.READ_HANDLERS | {commands.RANGE: reads.key_range}
"""Handlers of the reads inside a transaction, by op code. RANGE has a handler of its own here,
since a transaction cannot read at an earlier revision."""
_RANGE_OPERATIONS = commands.operations_with("start")
_LEASE_POSITIONS = commands.operations_with("lease")
COMPARISONS = {commands.EQUAL: eq, commands.NOT_EQUAL: ne, commands.LESS: lt, commands.GREATER: gt}


def txn(state: StoreState, budget: ResponseBudget, arguments: Arguments) -> Answer:
    compares, then, otherwise = arguments
    ops_max = commands.TXN_OPS_MAX if state.level == FIRST_LEVEL else commands.LONG_TXN_OPS_MAX
    too_long = max(map(len, arguments)) > ops_max
    if too_long or not (writes_keys_once(then) and writes_keys_once(otherwise)):
        return commands.INVALID, "txn"
    succeeded = all(compare_holds(state, compare) for compare in compares)
    branch = then if succeeded else otherwise
    rejection = reject_reason(state, branch)
    if rejection:
        return rejection
    revision = state.revision + 1
    answers: list[Answer] = []
    for command in branch:
        if (op := command[0]) in TXN_WRITE_HANDLERS:
            answers.append(TXN_WRITE_HANDLERS[op](state, revision, command[1:]))
        else:
            answers.append(READ_OPERATIONS[op](state, budget, command[1:]))
    return commands.OK, state.revision, succeeded, answers


def writes_keys_once(branch: Sequence[Command]) -> bool:
    """Return whether a branch of a transaction writes each key at most once.

    If so, every write sees its key as it was before the transaction.
    """
    ranges: list[tuple[bytes, bytes]] = []
    unbounded: list[bytes] = []
    for command in branch:
        if command[0] not in TXN_WRITE_HANDLERS:
            continue
        start = command[1]
        end = command[2] if command[0] in _RANGE_OPERATIONS else None
        if end is None:
            ranges.append((start, commands.next_key(start)))
        elif not end:
            unbounded.append(start)
        elif start < end:
            ranges.append((start, end))
    ranges.sort()
    disjoint = all(first[1] <= second[0] for first, second in pairwise(ranges))
    if unbounded:
        return disjoint and len(unbounded) == 1 and (not ranges or ranges[-1][1] <= unbounded[0])
    return disjoint


def compare_holds(state: StoreState, compare: Command) -> bool:
    key, target, operator, operand = compare
    if target == commands.VALUE:
        if state.key_table.head(key).kind:  # a container equals no value
            return bool(operator == commands.NOT_EQUAL)
        current: Any = state.key_table.value(key)
    else:
        head = state.key_table.head(key)
        current = {
            commands.VERSION: head.version,
            commands.CREATE: head.create,
            commands.MOD: head.mod,
            commands.LEASE: head.lease,
        }[target]
    if current is None and operator in (commands.LESS, commands.GREATER):
        return False
    return bool(COMPARISONS[operator](current, operand))


def reject_reason(state: StoreState, branch: Sequence[Command]) -> Answer | None:
    """Check the operations in a branch of a transaction before any is carried out. Return the error
    answer of the first one that would fail, or None. Space that the transaction frees is not taken
    into account."""
    reserved = 0
    new_keys: Counter[int] = Counter()
    for command in branch:
        op, key = command[0], command[1]
        rejection: Answer | None = None
        if op in _RANGE_OPERATIONS and op in TXN_WRITE_HANDLERS:
            rejection = writes.range_reject_reason(state, command[1:3])
        elif op == commands.APPEND and state.key_table.head(key).kind:
            rejection = writes.wrong_kind(state, key)
        elif (size := writes.value_bytes_after(state, command)) is not None:
            current_lease = state.key_table.head(key).lease
            lease = command[_LEASE_POSITIONS[op]] if op in _LEASE_POSITIONS else commands.KEEP_LEASE
            rejection = writes.reject_reason(state, key, size, lease, reserved, new_keys[lease])
            if current_lease != lease:
                new_keys[lease] += 1
            new_lease = current_lease if lease == commands.KEEP_LEASE else lease
            reserved += max(0, state.growth(key, size, new_lease))
        if rejection:
            return rejection
    return None
