"""Transactions: run one of two lists of operations, depending on compares, in a single revision."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from operator import eq, gt, lt, ne
from typing import Any

from engine.kv import commands
from engine.kv.format_level import FIRST_LEVEL
from engine.kv.state import reads, writes
from engine.kv.state.reads import ResponseBudget
from engine.kv.state.store_state import Answer, Arguments, StoreState

WRITE_OPERATIONS: dict[int, Callable[[StoreState, int, Arguments], Answer]] = {
    commands.PUT: writes.apply_put,
    commands.APPEND: writes.apply_append,
    commands.DELETE: writes.apply_delete,
    commands.DELETE_RANGE: writes.apply_delete_range,
}
READ_OPERATIONS = {commands.GET: reads.get, commands.RANGE: reads.key_range}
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
    for op, *rest in branch:
        if op in WRITE_OPERATIONS:
            answers.append(WRITE_OPERATIONS[op](state, revision, tuple(rest)))
        else:
            answers.append(READ_OPERATIONS[op](state, budget, tuple(rest)))
    return commands.OK, state.revision, succeeded, answers


def writes_keys_once(branch: Arguments) -> bool:
    """Return whether no key is written twice, so that every operation sees the state before the
    transaction."""
    ranges: list[tuple[bytes, bytes]] = []
    unbounded: list[bytes] = []
    for op, *rest in branch:
        if op == commands.DELETE_RANGE and rest[1] is not None:
            start, end = rest
            if not end:
                unbounded.append(start)
            elif start < end:
                ranges.append((start, end))
        elif op in WRITE_OPERATIONS:
            ranges.append((rest[0], commands.next_key(rest[0])))
    ranges.sort()
    disjoint = all(first[1] <= second[0] for first, second in pairwise(ranges))
    if unbounded:
        return disjoint and len(unbounded) == 1 and (not ranges or ranges[-1][1] <= unbounded[0])
    return disjoint


def compare_holds(state: StoreState, compare: Arguments) -> bool:
    key, target, operator, operand = compare
    if target == commands.VALUE:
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


def reject_reason(state: StoreState, branch: Arguments) -> Answer | None:
    """Return the answer of the first operation that is rejected, or None. Space that the
    transaction frees is not taken into account."""
    reserved = 0
    new_keys: Counter[int] = Counter()
    for op, *rest in branch:
        rejection: Answer | None = None
        if op == commands.DELETE_RANGE:
            rejection = writes.range_reject_reason(state, tuple(rest))
        elif op in (commands.PUT, commands.APPEND):
            key, value = rest[:2]
            current_lease = state.key_table.head(key).lease
            lease = rest[2] if op == commands.PUT else commands.KEEP_LEASE
            size = len(value) + (state.key_table.value_bytes(key) if op == commands.APPEND else 0)
            rejection = writes.reject_reason(state, key, size, lease, reserved, new_keys[lease])
            new_keys[lease] += current_lease != lease
            new_lease = current_lease if lease == commands.KEEP_LEASE else lease
            reserved += max(0, state.growth(key, size, new_lease))
        if rejection:
            return rejection
    return None
