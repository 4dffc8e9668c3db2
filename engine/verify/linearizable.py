"""Linearizability checker: is there an order in which a single copy would have given these answers?

Keys are checked one by one, because a history is linearizable if and only if the history of each
key is (Herlihy and Wing, "Linearizability", 1990, theorem 1). The search is a kernel,
`engine.kernels.linearizability`. It runs the models of `engine.verify.models` itself and calls back
for any other model.

A search that reaches a limit, or runs out of memory, has no verdict; it must not count as a
pass.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Protocol

from engine.kernels import linearizability
from engine.kernels.histories import group_by_key, times
from engine.kernels.linearizability import LINEARIZABLE, NOT_LINEARIZABLE, UNDECIDED
from engine.record import Record
from engine.verify.history import Operation

__all__ = [
    "CONFIGURATIONS_MAX",
    "LINEARIZABLE",
    "NOT_LINEARIZABLE",
    "UNDECIDED",
    "UNLIMITED",
    "KeyResult",
    "Limits",
    "Model",
    "SearchLimitReached",
    "blocked_operations",
    "check",
    "find_nonlinearizable_key",
    "group_by_key",
    "overall_verdict",
]


CONFIGURATIONS_MAX = 1_000_000
"""Default limit on the number of configurations that the search stores for one key.

A configuration is a set of operations that have been put in order, with the state after them.
Operations of unknown outcome need many, because each may have happened or not.
"""
FIRST_TRIES_PER_OPERATION = 200
"""Search steps per operation that a key gets at first, if the check has a time limit. A key that
needs more is postponed until the other keys are checked."""


class SearchLimitReached(Exception):
    """The search reached its limit before there was a verdict."""


class Model(Protocol):
    """The correct behaviour of one key, when operations run one at a time.

    `initial` is its first state, and all states must be hashable. This is a counter whose only
    operation adds a number and returns the sum:

        class Counter:
            initial = 0

            def step(self, state, operation):
                total = state + operation.argument
                return not operation.completed or operation.result == total, total
    """

    initial: Hashable

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        """Return whether the operation's result is right in this state, and the state after it.

        Any result is right if `operation.returned` is None.

        A model may also have a method `decide(operations)`, to avoid the search. It returns the
        verdict on a key together with an order of positions that explains it, or None if a search
        is needed.
        """


class Limits(Record):
    """Limits of the linearizability search. None means no limit.

    `tries` limits the search steps for each key, and `configurations` the partial results that are
    stored for it, each of which takes 48 bytes or more. `seconds` limits the time for all keys
    together.
    """

    tries: int | None = None
    configurations: int | None = CONFIGURATIONS_MAX
    seconds: float | None = None


UNLIMITED = Limits(None, None, None)
"""`Limits` under which the search goes on until it has a verdict."""


class KeyResult(Record):
    """Result of checking one key.

    `verdict` is LINEARIZABLE, NOT_LINEARIZABLE or UNDECIDED; in the last case, `bound` names the
    limit that was reached. `tries` and `configurations` count the work of the search.

    Each of the `orders` lists positions in `operations`. A linearizable key has one order, which
    explains all operations.

    If a key is not linearizable and was checked with `explain`, `orders` has partial orders
    instead: for each operation, the longest legal one that contains it. They are sorted longest
    first, without duplicates. `longest` maps an operation's position to the index of its order, and
    omits operations that are in no legal order. If the search for these orders reached a limit,
    there are none, and `bound` names the limit.
    """

    key: str
    verdict: str
    operations: tuple[Operation, ...]
    tries: int
    configurations: int
    bound: str = ""
    orders: tuple[tuple[int, ...], ...] = ()
    longest: dict[int, int] = {}  # noqa: RUF012


def find_nonlinearizable_key(operations: Iterable[Operation], model: Model) -> str | None:
    """Return the first key whose history is not linearizable, or None.

    Raises SearchLimitReached if no such key was found, but the search for some key was given up
    after `CONFIGURATIONS_MAX` configurations.
    """
    undecided = None
    for key, key_operations in group_by_key(operations).items():
        result = _check_key(key, key_operations, model, Limits(None, CONFIGURATIONS_MAX), False)
        if result.verdict == NOT_LINEARIZABLE:
            return key
        if result.verdict == UNDECIDED and undecided is None:
            undecided = result
    if undecided is not None:
        limit = f"{undecided.configurations:,} configurations"
        raise SearchLimitReached(f"{undecided.key}: there are more than {limit}")
    return None


def check(
    operations: Iterable[Operation],
    model: Model,
    limits: Limits = UNLIMITED,
    explain: bool = False,
) -> list[KeyResult]:
    """Check the linearizability of a history; return the result of each key, sorted by key.

    With a limit of seconds, keys that need a long search come last, so that they do not hide a
    violation of another key. With `explain`, violations are searched again at the end, within the
    same limits, to find the longest legal orders.

    A history in which no outcome is known is always linearizable, so a test should also assert that
    operations have `completed`.
    """
    from time import monotonic

    deadline = None if limits.seconds is None else monotonic() + limits.seconds

    def attempt(key: str, tries: int | None, explain: bool) -> KeyResult:
        seconds = None if deadline is None else deadline - monotonic()
        if seconds is not None and seconds <= 0:
            return KeyResult(key, UNDECIDED, groups[key], 0, 0, "seconds")
        bounds = tries, limits.configurations, seconds
        try:
            return _check_key(key, groups[key], model, bounds, explain)
        except MemoryError:
            pass  # the traceback keeps the memory until this block ends
        return KeyResult(key, UNDECIDED, groups[key], 0, 0, "memory")

    groups = group_by_key(operations)
    postpones = deadline is not None and limits.tries is None and len(groups) > 1
    results = {}
    for key, group in groups.items():
        tries = FIRST_TRIES_PER_OPERATION * len(group) if postpones else limits.tries
        results[key] = attempt(key, tries, False)
    for key, result in results.items():
        if postpones and result.bound == "tries":
            results[key] = attempt(key, None, False)
    for key, result in results.items():
        if explain and result.verdict == NOT_LINEARIZABLE:
            explained = attempt(key, limits.tries, True)
            is_done = explained.verdict == NOT_LINEARIZABLE
            results[key] = explained if is_done else result._replace(bound=explained.bound)
    return list(results.values())


def overall_verdict(judged: Iterable[KeyResult]) -> str:
    """Return the worst verdict: NOT_LINEARIZABLE, else UNDECIDED, else LINEARIZABLE."""
    verdicts = (LINEARIZABLE, UNDECIDED, NOT_LINEARIZABLE)
    return max((result.verdict for result in judged), key=verdicts.index, default=LINEARIZABLE)


def blocked_operations(operations: Sequence[Operation], order: Iterable[int]) -> list[int]:
    """Return the positions of the operations that could come next, by their times, after those at
    the positions in `order`.

    Among the completed operations that are not in `order`, these are the ones that were called
    before any had returned.
    """
    included = set(order)
    candidates = [
        index
        for index, operation in enumerate(operations)
        if index not in included and operation.completed
    ]
    first_return = min((operations[index].returned or 0 for index in candidates), default=0)
    return [index for index in candidates if operations[index].called <= first_return]


def _check_key(
    key: str,
    operations: tuple[Operation, ...],
    model: Model,
    limits: tuple[int | None, int | None, float | None],
    explain: bool,
) -> KeyResult:
    """Check the operations on one key. `limits` may be a plain tuple, which is cheaper than a
    `Limits` for histories with very many small keys."""
    decide = getattr(model, "decide", None)
    decided = decide(list(operations)) if decide is not None and not explain else None
    if decided is not None:
        verdict, order = decided
        explained = (tuple(order),) if verdict == LINEARIZABLE else ()
        return KeyResult(key, verdict, operations, len(operations), 0, "", explained)
    called, returned = times(operations)
    table = getattr(model, "table", None)
    tries, configurations, seconds = limits
    if table is not None:
        steps, initial, tree, texts = table(operations)
        result = linearizability.search(
            called, returned, steps, tries, configurations, seconds, explain, initial, tree, texts
        )
    else:
        step = _step_by_position(model, operations)
        result = linearizability.search_with_callback(
            called, returned, step, model.initial, tries, configurations, seconds, explain
        )
    verdict, tries, configurations, bound, orders, longest = result
    if len(orders) > 1:
        by_length = sorted(range(len(orders)), key=lambda index: -len(orders[index]))
        ranks = {index: rank for rank, index in enumerate(by_length)}
        orders = [orders[index] for index in by_length]
        longest = {operation: ranks[index] for operation, index in longest.items()}
    frozen = tuple(map(tuple, orders))
    return KeyResult(key, verdict, operations, tries, configurations, bound, frozen, longest)


def _step_by_position(
    model: Model, operations: tuple[Operation, ...]
) -> Callable[[int, Any], tuple[bool, Hashable]]:
    return lambda position, state: model.step(state, operations[position])
