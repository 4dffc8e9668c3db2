"""Gives a step of a pipeline the counters and side results of earlier steps.

Workers receive a `StepRun` for each earlier step, as JSON. A process reads a side result from the
folder of its step when the job first calls `result_of` for it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from engine.mapreduce.job import Job
from engine.mapreduce.loading.step_classes import place_of
from engine.record import Record


class StepRun(Record):
    """One finished execution of a pipeline's step, with its counters and its output folder."""

    step: int
    """Position of the step among all steps of the pipeline, from 0."""
    counters: dict[str, int]
    output: str


def earlier_text(runs: Iterable[StepRun]) -> str:
    """Encode the latest execution of each step as JSON, in the order in which they ran."""
    last: dict[int, StepRun] = {}
    for run in runs:
        last.pop(run.step, None)
        last[run.step] = run
    return json.dumps(list(last.values()))


class EarlierSteps:
    """The counters and results of the steps that have run before the pipeline step `cls`.

    `text` comes from `earlier_text`. The methods raise ValueError for a class that is not an
    earlier step.
    """

    def __init__(self, cls: type[Job], text: str) -> None:
        self.text, place = text, place_of(cls)
        assert place is not None
        runs = [StepRun(*run) for run in json.loads(text)]
        self._runs: dict[Any, StepRun | None] = {place.written[n]: None for n in place.loop_steps}
        self._runs |= {place.written[run.step]: run for run in runs}
        self._results: dict[type[Job], dict[Any, Any]] = {}

    def counters(self, step: type[Job]) -> dict[str, int]:
        """Return the counters of an earlier step. They are empty if it is in a loop and has not run
        yet."""
        run = self._last_run(step)
        return run.counters if run else {}

    def result(self, step: type[Job]) -> dict[Any, Any]:
        """Return the output pairs of an earlier step as a dict. It is empty if the step is in a
        loop and has not run yet."""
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
