"""Explains why an experiment changed a job's result, with evidence from the traces and advice for
the job's author."""

from __future__ import annotations

import re
from itertools import zip_longest
from typing import Any

from engine.testing.kill_tests.job_chaos.call_trace import (
    CLOCK,
    DROPPED,
    GENERATOR,
    RECORDS,
    REDUCE_STATE,
    STATE,
    Call,
    differing_calls,
)
from engine.testing.kill_tests.job_chaos.experiments import (
    ELAPSED_TIME,
    KEEPS_STATE,
    KEEPS_STATE_OF_TASKS,
    NOT_ASSOCIATIVE,
    RANDOM,
    REDUCE_KEEPS_STATE,
    Cause,
    Experiment,
)

_NOTICED = {CLOCK: "The job reads the clock in", STATE: "While it runs, the job changes"}
_FOR_COUNTER = (
    "Each worker has a state of its own, so a counter of it, such as the misses of a cache, "
    "depends on how the work is shared: count only what follows from the record or the key."
)
_FOR_LINES = 'If the records of a file belong together, read it whole with records = "files".'
_FOR_DROPS = "It may get any part of the values, so it must not drop them: filter in reduce."
_FOR_FLOATS = (
    "For a mean, yield a sum and a count; for floats, leave combine out and use math.fsum."
)


def explain(
    experiment: Experiment,
    control: list[Call],
    varied: list[Call],
    steps: int,
    difference: dict[str, Any],
) -> dict[str, Any]:
    """Return the report's entry on an experiment that changed the job's result, with cause,
    evidence and advice.

    `control` and `varied` are the traces of the control run and of the experiment. `difference` is
    the result of `first_difference`.
    """
    cause, counter = experiment.cause, difference["counter"]
    comparable = [call for call in control if cause.method in ("", call.method)]
    calls = differing_calls(comparable, varied, difference["key"] or "")
    method = cause.method or (calls[0].method if calls else None)
    step = None
    if calls:
        step = calls[0].step
    elif steps == 1:
        step = 1
    if cause == KEEPS_STATE_OF_TASKS and method == "reduce":
        cause = _cause_in_reduce(control, step)
    result = f"counter {counter!r}" if counter else "output"
    evidence, advice = [f"The {result} changes {experiment.condition}."], cause.advice
    if calls and cause == NOT_ASSOCIATIVE:
        sentence, advice = _explain_grouping(calls, varied)
        evidence.append(sentence)
    elif calls:
        two = _differing_pairs(calls)
        results = f"{two[0]} in one run and {two[1]} in the other" if two else "different results"
        evidence.append(f"For {calls[0].subject}, {method} gave {results}.")
    kind = CLOCK if cause == ELAPSED_TIME else cause.name
    subjects = _notes(control, kind, None) if kind in _NOTICED else []
    if subjects:
        evidence.append(f"{_NOTICED[kind]} {' and '.join(subjects[:3])}.")
    if cause.name == STATE:
        if counter:
            advice = _FOR_COUNTER
        elif cause == KEEPS_STATE and not {"files", "pairs"} >= {*_notes(control, RECORDS, step)}:
            advice += f" {_FOR_LINES}"
        if any(generators := [name.startswith(GENERATOR) for name in subjects]):
            advice = RANDOM.advice if all(generators) else f"{advice} {RANDOM.advice}"
    subject = f"{method} of step {step}" if method and step and steps > 1 else method or "the job"
    return {
        "name": cause.name,
        "method": method,
        "step": step,
        "text": cause.claim.format(method=subject),
        "evidence": evidence,
        "advice": advice,
    }


def _cause_in_reduce(control: list[Call], step: int | None) -> Cause:
    """Return the cause for a `reduce` whose result depends on state in its worker. The choice
    depends on whether reduce tasks, other tasks or both have changed the job's variables."""
    changed, by_reduce = (set(_notes(control, kind, step)) for kind in (STATE, REDUCE_STATE))
    if changed and changed == by_reduce:
        return REDUCE_KEEPS_STATE
    if changed and not by_reduce:
        return KEEPS_STATE_OF_TASKS
    advice = f"{REDUCE_KEEPS_STATE.advice} {KEEPS_STATE_OF_TASKS.advice}"
    return KEEPS_STATE_OF_TASKS._replace(advice=advice)


def _notes(trace: list[Call], kind: str, step: int | None) -> list[str]:
    """Return what a trace's notes of one kind refer to, such as the variables that changed. Unless
    `step` is None, only that step of the pipeline counts."""
    notes = (call for call in trace if call.method == kind and step in (None, call.step))
    return list(dict.fromkeys(call.subject for call in notes))


def _differing_pairs(calls: tuple[Call, Call]) -> tuple[str, str] | None:
    pairs = zip_longest(calls[0].shown, calls[1].shown, fillvalue="nothing")
    return next((two for two in pairs if two[0] != two[1]), None)


def _explain_grouping(calls: tuple[Call, Call], varied: list[Call]) -> tuple[str, str]:
    """Return a sentence of evidence, and advice, for a `combine` whose result depends on how its
    values are grouped.

    `calls` has the result for all values of a key at once, and the final result of combining them
    in parts. The latter may contain a value from `map` that no call of `combine` has yielded.
    `varied` is the trace of the run that combined in parts.
    """
    key = calls[0].subject
    whole, parts = _differing_pairs(calls) or ("one result", "another")
    sentence = f"For {key}, combine gave {whole} for all values at once; in parts, {parts} is left"
    if key in _notes(varied, DROPPED, calls[0].step):
        return f"{sentence}, since it yields nothing for a part.", _FOR_DROPS
    has_floats = re.search(r"\d\.\d", (whole + parts).replace(key, ""))
    return f"{sentence}.", _FOR_FLOATS if has_floats else NOT_ASSOCIATIVE.advice
