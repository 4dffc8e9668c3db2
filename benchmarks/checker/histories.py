"""Histories for the benchmark of the checker, in the shapes that users of Porcupine check.

Each is the history of a correct service, in the order of the calls. Its invalid variant has one
wrong read near the end, so that the search has to be exhaustive.
"""

from __future__ import annotations

import heapq
import random
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from harness.system_info import ROOT

from engine.verify.history import Operation
from engine.verify.models import MODELS

sys.path.append(str(ROOT / "tests/verify"))
from oracles import expected_result

JEPSEN_VALUES = 5
Request = Callable[[random.Random, int], tuple[str, Any]]
"""Function that makes up an operation: given a random generator and the operation's number, it
returns the kind and the argument."""


class Shape(NamedTuple):
    """Description of a history; `unknown` is the share of operations that never return."""

    name: str
    model: str
    request: Request
    operations: int
    clients: int
    keys: int
    unknown: float = 0.0


def jepsen_request(rng: random.Random, number: int) -> tuple[str, Any]:
    old, new = rng.randrange(JEPSEN_VALUES), rng.randrange(JEPSEN_VALUES)
    return rng.choice((("read", ()), ("write", new), ("cas", (old, new))))


def unique_request(rng: random.Random, number: int) -> tuple[str, Any]:
    return rng.choice((("read", ()), ("write", number)))


def key_value_request(rng: random.Random, number: int) -> tuple[str, Any]:
    (kind,) = rng.choices(("get", "append", "put"), (45, 50, 5))
    return kind, () if kind == "get" else f"x {number} y"


def shapes(long: int) -> list[Shape]:
    """Return the descriptions of all histories of the benchmark. `long` is the number of operations
    in the long ones."""
    short, keys = min(long, 2000), max(long // 1000, 10)
    found = [
        Shape("register with cas", "register", jepsen_request, 100, 5, 1, 0.06),
        Shape("register with cas", "register", jepsen_request, long, 5, max(long // 100, 1), 0.02),
        Shape("register", "register", unique_request, long // 10, 5, 1),
    ]
    for clients in (1, 10, 50):
        found.append(Shape("key/value", "append", key_value_request, short, clients, 20))
        found.append(Shape("key/value", "append", key_value_request, long, clients, keys))
    found.append(Shape("key/value", "append", key_value_request, long // 5, 10, long // 25))
    return list(dict.fromkeys(found))


def valid_history(shape: Shape, seed: int = 0) -> list[Operation]:
    """Generate a linearizable history, in which each operation takes effect between its call and
    its return.

    Half of the operations that never return take effect. Their clients continue under new numbers.
    """
    rng = random.Random(seed)
    idle = [(0, client) for client in range(shape.clients)]
    operations, effects = [], []
    for number in range(shape.operations):
        now, client = heapq.heappop(idle)
        called = now + rng.randrange(1, 100_000)
        returned = called + rng.randrange(200_000, 2_000_000)
        kind, argument = shape.request(rng, number)
        key, is_lost = str(rng.randrange(shape.keys)), rng.random() < shape.unknown
        end = None if is_lost else returned
        operations.append(Operation(client, kind, key, argument, called, end, None))
        if not is_lost or rng.random() < 0.5:
            effects.append((rng.randrange(called, returned), number))
        # A client that got no answer is replaced by one with a new number.
        heapq.heappush(idle, (returned, client + shape.clients if is_lost else client))
    states: dict[str, Any] = {}
    for _, number in sorted(effects):
        operation = operations[number]
        state = states.get(operation.key, MODELS[shape.model].initial)
        result, states[operation.key] = expected_result(shape.model, state, operation)
        if operation.completed:
            operations[number] = operation._replace(result=result)
    return sorted(operations, key=lambda operation: operation.called)


def wrong_read(shape: Shape, valid: list[Operation]) -> tuple[int, Operation]:
    """Pick a read near the end of a valid history, and return its index and a copy with a wrong
    result.

    If written values are unique, the wrong result is a stale value: an earlier read returned it,
    and a write has completed since. Otherwise it is a value that was never written, because a write
    that never returned could explain any other.
    """
    reads = [one for one in valid if one.kind in ("read", "get") and one.completed]
    victim, result = reads[-1], JEPSEN_VALUES
    if shape.request is not jepsen_request:
        victim, result = next(
            (read, earlier.result)
            for read in reversed(reads)
            if (write := _last_before(read, valid, ("write", "put", "append")))
            and (earlier := _last_before(write, reads, ("read", "get")))
        )
    return valid.index(victim), victim._replace(result=result)


def _last_before(
    later: Operation, operations: list[Operation], kinds: tuple[str, ...]
) -> Operation | None:
    """Return the last operation of these kinds on the same key that returned before `later`."""
    for one in reversed(operations):
        has_returned = one.returned is not None and one.returned < later.called
        if has_returned and one.key == later.key and one.kind in kinds:
            return one
    return None
