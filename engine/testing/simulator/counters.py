"""Helper for the event counters that a simulation reports."""

from __future__ import annotations

from collections import Counter


def count_if(counters: Counter[str], event: str, condition: bool) -> None:
    """Add 1 to the counter of an event if the condition holds.

    The counter is created either way. So `engine sim --json` shows 0 for an event that the run
    looked for and never saw, and omits an event that the run never looked for.
    """
    counters[event] += 1 if condition else 0
