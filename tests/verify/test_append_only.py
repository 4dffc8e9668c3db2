"""Append-only texts: the check by versions has the same verdict as the search."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
from support import ci_or_full

from engine.verify.append_only import is_append_only
from engine.verify.history import Operation
from engine.verify.linearizable import LINEARIZABLE, NOT_LINEARIZABLE, UNDECIDED, Limits, check
from engine.verify.store_model import StoreModel

HISTORIES = ci_or_full(150, 10_000)
"""Histories for each mistake."""


class SearchOnlyModel(StoreModel):
    """The same model without the shortcut, so that the search decides."""

    decide = None  # type: ignore[assignment]


class ReferenceText:
    """A text that is appended to and read; with a `mistake`, it makes it now and then."""

    def __init__(self, rng: random.Random, mistake: str) -> None:
        self.rng, self.mistake = rng, mistake
        self.text, self.revision, self.version, self.keys = "", 0, 0, 0
        self.past: list[tuple[str, int, int]] = []

    def errs(self, mistake: str) -> bool:
        return mistake == self.mistake and self.rng.random() < 0.3

    def append(self, piece: str) -> tuple[int, int]:
        self.keys += self.rng.randrange(1, 3)  # other keys change, too
        if self.past and self.errs("the last append is forgotten"):
            self.text, self.version = self.text[: self.text.rindex("<")], self.version - 1
        if not self.errs("an append keeps the revision"):
            self.revision = self.keys
        self.version += 2 if self.errs("an append is counted twice") else 1
        if not self.errs("a lost append"):
            self.text += piece * (2 if self.errs("an append is done twice") else 1)
        self.past.append((self.text, self.revision, self.version))
        if self.errs("a request is carried out twice"):
            self.mistake = ""
            return self.append(piece)
        return self.revision, self.version

    def read(self) -> tuple[str, int, int] | None:
        back = self.rng.randrange(1, 4) if self.errs("a stale read") else 1
        return self.past[-back] if back <= len(self.past) else None


MISTAKES = (
    "",
    "an append keeps the revision",
    "an append is counted twice",
    "a request is carried out twice",
    "a lost append",
    "the last append is forgotten",
    "an append is done twice",
    "a stale read",
    "an answer is changed",
    "a time is changed",
)


def random_history(
    rng: random.Random, count: int, unknown: float, mistake: str = ""
) -> list[Operation]:
    """Return a history of overlapping clients.

    Each operation takes effect between its call and its return or, if its outcome is unknown, at
    any time after the call, or never.
    """
    plans = []
    for number in range(count):
        called = number * 3 + rng.randrange(12)
        effect = called + rng.randrange(12)
        note = Operation(number, "append", "t", ("a", f"<c.{number}>"), called)
        if rng.random() < 0.5:
            kind, argument = rng.choice((("get", "a"), ("range", ())))
            note = note._replace(kind=kind, argument=argument)
        if rng.random() < unknown:
            if rng.random() < 0.5:
                plans.append((effect + rng.randrange(30), number, note))
            else:
                plans.append((-1, number, note))
        else:
            plans.append((effect, number, note._replace(returned=effect + rng.randrange(6))))
    text, found = ReferenceText(rng, mistake), []
    for effect, _, note in sorted(plans):
        result: Any = None
        if effect >= 0:
            result = text.append(note.argument[1]) if note.kind == "append" else text.read()
        if note.kind == "range":
            result = ("a", *result) if result else ()
        found.append(note._replace(result=None if note.returned is None else result))
    rng.shuffle(found)
    return corrupted(rng, found, mistake)


def corrupted(rng: random.Random, operations: list[Operation], mistake: str) -> list[Operation]:
    index = rng.randrange(len(operations))
    one = operations[index]
    if mistake == "a time is changed":
        called = rng.randrange(40)
        returned = None if one.returned is None else called + rng.randrange(10)
        one = one._replace(called=called, returned=returned)
    elif mistake == "an answer is changed" and one.result:
        place = rng.randrange(len(one.result))
        part = one.result[place]
        part = part[:-1] if isinstance(part, str) else max(0, part + rng.choice((-1, 1)))
        one = one._replace(result=(*one.result[:place], part, *one.result[place + 1 :]))
    return [*operations[:index], one, *operations[index + 1 :]]


@pytest.mark.parametrize("mistake", MISTAKES)
def test_verdict_matches_the_search(mistake: str) -> None:
    verdicts: Counter[str] = Counter()
    for seed in range(HISTORIES):
        rng = random.Random(f"{seed} {mistake}")
        operations = random_history(rng, rng.randrange(2, 14), rng.choice((0.0, 0.2, 0.5)), mistake)
        (by_search,) = check(operations, SearchOnlyModel())
        (judged,) = check(operations, StoreModel())
        assert judged.verdict == by_search.verdict, f"seed {seed}: {operations}"
        verdicts[judged.verdict] += is_append_only(operations)
        if judged.verdict == LINEARIZABLE:
            assert_explained(operations, judged.orders[0])
    assert verdicts[LINEARIZABLE] > HISTORIES / 20, verdicts
    assert (verdicts[NOT_LINEARIZABLE] > HISTORIES / 20) == bool(mistake), verdicts


def assert_explained(operations: list[Operation], order: tuple[int, ...]) -> None:
    """Check that the order has all completed operations, respects their times, and is legal for the
    model."""
    state: Any = StoreModel.initial
    for place, index in enumerate(order):
        one = operations[index]
        fits, state = StoreModel().step(state, one)
        assert fits
        assert all((operations[i].returned or 1 << 60) >= one.called for i in order[place:])
    assert {i for i, one in enumerate(operations) if one.returned is not None} <= set(order)


def test_many_unknown_appends_are_decided() -> None:
    """The search reaches its limit on them."""
    rng = random.Random(1)
    operations = random_history(rng, 120, 0.4)
    limits = Limits(None, 20_000, None)
    assert check(operations, SearchOnlyModel(), limits)[0].verdict == UNDECIDED
    assert check(operations, StoreModel(), limits)[0].verdict == LINEARIZABLE
    # After all others, an append, and then a read that does not see it.
    version = max(one.result[1] for one in operations if one.kind == "append" and one.returned)
    append = Operation("late", "append", "t", ("a", "<d.1>"), 900, 901, (9000, version + 1))
    assert check([*operations, append], StoreModel(), limits)[0].verdict == LINEARIZABLE
    stale = Operation("late", "get", "t", "a", 902, 903, longest_read(operations))
    assert check([*operations, append, stale], StoreModel(), limits)[0].verdict == NOT_LINEARIZABLE


def longest_read(operations: list[Operation]) -> Any:
    """Return the longest text that was read."""
    reads = [one.result for one in operations if one.kind == "get" and one.result]
    return max(reads, key=lambda read: read[2])


APPEND = Operation(1, "append", "t", ("a", "<c.1>"), 1, 2, (1, 1))


@pytest.mark.parametrize(
    "other",
    [
        APPEND._replace(kind="put"),
        APPEND,
        APPEND._replace(argument=("b", "<c.2>")),
        APPEND._replace(argument=("a", "c.2")),
        APPEND._replace(argument=("a", "")),
    ],
    ids=["a put", "a piece twice", "two keys", "no piece", "nothing appended"],
)
def test_other_operations_are_not_append_only(other: Operation) -> None:
    assert is_append_only([APPEND])
    assert not is_append_only([APPEND, other])
