"""Scenarios that need a leader to stay, on a computer that may stall for an election timeout."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

ATTEMPTS = 4


class UnplannedElection(AssertionError):
    """A leader did not stay for as long as a scenario planned. In the simulator this is a failure.
    On real processes a busy computer causes it too, but only a bug does so in every attempt."""


def require_same_leader(same: bool, otherwise: str = "there was an election") -> None:
    if not same:
        raise UnplannedElection(otherwise)


def play_undisturbed(scenario: Callable[[Path], T], folder: Path) -> T:
    """Run a scenario in a new subfolder, and again after an unplanned election. Every other failure
    is raised at once."""

    def play(attempt: int) -> T:
        subfolder = folder / str(attempt)
        subfolder.mkdir()
        return scenario(subfolder)

    for attempt in range(1, ATTEMPTS):
        with suppress(UnplannedElection):
            return play(attempt)
    return play(ATTEMPTS)
