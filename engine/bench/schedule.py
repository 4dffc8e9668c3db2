"""The number of a benchmark's rounds: fixed, or as many as a comparison in duets needs."""

from __future__ import annotations

import time
from collections.abc import Callable

from engine.bench.rounds import RoundRunner

PLAIN_ROUNDS = 5
COMPARED_ROUNDS = 10
"""Rounds of a comparison in turns. They vary too much to stop early: one of several looks at them
would often raise a false alarm."""
LOOKS = (4, 6, 8, 10, 12, 16, 32, 64, 128)
"""Rounds after which duets are judged. With even numbers, each version is first equally often."""
GIVE_UP_ROUNDS, GIVE_UP_SECONDS = 16, 20
"""A comparison stays undecided once it has had both these rounds and this time."""


def play_rounds(
    rounds: RoundRunner,
    total: int | None,
    is_decided: Callable[[], bool],
    needs_turns: Callable[[], bool] = lambda: True,
) -> None:
    """Warm up, and play `total` rounds or by default as many as are needed."""
    rounds.warm_up()
    begin = time.monotonic()
    while total is None and rounds.has_duets:
        if rounds.finished in LOOKS:
            is_late = time.monotonic() - begin > GIVE_UP_SECONDS
            if is_decided() or rounds.finished >= (GIVE_UP_ROUNDS if is_late else LOOKS[-1]):
                return
        rounds.play(None, with_turns=needs_turns())
    total = total or (COMPARED_ROUNDS if len(rounds.groups[0]) > 1 else PLAIN_ROUNDS)
    while rounds.finished < total:
        rounds.play(total)
