"""Linearizability search, compared with one that tries every order, for tables and callbacks."""

from __future__ import annotations

import random
import sys
import threading
import time
from array import array
from collections import Counter
from itertools import chain, combinations, permutations
from typing import Any

import pytest
from support import WATCHDOG, ci_or_full

from engine.kernels import linearizability
from engine.kernels.linearizability import (
    APPEND,
    COMPARE_AND_SET,
    COMPARE_AND_SET_UNKNOWN,
    COMPARE_FAILED,
    LINEARIZABLE,
    NOT_LINEARIZABLE,
    PUT,
    PUT_UNKNOWN,
    PUT_VERSION_MISMATCH,
    READ,
    UNDECIDED,
    WRITE,
    PrefixTree,
    search_with_callback,
)

HISTORIES = ci_or_full(ci=3000, full=100_000)
TEXTS = [b"a", b"ab", b""]
READ_TEXTS = [b"", b"a", b"aab", b"aba", b"abab", b"b"]

Row = tuple[int, int, int]


def search(called: Any, returned: Any, rows: list[Row], **options: Any) -> Any:
    steps = array("Q", chain.from_iterable(rows)).tobytes()
    return linearizability.search(called, returned, steps, **options)


def after(row: Row, state: Any) -> tuple[bool, Any]:
    """Return the effect of each kind of step. Here a text is its own state, and that of a put is a
    pair."""
    kind, a, b = row
    if kind == READ:
        return state == a, state
    if kind == WRITE:
        return True, b
    if kind == COMPARE_AND_SET:
        return state == a, b
    if kind == COMPARE_FAILED:
        return state != a, state
    if kind == COMPARE_AND_SET_UNKNOWN:
        return True, b if state == a else state
    version = state >> 32
    if kind == PUT:
        return version == a, b
    if kind == PUT_VERSION_MISMATCH:
        return state != 0 and version != a, state
    assert kind == PUT_UNKNOWN
    return True, b if version == a else state


def reference_search(
    called: list[int], returned: list[int | None], rows: list[Row], initial: int
) -> bool:
    certain = [i for i, end in enumerate(returned) if end is not None]
    unknown = [i for i, end in enumerate(returned) if end is None]
    for count in range(len(unknown) + 1):
        for some in combinations(unknown, count):
            for order in permutations([*certain, *some]):
                if respects_times(order, called, returned) and legal(order, rows, initial):
                    return True
    return False


def respects_times(order: tuple[int, ...], called: list[int], returned: list[int | None]) -> bool:
    return not any(
        (end := returned[later]) is not None and end < called[earlier]
        for index, later in enumerate(order)
        for earlier in order[:index]
    )


def legal(order: tuple[int, ...], rows: list[Row], initial: int) -> bool:
    state: Any = initial
    for index in order:
        right, state = after(rows[index], state)
        if not right:
            return False
    return True


def random_history(rng: random.Random) -> tuple[list[int], list[int | None], list[Row], int]:
    versions = rng.random() < 0.5
    kinds = (READ, WRITE, COMPARE_AND_SET, COMPARE_FAILED, COMPARE_AND_SET_UNKNOWN)
    if versions:
        kinds = (READ, PUT, PUT_VERSION_MISMATCH, PUT_UNKNOWN)
    states = [0, 1 << 32, 1 << 32 | 1, 2 << 32, 3 << 32] if versions else [0, 1, 2]
    called, returned, rows = [], [], []
    for _ in range(rng.randint(0, 5)):
        called.append(rng.randrange(12))
        returned.append(None if rng.random() < 0.25 else called[-1] + rng.randrange(8))
        kind, a, b = rng.choice(kinds), rng.choice(states), rng.choice(states)
        if kind in (PUT, PUT_UNKNOWN, PUT_VERSION_MISMATCH):
            a = rng.randrange(3)
            b = (a + 1) << 32 | rng.randrange(2)
        elif returned[-1] is None and kind in (READ, COMPARE_FAILED, COMPARE_AND_SET):
            kind = COMPARE_AND_SET_UNKNOWN
        rows.append((kind, a, b))
    return called, returned, rows, states[0]


def test_search_agrees_with_exhaustive_reference() -> None:
    seen: Counter[bool] = Counter()
    for seed in range(HISTORIES):
        called, returned, rows, initial = random_history(random.Random(seed))
        expected = (
            LINEARIZABLE if reference_search(called, returned, rows, initial) else NOT_LINEARIZABLE
        )
        found = search(called, returned, rows, initial=initial)
        assert found[0] == expected, (seed, called, returned, rows)

        def step(index: int, state: Any, rows: list[Row] = rows) -> tuple[bool, Any]:
            return after(rows[index], state)

        assert search_with_callback(called, returned, step, initial)[0] == expected, seed
        if expected == LINEARIZABLE:
            order = tuple(found[4][0])
            assert respects_times(order, called, returned), seed
            assert legal(order, rows, initial), seed
            assert set(order) >= {i for i, end in enumerate(returned) if end is not None}
        seen[expected == LINEARIZABLE] += 1
    assert min(seen.values()) > HISTORIES / 5, seen


# --- texts ---------------------------------------------------------------------------------------


def test_prefix_tree_has_exactly_all_prefixes() -> None:
    tree = PrefixTree(READ_TEXTS)
    beginnings = {text[:end] for text in READ_TEXTS for end in range(len(text) + 1)}
    states = {text: tree.state_after(0, text) for text in beginnings}
    assert len(set(states.values())) == len(beginnings)
    assert states[b""] == 0
    off = tree.state_after(0, b"x")
    for begin, state in states.items():
        for more in (b"", b"a", b"b", b"ab", b"\x00", b"\xff"):
            expected = states.get(begin + more, off)
            assert tree.state_after(state, more) == expected, (begin, more)
    assert tree.state_after(off, b"") == off
    assert PrefixTree([]).state_after(0, b"a") == off
    with pytest.raises(ValueError, match="is not a state"):
        tree.state_after(999, b"a")


def test_prefix_tree_of_random_texts() -> None:
    rng = random.Random(7)
    for _ in range(ci_or_full(ci=50, full=2000)):
        texts = [bytes(rng.choices(b"abc", k=rng.randrange(30))) for _ in range(rng.randrange(20))]
        tree, known = PrefixTree(texts), {}
        for text in texts:
            for end in range(len(text) + 1):
                state = tree.state_after(0, text[:end])
                assert known.setdefault(text[:end], state) == state
        assert len(set(known.values())) == len(known)
        assert all(tree.add(text) == known.get(text, 0) for text in texts)


def test_long_texts_that_differ_in_one_byte_have_different_states() -> None:
    tree = PrefixTree()
    for position in range(70):
        states = [tree.add(bytes(position) + byte + bytes(69 - position)) for byte in (b"\0", b"x")]
        assert states[0] == tree.state_after(0, bytes(70)) != states[1], position


def test_appends_follow_the_prefix_tree() -> None:
    tree = PrefixTree([b"aab"])
    read = (READ, tree.state_after(0, b"aab"), 0)
    steps = [(APPEND, 1, 0), (APPEND, 0, 0), read]
    assert search([0, 0, 9], [5, 5, 9], steps, tree=tree, texts=TEXTS)[4] == [[1, 0, 2]]
    assert search([0, 6, 9], [5, 7, 9], steps, tree=tree, texts=TEXTS)[0] == NOT_LINEARIZABLE


# --- many operations ------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [63, 64, 65, 127, 128, 129, 300])
def test_windows_of_any_width(count: int) -> None:
    """Concurrent compare-and-set operations that form a chain: only one order is legal."""
    rng = random.Random(count)
    numbers = list(range(count))
    rng.shuffle(numbers)
    rows = [(COMPARE_AND_SET, number, number + 1) for number in numbers]
    called, returned = [0] * count, [9] * count
    found = search(called, returned, rows)
    assert found[0] == LINEARIZABLE
    assert [numbers[index] for index in found[4][0]] == list(range(count))
    rows[numbers.index(count // 2)] = (COMPARE_AND_SET, count + 7, 0)
    assert search(called, returned, rows)[0] == NOT_LINEARIZABLE


@pytest.mark.parametrize("count", [1, 63, 64, 65, 130])
def test_any_number_of_unknown_outcomes(count: int) -> None:
    """Any of the operations may have taken effect, and the last ones must have, in one order."""
    rows = [(COMPARE_AND_SET_UNKNOWN, number, number + 1) for number in range(count)]
    called: list[int] = [0] * count
    returned: list[int | None] = [None] * count
    found = search([*called, 5], [*returned, 6], [*rows, (READ, count, 0)])
    assert found[0] == LINEARIZABLE
    assert found[4] == [list(range(count + 1))]
    assert (
        search([*called, 5], [*returned, 6], [*rows, (READ, count + 1, 0)])[0] == NOT_LINEARIZABLE
    )
    assert search(called, returned, rows)[:3] == (LINEARIZABLE, 0, 0), (
        "unknown operations are not needed"
    )


def test_one_slow_operation_among_many() -> None:
    """An operation that lasts as long as a thousand others makes the window wide for the first of
    them."""
    count = 1000
    called = [0, *range(1, count)]
    returned = [2 * count, *range(1, count)]
    rows = [(WRITE, 0, 7), *((WRITE, 0, number % 3) for number in range(1, count))]
    read = (READ, 7, 0)
    found = search([*called, count + 1], [*returned, count + 2], [*rows, read])
    assert found[0] == LINEARIZABLE
    assert found[4][0][-2:] == [0, count]


@pytest.mark.parametrize("scale", [1, 0.5, 1 << 70])
def test_times_of_any_size_keep_their_order(scale: Any) -> None:
    rows = [(READ, 1, 0), (WRITE, 0, 1)]
    assert search([-scale, 0], [0, None], rows)[0] == LINEARIZABLE
    assert search([-scale, scale], [0, None], rows)[0] == NOT_LINEARIZABLE


def test_concurrent_reads_do_not_multiply_configurations() -> None:
    rows = [(READ, 0, 0)] * 40 + [(READ, 1, 0)]
    for explain in (False, True):
        found = search([0] * 41, [1] * 41, rows, configurations=1000, explain=explain)
        assert (found[0], found[2]) == (NOT_LINEARIZABLE, 40)


# --- limits and errors ----------------------------------------------------------------------------

HARD = [(WRITE, 0, number) for number in range(25)] + [(READ, 99, 0)]
CALLED = [0] * 25 + [1]
RETURNED = [2] * 25 + [3]


@pytest.mark.parametrize(
    ("bound", "name"), [({"tries": 1000}, "tries"), ({"configurations": 500}, "configurations")]
)
def test_reached_limit_is_undecided(bound: dict[str, int], name: str) -> None:
    found = search(CALLED, RETURNED, HARD, **bound)  # type: ignore[arg-type]
    assert (found[0], found[3], found[4]) == (UNDECIDED, name, [])
    assert found[1 if name == "tries" else 2] == next(iter(bound.values()))
    assert search([0], [1], [(READ, 0, 0)], **bound)[0] == LINEARIZABLE  # type: ignore[arg-type]


def test_search_stops_at_its_time_limit() -> None:
    for seconds in (-1.0, 0.0, 0.05):
        found = search(CALLED, RETURNED, HARD, seconds=seconds)
        assert (found[0], found[3]) == (UNDECIDED, "seconds")


def test_limit_of_one_step_never_accepts_two_operations() -> None:
    rows = [(WRITE, 0, 1), (READ, 1, 0)]
    assert search([0, 2], [1, 3], rows, tries=1)[0] == UNDECIDED
    assert search([0, 2], [1, 3], rows, tries=2)[0] == LINEARIZABLE


def test_exception_of_the_model_ends_the_search() -> None:
    def step(index: int, state: Any) -> tuple[bool, Any]:
        raise LookupError(f"no {index}")

    with pytest.raises(LookupError, match="no 0"):
        search_with_callback([0], [1], step, None)
    with pytest.raises(TypeError, match="unhashable"):
        search_with_callback([0], [1], lambda index, state: (True, []), None)
    with pytest.raises(TypeError):
        search_with_callback([0], [1], lambda index, state: None, None)  # type: ignore[arg-type, return-value]


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (([0], [], [(0, 0, 0)]), "a call and a return"),
        (([0], [1], []), "an operation has a step"),
        (([5], [4], [(0, 0, 0)]), "operation 0 returned before"),
        (([0], [1], [(99, 0, 0)]), "99 is not a kind"),
        (([0], [1], [(APPEND, 0, 0)]), "there is no text 0"),
    ],
)
def test_invalid_arguments_are_refused(arguments: Any, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        search(*arguments)


def test_other_threads_run_during_a_search() -> None:
    """Threads are never switched by force here, so the other one runs only if the search releases
    the GIL."""
    may_run, has_run = threading.Event(), threading.Event()
    other = threading.Thread(target=lambda: may_run.wait() and has_run.set())
    interval, deadline = sys.getswitchinterval(), time.monotonic() + WATCHDOG
    sys.setswitchinterval(2 * WATCHDOG)
    try:
        other.start()
        may_run.set()
        while not has_run.is_set():
            assert time.monotonic() < deadline, "the search holds the GIL"
            assert search(CALLED, RETURNED, HARD, tries=100_000)[0] == UNDECIDED
    finally:
        sys.setswitchinterval(interval)
        other.join()


# --- longest orders -------------------------------------------------------------------------------


def test_longest_orders_are_listed_once() -> None:
    rows = [(WRITE, 0, 1), (WRITE, 0, 2), (READ, 1, 0), (READ, 9, 0)]
    _, _, _, _, orders, longest = search([0, 0, 4, 6], [3, 3, 5, 7], rows, explain=True)
    assert orders == [[1, 0, 2]]
    assert longest == {0: 0, 1: 0, 2: 0}
    assert search([0, 0, 4, 6], [3, 3, 5, 7], rows)[4:] == ([], {})
    assert search([0], [1], [(READ, 9, 0)], explain=True)[4:] == ([], {})
