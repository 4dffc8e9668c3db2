"""Decides how many rounds a benchmark runs: a fixed number, or as many as a comparison needs to
reach a verdict."""

from __future__ import annotations

import time
from collections.abc import Callable

from engine.bench.rounds import RoundRunner

PLAIN_ROUNDS = 5
COMPARED_ROUNDS = 10
"""Least number of rounds when versions are compared by running them one after the other. Such runs
vary too much to stop early: testing them repeatedly would often raise a false alarm."""
PLAIN_SECONDS, COMPARED_SECONDS = 2, 6
"""Time that is filled with further rounds if the least number takes less. A comparison that can
stop early runs for at least the first."""
LOOKS = (4, 6, 8, 10, 12, 16, 24, 32, 48, 64, 96, 128, 160, 200, 250, 320, 400, 500, 640, 800, 1000)
"""The numbers of rounds after which a comparison is tested for a verdict, if its versions run at
the same time on one core. They are even, so that each version has been started first equally often.
"""
GIVE_UP_ROUNDS, GIVE_UP_SECONDS = 16, 20
"""A comparison without a verdict stops as undecided once it has run at least this many rounds and
at least this many seconds."""


def play_rounds(
    rounds: RoundRunner,
    total: int | None,
    is_decided: Callable[[], bool],
    needs_turns: Callable[[], bool] = lambda: True,
) -> None:
    """Run the warm-up, and then `total` rounds.

    If `total` is None and the compared versions run at the same time on one core, rounds are added
    until `is_decided` returns True or a limit is reached. Any other benchmark without a `total`
    runs a least number of rounds, and more if they are quick.
    """
    rounds.warm_up()
    begin = time.monotonic()
    while total is None and rounds.has_duets:
        if rounds.finished in LOOKS:
            elapsed = time.monotonic() - begin
            if rounds.finished >= (GIVE_UP_ROUNDS if elapsed > GIVE_UP_SECONDS else LOOKS[-1]):
                return
            if elapsed >= PLAIN_SECONDS and is_decided():
                return
        rounds.play(None, with_turns=needs_turns())
    is_compared = len(rounds.groups[0]) > 1
    least = total or (COMPARED_ROUNDS if is_compared else PLAIN_ROUNDS)
    end = begin if total else begin + (COMPARED_SECONDS if is_compared else PLAIN_SECONDS)
    while rounds.finished < least:
        rounds.play(least)
    while rounds.finished < LOOKS[-1] and time.monotonic() < end:
        rounds.play(None)
