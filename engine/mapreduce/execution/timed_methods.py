"""Shows calls of `combine` and `partition` on the progress page, for `--record-timeout`.

For `map` and `reduce`, the compiled loops do that. The Python wrappers here cost more per call, so
they are only installed for jobs with a timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic_ns
from types import GeneratorType
from typing import Any

from engine.mapreduce.job import Job
from engine.mapreduce.progress import PHASE, RECORD_STARTED_AT, TIMED_METHODS


class _TimedMethod:
    """Wrapper of a job's `combine` or `partition` that shows each call and its start time to the
    coordinator, which enforces `--record-timeout`. Other attributes are passed through to the
    method."""

    def __init__(self, method: Callable[..., Any], phase: int, page: memoryview) -> None:
        self._method, self._phase, self._page = method, phase, page

    def __call__(self, *arguments: Any) -> Any:
        page = self._page
        before = page[PHASE]
        page[RECORD_STARTED_AT], page[PHASE] = monotonic_ns(), self._phase
        try:
            result = self._method(*arguments)
            return list(result) if type(result) is GeneratorType else result
        finally:
            page[PHASE] = before

    def __getattr__(self, name: str) -> Any:
        return getattr(self._method, name)


def time_methods(job: Job, page: memoryview) -> None:
    """Wrap `combine` and `partition` of this job object, so that `--record-timeout` applies to each
    of their calls."""
    for phase, name in TIMED_METHODS.items():
        method = getattr(job, name)
        if callable(method):
            vars(job)[name] = _TimedMethod(method, phase, page)
