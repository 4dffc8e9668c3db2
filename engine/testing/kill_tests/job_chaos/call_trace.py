"""Trace of an experiment: the first calls of the job's methods, and what else its workers noticed.

A trace never decides a verdict. It shows which call made the outputs of two runs differ. Each line
of its file is a `Call` as JSON.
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
"""Values of `Call.method` for a place that reads a clock, for a variable that has changed, and for
a job that has a `combine`."""
RECORDS, DROPPED = "records", "dropped"
"""The same for the job's kind of records, and for a key of which `combine` has dropped a part."""
REDUCE_STATE = "reduce state"
"""The same for a variable that has changed during a reduce task."""
GENERATOR = "the random generator "
"""Beginning of the name of a variable that is one."""
CALLS_MAX = 20_000
"""Calls of each method that a worker records."""
ITEMS_MAX = 10_000
"""Pairs of a call that are compared; a call with more values than this is not recorded."""
PAIRS_SHOWN = 20
SHOWN_MAX = 100
"""Characters of a text that are kept."""


class Call(Record):
    """A call of a method. Texts are shortened; digests are of the whole ones."""

    step: int
    """0 for a reading of the clock, which may come before the first step."""
    method: str
    subject: str
    """The record or the key."""
    arguments: str = ""
    """Digest of the arguments."""
    result: str = ""
    """Digest of the result."""
    content: str = ""
    """The same, but of `map` and `combine` without the order of their pairs."""
    shown: tuple[str, ...] = ()
    """The first pairs of the result."""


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
    """Appends to the trace of a run, in one process."""

    def __init__(self, folder: str, step: int) -> None:
        # A file object that the job can reach would keep its workers from being copies.
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._descriptor, self._step = os.open(os.path.join(folder, "trace"), flags, 0o666), step
        self._notes: set[tuple[str, str]] = set()

    def _write(self, *fields: Any) -> None:
        os.write(self._descriptor, json.dumps(Call(self._step, *fields)).encode() + b"\n")

    def note(self, kind: str, subject: str) -> None:
        """Record something other than a call, once."""
        if (kind, subject) not in self._notes and len(self._notes) < CALLS_MAX:
            self._notes.add((kind, subject))
            self._write(kind, subject)

    def traced(self, job: Job, method: str) -> Callable[..., Any]:
        """Return a method of the job whose calls are recorded."""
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
            subject = subject_of(arguments[is_record])
            fields = method, subject, digest_of((is_record and job.input_name, arguments))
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
    """Return a short text for each attribute of a job and each global of its modules, and for the
    generator of `random` if the job has seeded it."""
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
    """Return two calls that had equal arguments and different results.

    Some such calls are harmless, so it prefers other content to another order, then the method
    that is nearest to the output, then a call with this key.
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
