"""Checks of a run's records: each history with one error must fail for that error."""

from __future__ import annotations

import random

import pytest

from engine.testing.chaos.invariants import (
    MinimumTraffic,
    WatchChecker,
    WrongData,
    check_append_only,
    token_of,
)

# --- append-only texts ---------------------------------------------------------------------------


def test_complete_text_passes() -> None:
    check_append_only("t", "", [], ["<a.1>"], ["<a.2>"])
    check_append_only("t", "<a.1><b.1><a.3>", ["<b.1>", "<a.1>"], ["<a.3>", "<a.4>"], ["<a.2>"])
    assert token_of("<a.1><b.1>") == "<b.1>"
    assert token_of("<b.1>") == "<b.1>"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("<a.1><b.1><a.1>", "<a.1> is there 2 times"),
        ("<a.1><u.1><u.1>", "<u.1> is there 2 times"),
        ("<b.1>", "<a.1> was acknowledged and is lost"),
        ("", "was acknowledged and is lost"),
        ("<a.1><b.1><r.1>", "<r.1> was refused, and is there"),
        ("<a.1><b.1><x.1>", "<x.1> was never written, and is there"),
        ("<a.1><b.1", "<b.1> was acknowledged and is lost"),
    ],
)
def test_lost_or_repeated_append_is_detected(text: str, message: str) -> None:
    known = ["<a.1>", "<b.1>"] if "<b" in text or not text else ["<a.1>"]
    with pytest.raises(WrongData, match=message):
        check_append_only("t", text, known, ["<u.1>"], ["<r.1>"])


# --- watch events --------------------------------------------------------------------------------

Event = tuple[int, str, str | None]
EVENTS: list[Event] = [
    (1, "k/a", "<a.1>"),
    (2, "k/t", "<b.1>"),
    (4, "k/a", "<a.2>"),  # revision 3 changed a key that is not watched
    (4, "k/b", "<a.3>"),
    (5, "k/t", "<b.1><u.1>"),
    (6, "k/a", None),
    (7, "k/t", "<b.1><u.1><b.2>"),
]
ACKNOWLEDGED = [
    (1, "k/a", "<a.1>"),
    (2, "k/t", "<b.1>"),
    (4, "k/a", "<a.2>"),
    (4, "k/b", "<a.3>"),
    (6, "k/a", ""),
    (7, "k/t", "<b.2>"),
]


def play(
    events: list[Event], acknowledged: list[tuple[int, str, str]], seed: int = 0, refused: str = ""
) -> None:
    """Feed events and acknowledgements in a random order of the two, as threads do."""
    rng, checker = random.Random(seed), WatchChecker()
    left, acknowledgements = list(events), list(acknowledged)
    if refused and rng.random() < 0.5:
        checker.on_refused(refused)
        refused = ""
    while left or acknowledgements:
        if left and (not acknowledgements or rng.random() < 0.5):
            checker.on_event(*left.pop(0))
        else:
            checker.on_acknowledged(*acknowledgements.pop(0))
    if refused:
        checker.on_refused(refused)
    checker.finish()


@pytest.mark.parametrize("seed", range(50))
def test_complete_watch_passes(seed: int) -> None:
    play(EVENTS, ACKNOWLEDGED, seed, refused="<a.9>")


BROKEN_WATCHES = {
    "skipped": (EVENTS[:1] + EVENTS[2:], "missed the event of k/t at revision 2"),
    "last skipped": (EVENTS[:-1], "missed the event of k/t at revision 7"),
    "half a revision": (EVENTS[:3] + EVENTS[4:], "missed the event of k/b at revision 4"),
    "twice": (EVENTS[:2] + EVENTS[1:], "duplicated, or out of order"),
    "out of order": (
        [EVENTS[1], EVENTS[0], *EVENTS[2:]],
        "duplicated, or out of order|missed the event",
    ),
    "repeated later": ([*EVENTS, EVENTS[2]], "duplicated, or out of order"),
    "done again": (
        [*EVENTS, (8, "k/a", "<a.1>")],
        "<a.1> was executed at revision 1, and again at 8",
    ),
    "another value": ([(1, "k/a", "<z.1>"), *EVENTS[1:]], "at which <a.1> was acknowledged"),
    "not deleted": (
        [*EVENTS[:5], (6, "k/a", "<z.1>"), *EVENTS[6:]],
        "at which its deletion was acknowledged",
    ),
}


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize(("events", "message"), BROKEN_WATCHES.values(), ids=list(BROKEN_WATCHES))
def test_broken_watch_is_detected(events: list[Event], message: str, seed: int) -> None:
    with pytest.raises(WrongData, match=message):
        play(events, ACKNOWLEDGED, seed)


@pytest.mark.parametrize("seed", range(20))
def test_refused_write_that_appears_is_detected(seed: int) -> None:
    with pytest.raises(WrongData, match=r"<u\.1> was refused, but executed"):
        play(EVENTS, ACKNOWLEDGED, seed, refused="<u.1>")


def test_forgotten_tokens_are_not_checked() -> None:
    checker = WatchChecker()
    checker.on_event(1, "k/a", "<a.1>")
    checker.on_refused("<a.2>")
    checker.forget_tokens(["<a.1>", "<a.2>"])
    checker.on_event(2, "k/a", "<a.1>")
    checker.on_event(3, "k/a", "<a.2>")


# --- traffic -------------------------------------------------------------------------------------

OPERATION_KINDS = ("get", "put")
ENOUGH = {"get": 300, "put": 200}
INJECTED = {"kill": 2, "pause": 1, "split": 1, "quiet": 3}


def test_sufficient_traffic_passes() -> None:
    assert not MinimumTraffic(16, 20).shortfall(ENOUGH, OPERATION_KINDS, INJECTED, 3)
    assert not MinimumTraffic(16, 20).shortfall(ENOUGH, OPERATION_KINDS, INJECTED, None)
    assert not MinimumTraffic(2, 1).shortfall({"get": 40}, OPERATION_KINDS, {"kill": 1}, None)


@pytest.mark.parametrize(
    ("acknowledged", "injected", "partitioned_reads", "message"),
    [
        ({"get": 200, "put": 100}, INJECTED, 3, "only 300 operations were acknowledged, of 320"),
        ({"get": 900}, INJECTED, 3, "never acknowledged: put"),
        (ENOUGH, {"kill": 9}, 3, "only 1 kinds of faults were injected, of 4"),
        (ENOUGH, INJECTED, 0, "no read was answered during a partition"),
    ],
)
def test_insufficient_traffic_is_reported(
    acknowledged: dict[str, int], injected: dict[str, int], partitioned_reads: int, message: str
) -> None:
    (found,) = MinimumTraffic(16, 20).shortfall(
        acknowledged, OPERATION_KINDS, injected, partitioned_reads
    )
    assert message in found
