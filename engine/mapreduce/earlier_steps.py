"""Gives a step of a pipeline the counters and side results of earlier steps.

Workers get their `StepRun`s as JSON. A process reads a result from the folder of its step when the
job first asks for it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from engine.mapreduce.job import Job
from engine.mapreduce.loading.step_classes import place_of
from engine.record import Record


class StepRun(Record):
    """A finished run of a step."""

    step: int
    """Index of the step in `Place.written`."""
    counters: dict[str, int]
    output: str


def earlier_text(runs: Iterable[StepRun]) -> str:
    """Return the last run of each step, in their order, as JSON."""
    last: dict[int, StepRun] = {}
    for run in runs:
        last.pop(run.step, None)
        last[run.step] = run
    return json.dumps(list(last.values()))


class EarlierSteps:
    """The steps before the one with this class. Its methods raise ValueError."""

    def __init__(self, cls: type[Job], text: str) -> None:
        self.text, place = text, place_of(cls)
        assert place is not None
        runs = [StepRun(*run) for run in json.loads(text)]
        self._runs: dict[Any, StepRun | None] = {place.written[n]: None for n in place.loop_steps}
        self._runs |= {place.written[run.step]: run for run in runs}
        self._results: dict[type[Job], dict[Any, Any]] = {}

    def counters(self, step: type[Job]) -> dict[str, int]:
        """Return the counters of a step; none before its first round."""
        run = self._last_run(step)
        return run.counters if run else {}

    def result(self, step: type[Job]) -> dict[Any, Any]:
        """Return the pairs of a step; none before its first round."""
        if step not in self._results:
            run = self._last_run(step)
            if step.side_result is not True:
                raise ValueError(f"result_of needs `side_result = True` in {step.__name__}")
            self._results[step] = _read_result(step, run.output) if run else {}
        return self._results[step]

    def _last_run(self, step: type[Job]) -> StepRun | None:
        if step not in self._runs:
            known = ", ".join(one.__name__ for one in self._runs) or "none"
            name = getattr(step, "__name__", repr(step))
            raise ValueError(f"{name} is not the class of an earlier step; these are: {known}")
        return self._runs[step]


def _read_result(step: type[Job], output: str) -> dict[Any, Any]:
    from engine.mapreduce.sinks.reading import read_anywhere

    result = {}
    for key, value in read_anywhere(output):
        if key in result:
            raise ValueError(
                f"the result of {step.__name__} has the key {key!r:.80} twice, but result_of "
                "returns a dict; let that step yield one pair for each key"
            )
        result[key] = value
    return result
