"""Trace of a test run of a job: the first calls of the job's methods, and notes such as reads of a
clock.

A trace never decides a verdict. It only shows which call made the outputs of two runs differ. Each
line of the trace file is a `Call` as JSON.
"""

from __future__ import annotations

import json
import os
import random
import reprlib
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Any

from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_sources import user_modules
from engine.record import Record

METHODS = ("map", "combine", "partition", "reduce", "line")
CLOCK, STATE, HAS_COMBINE = "clock", "state", "has combine"
"""Values of `Call.method` for trace entries that are notes instead of calls: the job read a clock,
one of its variables changed, or it has a `combine` method."""
RECORDS, DROPPED = "records", "dropped"
"""Values of `Call.method` for two notes in a trace. `RECORDS` gives the job's `records` setting.
`DROPPED` names a key for which `combine` yielded nothing for a part of the values."""
REDUCE_STATE = "reduce state"
"""Value of `Call.method` for a note in a trace that one of the job's variables changed during a
reduce task."""
GENERATOR = "the random generator "
"""Prefix that marks a variable in a trace as a random generator."""
CALLS_MAX = 20_000
"""Maximum number of calls of each method that a worker records in the trace."""
ITEMS_MAX = 10_000
"""Maximum number of a call's yielded pairs that go into its digest. A call of `combine` or `reduce`
that gets more values than this is not recorded."""
PAIRS_SHOWN = 20
SHOWN_MAX = 100
"""Maximum number of characters to which a record, key or result is shortened for display."""


class Call(Record):
    """One entry in the trace of a job's run: a call of one of the job's methods, or a note of
    another event, such as a read of the clock. Texts are shortened, but digests cover the whole
    value."""

    step: int
    """Step of the pipeline, from 1. It is 0 for a read of the clock, which may happen before the
    first step."""
    method: str
    subject: str
    """The record or key that the method was called with, or the subject of a note."""
    arguments: str = ""
    """Digest of the arguments."""
    result: str = ""
    """Digest of the result."""
    content: str = ""
    """Digest of the result that ignores the order of the pairs from `map` and `combine`. For other
    methods it equals `result`."""
    shown: tuple[str, ...] = ()
    """The first pairs of the result, as text for the report."""


def shorten(text: str) -> str:
    return text if len(text) <= SHOWN_MAX else f"{text[: SHOWN_MAX - 1]}…"


def subject_of(value: Any) -> str:
    return shorten(_repr(value))


def digest_of(value: Any) -> str:
    return blake2b(_text(value).encode(errors="replace"), digest_size=8).hexdigest()


def _text(value: Any) -> str:
    """Return the `repr` of a value, but with sorted sets, and with lists for tuples of any kind."""
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(_text, value)))}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_text, value))}]"
    return _repr(value)


def _repr(value: Any, function: Callable[[Any], str] = repr) -> str:
    try:
        return function(value)
    except Exception:  # such as an integer with too many digits, which is valid data
        return type(value).__name__


class TraceWriter:
    """Appends the calls and notes of one process to the trace file of a run."""

    def __init__(self, folder: str, step: int) -> None:
        # Use a raw descriptor: if the job could reach an open file object, the engine would not
        # fork its workers from the coordinator.
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._descriptor, self._step = os.open(os.path.join(folder, "trace"), flags, 0o666), step
        self._notes: set[tuple[str, str]] = set()

    def _write(self, *fields: Any) -> None:
        os.write(self._descriptor, json.dumps(Call(self._step, *fields)).encode() + b"\n")

    def note(self, kind: str, subject: str) -> None:
        """Add a note, such as a read of the clock, to the trace. Repetitions of the same note are
        skipped."""
        if (kind, subject) not in self._notes and len(self._notes) < CALLS_MAX:
            self._notes.add((kind, subject))
            self._write(kind, subject)

    def traced(self, job: Job, method: str) -> Callable[..., Any]:
        """Return a wrapper of one of the job's methods that records its calls in the trace."""
        function: Callable[..., Any] = getattr(job, method)
        calls = 0

        def call(*arguments: Any) -> Any:
            nonlocal calls
            values = arguments[1] if method in ("combine", "reduce") else []
            if (
                (calls := calls + 1) > CALLS_MAX
                or type(values) is not list
                or len(values) > ITEMS_MAX
            ):
                return function(*arguments)
            is_record = method == "map" and job.records != "pairs"
            subject = subject_of(arguments[1] if is_record else arguments[0])
            input_name = job.input_name if is_record else None
            fields = method, subject, digest_of((input_name, arguments))
            result = function(*arguments)
            if method in ("partition", "line"):
                self._write(*fields, digest := digest_of(result), digest, (shorten(_repr(result)),))
                return result
            return None if result is None else self._record_pairs(fields, result)

        return call

    def _record_pairs(self, fields: tuple[str, ...], pairs: Iterable[Any]) -> Iterator[Any]:
        texts: list[tuple[str, str, str]] = []
        for pair in pairs:
            if len(texts) < ITEMS_MAX and isinstance(pair, tuple | list) and len(pair) == 2:
                texts.append((_text(pair[0]), digest_of(pair[1]), shorten(_repr(pair))))
            yield pair
        if fields[0] == "map":  # the order of different keys has no effect
            texts.sort(key=lambda text: text[0])
        result = [text[:2] for text in texts]
        content = result if fields[0] == "reduce" else sorted(result)
        shown = [text[2] for text in texts[:PAIRS_SHOWN]]
        self._write(*fields, digest_of(result), digest_of(content), shown)


def variables_of(job: Job, *, is_seeded: bool) -> dict[str, str]:
    """Return a short description of each attribute of a job and each global variable of its
    modules, by name.

    Two results can be compared to see what has changed. With `is_seeded`, the state of the `random`
    module is included.
    """
    spaces = [("self.", vars(job))]
    spaces += [(f"{cls.__name__}.", dict(vars(cls))) for cls in type(job).__mro__[:-2]]
    modules = user_modules(sys.modules[type(job).__module__]).values()
    spaces += [("the global ", vars(module)) for module in modules]
    texts = {f"{GENERATOR}of the module random": _repr(random.getstate())} if is_seeded else {}
    for prefix, space in spaces:
        for name, value in list(space.items()):
            if issubclass(type(value), random.Random):
                state = _repr(value, lambda generator: repr(generator.getstate()))
                texts[f"{GENERATOR}in {prefix}{name}"] = state
            elif not name.startswith(("__", "_engine_")) and not callable(value):
                texts[prefix + name] = f"{_repr(value, reprlib.repr)} {sys.getsizeof(value, 0)}"
    return texts


# --- reading -------------------------------------------------------------------------------------


def read_trace(folder: str) -> list[Call]:
    """Return the trace in the folder of a run; a killed worker may have left half a line."""
    calls = []
    with open(os.path.join(folder, "trace"), "a+b") as file:
        file.seek(0)
        for line in file:
            try:
                calls.append(Call(*json.loads(line)))
            except ValueError:
                continue
    return calls


def differing_calls(first: list[Call], second: list[Call], key: str) -> tuple[Call, Call] | None:
    """Return one call from each of two traces, with equal arguments but different results, or None.

    Some such pairs are harmless, so the most likely culprit is chosen. Results that differ in
    content are preferred to those that differ only in order. Ties go to the method that runs latest
    in the job, and then to a call that involves `key`.
    """

    def numbered(calls: list[Call]) -> dict[tuple[Any, ...], Call]:
        seen: Counter[tuple[Any, ...]] = Counter()
        found = {}
        for call in calls:
            seen[name := (call.step, call.method, call.arguments)] += 1
            found[*name, seen[name]] = call
        return found

    def rank(calls: tuple[Call, Call]) -> tuple[bool, int, int, bool]:
        call, other = calls
        has_key = call.subject == key or any(pair[1:].startswith(key) for pair in call.shown)
        return call.content != other.content, call.step, METHODS.index(call.method), has_key

    others = numbered(second)
    pairs = ((call, others.get(name, call)) for name, call in numbered(first).items())
    return max((two for two in pairs if two[0].result != two[1].result), key=rank, default=None)
