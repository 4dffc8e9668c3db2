"""The linearizability checker, compared with an exhaustive search, a plain search, and known
histories.

Two models here run in Python only, like a service's own: a text that is None at first, and a lock
that any client may release.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Hashable
from itertools import groupby
from typing import Any

import pytest
from support import ci_or_full
from verify.oracles import (
    MISTAKES,
    corrupted,
    is_linearizable,
    legal_prefixes,
    random_history,
    search_orders,
)

from engine.verify import linearizable
from engine.verify.history import Operation
from engine.verify.linearizable import (
    LINEARIZABLE,
    NOT_LINEARIZABLE,
    UNDECIDED,
    UNLIMITED,
    Limits,
    Model,
    SearchLimitReached,
    blocked_operations,
    check,
    find_nonlinearizable_key,
    overall_verdict,
)
from engine.verify.models import MODELS

SMALL = ci_or_full(ci=300, full=50_000)
LARGE = ci_or_full(ci=30, full=5000)
FAULTY = ci_or_full(ci=20, full=1500)


class PythonModel:
    """A model that the kernel does not know, so that it calls back; the answers are the same."""

    def __init__(self, model: Model) -> None:
        self.initial, self.step = model.initial, model.step


class NullableText:
    """A text with put, get and append that is None at first."""

    initial: Hashable = None

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        right, after = True, state
        if operation.kind == "get":
            right = operation.result == state
        elif operation.kind == "put":
            after = operation.argument
        else:
            after = (state or "") + operation.argument
        return right or operation.returned is None, after


class SharedLock:
    """A lock that any client may release; results say whether the state has changed."""

    initial: Hashable = "free"

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        after = "held" if operation.kind == "acquire" else "free"
        return operation.returned is None or operation.result == (state != after), after


def verdict(operations: list[Operation], model: Model, limits: Limits = UNLIMITED) -> str:
    return overall_verdict(check(operations, model, limits))


# --- compared with the oracles --------------------------------------------------------------------


@pytest.mark.parametrize("name", MODELS)
def test_verdict_matches_exhaustive_search(name: str) -> None:
    model = MODELS[name]
    verdicts: Counter[bool] = Counter()
    for seed in range(SMALL):
        rng = random.Random(seed)
        operations = random_history(rng, name, rng.randint(1, 6), rng.randint(1, 4))
        for spoiling in range(3):
            expected = is_linearizable(operations, model)
            assert expected or spoiling, f"seed {seed}: {operations}"
            for checked_model in (model, PythonModel(model)):
                found = verdict(operations, checked_model)
                assert found == (LINEARIZABLE if expected else NOT_LINEARIZABLE), (
                    f"seed {seed}: {operations}"
                )
            assert search_orders(operations, model) == expected, f"seed {seed}: {operations}"
            verdicts[expected] += 1
            operations = corrupted(rng, name, operations)
    assert min(verdicts.values()) > SMALL / 4, verdicts


@pytest.mark.parametrize("name", MODELS)
def test_linearizable_histories_pass(name: str) -> None:
    """Long histories of one copy, with unique values and with only two values."""
    for seed in range(LARGE):
        rng = random.Random(seed)
        clients, count = rng.randint(2, 12), rng.choice((100, 200, 400))
        unknown = rng.choice((0.0, 0.01, 0.05))
        operations = random_history(rng, name, count, clients, unknown, unique=seed % 3 > 0)
        assert verdict(operations, MODELS[name]) == LINEARIZABLE, f"seed {seed}"
        shorter = random_history(rng, name, 60, 4, 0.02, unique=True)
        assert verdict(shorter, PythonModel(MODELS[name])) == LINEARIZABLE, f"seed {seed}"


def test_very_long_linearizable_history_passes() -> None:
    for name, model in MODELS.items():
        operations = random_history(random.Random(1), name, 5000, 10, 0.001, unique=True)
        assert verdict(operations, model) == LINEARIZABLE, name


@pytest.mark.parametrize("mistake", MISTAKES)
def test_faulty_copies_are_detected(mistake: str) -> None:
    """A single copy makes a mistake now and then.

    Concurrency may hide it, so the plain search gives the expected verdict.
    """
    verdicts: Counter[bool] = Counter()
    for name in MISTAKES[mistake]:
        for seed in range(FAULTY):
            rng = random.Random(seed)
            operations = random_history(rng, name, 50, 4, 0.02, unique=True, mistake=mistake)
            expected = search_orders(operations, MODELS[name])
            assert expected is not None
            wanted = LINEARIZABLE if expected else NOT_LINEARIZABLE
            assert verdict(operations, MODELS[name]) == wanted, seed
            if seed % 5 == 0:
                assert verdict(operations, PythonModel(MODELS[name])) == wanted
            verdicts[expected] += 1
    assert verdicts[False] > verdicts.total() / 4, verdicts


# --- known histories ------------------------------------------------------------------------------


def operation(
    kind: str, text: str, called: int, returned: int | None, result: Any = None, key: str = "k"
) -> Operation:
    """Return an operation of a client of its own."""
    return Operation(called, kind, key, text, called, returned, result)


BAD = {
    "a stale read": [
        operation("put", "a", 0, 1),
        operation("put", "b", 2, 3),
        operation("get", "", 4, 5, "a"),
    ],
    "a lost update": [
        operation("append", "a", 0, 5),
        operation("append", "b", 1, 6),
        operation("get", "", 7, 8, "b"),
    ],
    "a doubled append": [operation("append", "a", 0, 1), operation("get", "", 2, 3, "aa")],
    "an append of unknown outcome that is doubled": [
        operation("append", "a", 0, None),
        operation("get", "", 2, 3, "aa"),
    ],
    "an order against real time": [
        operation("append", "a", 0, 1),
        operation("append", "b", 2, 3),
        operation("get", "", 4, 5, "ba"),
    ],
    "a read of the future": [operation("get", "", 0, 1, "a"), operation("put", "a", 2, 3)],
    "a read of an unknown future": [
        operation("get", "", 0, 1, "a"),
        operation("put", "a", 2, None),
    ],
    "two readers who disagree on the order": [
        operation("put", "a", 0, 9),
        operation("put", "b", 0, 9),
        operation("get", "", 1, 2, "a"),
        operation("get", "", 3, 4, "b"),
        operation("get", "", 5, 6, "a"),
    ],
    "an unknown outcome that comes and goes": [
        operation("put", "a", 0, 1),
        operation("put", "b", 2, None),
        operation("get", "", 3, 4, "b"),
        operation("get", "", 5, 6, "a"),
    ],
    "a value that was never written": [operation("get", "", 0, 1, "c")],
    "nothing where something was": [operation("put", "a", 0, 1), operation("get", "", 2, 3, None)],
}
GOOD = {
    "nothing": [],
    "a read of nothing": [operation("get", "", 0, 1, None)],
    "unknown, and it happened": [operation("put", "a", 0, None), operation("get", "", 9, 9, "a")],
    "unknown, and it never did": [operation("put", "a", 0, None), operation("get", "", 9, 9, None)],
    "unknown, and it happened late": [
        operation("put", "a", 0, None),
        operation("get", "", 5, 6, None),
        operation("get", "", 7, 8, "a"),
    ],
    "only unknown ones": [operation("put", "a", 0, None), operation("append", "b", 0, None)],
    "an unknown get says nothing": [operation("get", "", 0, None, "never written")],
    "touching times are concurrent": [operation("put", "a", 0, 5), operation("get", "", 5, 6)],
    "touching times, the other way round": [
        operation("get", "", 0, 5, "a"),
        operation("put", "a", 5, 6),
    ],
    "an instant": [operation("put", "a", 3, 3), operation("get", "", 3, 3, "a")],
    "both orders of what is concurrent": [
        operation("append", "a", 0, 5),
        operation("append", "b", 1, 6),
        operation("get", "", 7, 8, "ba"),
    ],
}


@pytest.mark.parametrize("name", BAD)
def test_wrong_histories_are_found(name: str) -> None:
    for operations in (BAD[name], BAD[name][::-1]):
        assert not is_linearizable(operations, NullableText())
        assert find_nonlinearizable_key(operations, NullableText()) == "k"


@pytest.mark.parametrize("name", GOOD)
def test_right_histories_pass(name: str) -> None:
    for operations in (GOOD[name], GOOD[name][::-1]):
        assert is_linearizable(operations, NullableText())
        assert find_nonlinearizable_key(operations, NullableText()) is None


@pytest.mark.parametrize(
    ("first", "second", "right"),
    [
        (("acquire", True), ("acquire", True), False),
        (("acquire", True), ("acquire", False), True),
        (("acquire", False), ("acquire", True), False),
        (("release", True), ("acquire", True), False),
        (("release", False), ("acquire", True), True),
        (("acquire", True), ("release", False), False),
    ],
)
def test_sequential_lock_operations(first: Any, second: Any, right: bool) -> None:
    history = [
        operation(first[0], "", 0, 1, first[1]),
        operation(second[0], "", 2, 3, second[1]),
    ]
    assert (find_nonlinearizable_key(history, SharedLock()) is None) == right


@pytest.mark.parametrize("name", [*BAD, *GOOD])
def test_kernel_model_gives_the_same_verdict(name: str) -> None:
    """In the kernel's model, a missing text is the empty one."""
    operations = BAD.get(name) or GOOD[name]
    expected = is_linearizable(operations, MODELS["append"])
    assert (find_nonlinearizable_key(operations, MODELS["append"]) is None) == expected


def test_keys_are_independent() -> None:
    good = [operation("put", "a", 0, 1), operation("get", "", 2, 3, "a")]
    bad = [operation("put", "a", 0, 1), operation("get", "", 2, 3, "b")]
    other = [o._replace(key="other") for o in bad]
    assert find_nonlinearizable_key([*good, *other], NullableText()) == "other"
    assert find_nonlinearizable_key([*other, *bad], NullableText()) == "k", "the first by name"
    read_elsewhere = [
        operation("put", "a", 0, 1, key="x"),
        operation("get", "", 2, 3, "a", key="y"),
    ]
    assert find_nonlinearizable_key(read_elsewhere, NullableText()) == "y"


def test_search_is_fast_with_many_concurrent_operations() -> None:
    """Fifteen concurrent operations have 15! orders, but few distinct configurations."""
    together = [operation("put", "same", 0, 100) for _ in range(15)]
    for read, wrong_key in (("other", "k"), ("same", None)):
        history = [*together, operation("get", "", 101, 102, read)]
        assert find_nonlinearizable_key(history, NullableText()) == wrong_key
    chain = [operation("put", str(n), 3 * n, 3 * n + 4) for n in range(3000)]
    chain.append(operation("get", "", 10_000, 10_001, "2999"))
    assert find_nonlinearizable_key(chain, NullableText()) is None


def test_too_many_configurations_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linearizable, "CONFIGURATIONS_MAX", 100)
    unknown = [Operation(n, "put", "a", str(n), 0) for n in range(12)]
    wrong = Operation(99, "get", "a", "", 1, 2, "never written")
    with pytest.raises(SearchLimitReached, match="a: there are more than 100 configurations"):
        find_nonlinearizable_key([*unknown, wrong], NullableText())
    plainly_wrong = operation("get", "", 0, 1, "never written", key="z")
    assert find_nonlinearizable_key([*unknown, wrong, plainly_wrong], NullableText()) == "z"


# --- limits ---------------------------------------------------------------------------------------


def expensive_history(key: str = "k") -> list[Operation]:
    """Return a history that is not linearizable, which takes 2^25 configurations to find out."""
    writes = [Operation(n, "write", key, str(n), 0, 2) for n in range(25)]
    return [*writes, Operation(99, "read", key, (), 3, 4, "never written")]


@pytest.mark.parametrize(
    "limits", [Limits(1000, None), Limits(None, 1000), Limits(None, None, 0.02), Limits(seconds=0)]
)
@pytest.mark.parametrize("called", [False, True])
def test_reached_limit_is_undecided(limits: Limits, called: bool) -> None:
    model = PythonModel(MODELS["register"]) if called else MODELS["register"]
    good = [Operation(1, "read", "a", (), 0, 1, None)]
    bad = [Operation(1, "read", "z", (), 0, 1, "what")]
    results = {one.key: one for one in check([*expensive_history(), *good], model, limits)}
    assert results["k"].verdict == UNDECIDED
    assert results["k"].bound in ("tries", "configurations", "seconds")
    assert overall_verdict(results.values()) == UNDECIDED
    if limits.seconds is None:
        assert verdict([*expensive_history(), *good, *bad], model, limits) == NOT_LINEARIZABLE


def test_time_limit_is_shared_by_all_keys() -> None:
    operations = [o for key in "abc" for o in expensive_history(key)]
    results = check(operations, MODELS["register"], Limits(None, None, 0.02))
    assert [one.bound for one in results] == ["seconds"] * 3
    assert sum(one.tries > 200 * len(one.operations) for one in results) <= 1


def test_expensive_key_is_postponed_under_a_time_limit() -> None:
    """Otherwise it could use all the time, and the violation of a later key would not be found."""
    searched = []

    def step(state: Any, operation: Operation) -> tuple[bool, Hashable]:
        searched.append(operation.key)
        return MODELS["register"].step(state, operation)

    model = PythonModel(MODELS["register"])
    model.step = step
    operations = [*expensive_history("a")[-11:], Operation(1, "read", "z", (), 0, 1, "what")]
    results = check(operations, model, Limits(None, None, 3600))
    assert [key for key, _ in groupby(searched)] == ["a", "z", "a"]
    assert [(one.key, one.verdict) for one in results] == [(k, NOT_LINEARIZABLE) for k in "az"]


def test_violation_remains_if_its_explanation_reaches_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A known violation stays one if there is no time to explain it."""
    bad = [Operation(1, "read", "z", (), 0, 1, "what")]
    real = linearizable._check_key

    def slow(*arguments: Any) -> Any:
        results = real(*arguments)
        return results._replace(verdict=UNDECIDED) if arguments[-1] else results

    monkeypatch.setattr(linearizable, "_check_key", slow)
    assert verdict(bad, MODELS["register"]) == NOT_LINEARIZABLE
    assert overall_verdict(check(bad, MODELS["register"], explain=True)) == NOT_LINEARIZABLE


def test_empty_history_is_linearizable() -> None:
    assert check([], MODELS["register"]) == []
    assert overall_verdict([]) == LINEARIZABLE


# --- keys ----------------------------------------------------------------------------------------


def test_each_key_gets_its_own_verdict() -> None:
    for seed in range(ci_or_full(ci=60, full=2000)):
        rng = random.Random(seed)
        everything, expected = [], {}
        for key in "abc":
            operations = random_history(rng, "append", 6, 3, key=key)
            for _ in range(rng.randrange(3)):
                operations = corrupted(rng, "append", operations)
            expected[key] = verdict(operations, MODELS["append"])
            everything += operations
        rng.shuffle(everything)
        found = {one.key: one.verdict for one in check(everything, MODELS["append"])}
        assert found == expected, f"seed {seed}"


# --- explanations --------------------------------------------------------------------------------


def visible_prefix(operations: list[Operation]) -> Callable[[Any], Any]:
    """Return the kernel's view of a text: which prefix of a read value it is, or None."""
    reads = [o.result for o in operations if o.kind == "get" and o.returned is not None]
    return lambda text: text if any(read.startswith(text) for read in [*reads, ""]) else None


@pytest.mark.parametrize("called", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_explanation_has_the_longest_legal_orders(name: str, called: bool) -> None:
    """Compared with all legal prefixes."""
    model, wrong = PythonModel(MODELS[name]) if called else MODELS[name], 0
    for seed in range(ci_or_full(ci=250, full=10_000)):
        rng = random.Random(seed)
        operations = random_history(rng, name, rng.randint(2, 6), 3)
        for _ in range(3):
            operations = corrupted(rng, name, operations)
        verdicts = visible_prefix(operations) if name == "append" and not called else None
        (results,) = check(operations, model, explain=True)
        if results.verdict == LINEARIZABLE:
            assert results.orders[0] in set(legal_prefixes(operations, model, verdicts))
            continue
        wrong += 1
        legal = set(legal_prefixes(operations, model, verdicts))
        longest: dict[int, int] = {}
        for order in legal:
            for index in order:
                longest[index] = max(longest.get(index, 0), len(order))
        assert set(results.orders) <= legal, f"seed {seed}"
        assert len(set(results.orders)) == len(results.orders)
        assert list(map(len, results.orders)) == sorted(map(len, results.orders), reverse=True)
        assert {i: len(results.orders[at]) for i, at in results.longest.items()} == longest
        assert all(i in results.orders[at] for i, at in results.longest.items())
        for order in results.orders:
            following = blocked_operations(operations, order)
            assert following, "an operation had to come next"
            assert not any((*order, index) in legal for index in following)
    assert wrong > 40, wrong


@pytest.mark.parametrize("name", ["register", "versioned", "lock"])
def test_explanation_of_a_long_history_matches_that_of_a_callback(name: str) -> None:
    """The search cannot skip orders of a callback's reads, because it does not recognize them."""
    violations = 0
    for seed in range(FAULTY):
        rng = random.Random(seed)
        operations = random_history(rng, name, 60, 5, 0.03, mistake="an old write is applied again")
        lengths = []
        for model in (MODELS[name], PythonModel(MODELS[name])):
            (result,) = check(operations, model, explain=True)
            lengths.append({i: len(result.orders[at]) for i, at in result.longest.items()})
        assert lengths[0] == lengths[1], f"seed {seed}"
        violations += result.verdict == NOT_LINEARIZABLE
    assert violations


def test_blocked_operations_follow_from_times() -> None:
    operations = [
        operation("put", "a", 0, 9),
        operation("get", "", 1, 2, "x"),
        operation("get", "", 3, 4, "y"),
        operation("put", "b", 0, None),
    ]
    assert blocked_operations(operations, ()) == [0, 1]
    assert blocked_operations(operations, (1,)) == [0, 2]
    assert blocked_operations(operations, (1, 0, 2)) == []
