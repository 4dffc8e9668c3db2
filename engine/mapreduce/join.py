"""`JoinJob`: a job that brings together the records of two inputs that have the same key."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import product
from typing import Any, ClassVar

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.join_sides import Sides, sides_by_name
from engine.mapreduce.job import Job, Pair, job_counters

JOIN_TYPES = ("inner", "left", "right", "outer")
MATCHED, MATCHED_NONE = "matched keys", "matched keys with None"
UNMATCHED = {"left": "unmatched left keys", "right": "unmatched right keys"}
"""Names of the counters for keys that occur on one side only, by that side."""
_DETAILS = {
    (side, kind): f"{name} of type {kind.__name__}"
    for side, name in UNMATCHED.items()
    for kind in (str, int)
}


class JoinJob(Job):
    """Base class of joins: set `left_input`, and define `map_left`, `map_right` and maybe `join`.

    The left values of one key must fit into memory. Keys of different types never match, so a join
    of text with numbers fails, as does one whose sides have no type of key in common.

    To join the outputs of two jobs, write them with `--format pairs`, set `records = "pairs"`, and
    give both map functions the parameters `key, value`. With `records = "auto"`, one side can be a
    table. In a program, set `left_input = 1` and call `run(Join, run(First, …), run(Second, …))`.
    """

    left_input: ClassVar[str | int | type[Job]] = ""
    """Says which input is the left side of the join. All other inputs form the right side.

    It is the name, path, URL or pattern of the files, or of a folder or archive that contains them.
    It can also be the position of an INPUT argument, counted from 1. In that case, quote any INPUT
    that is a pattern, so that the shell does not expand it.

    If the join is a later step of a pipeline, its right side is the pairs of the step before, and
    `records` describes only the left input. `left_input` can then also be the class of an earlier
    step.
    """
    how: ClassVar[str] = "inner"
    """Type of the join, as in SQL: "inner", "left", "right" or "outer". The last three also keep
    values that have no partner."""
    match_none: ClassVar[bool] = False
    """If True, missing keys match each other, as in pandas. By default they match nothing, as in
    SQL, and `how` decides whether their values are kept.

    A key is missing if it is None or NaN, or a tuple that contains one of these. If `records` is
    "csv" or "auto", the key "" is missing too, since that is what an empty cell gives.
    """

    _engine_sides: Sides | None = None
    _engine_side: tuple[Any, ...] = (None,)
    """Cache for `map`: the path of the current document, followed by the result of `_side_of` for
    it."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        name = type(self).__name__
        left = self.left_input
        if not ((isinstance(left, str) and left) or (type(left) is int and left > 0)):
            raise UsageError(f'{name}: name the left input, such as left_input = "users.csv".')
        if self.how not in JOIN_TYPES:
            known = ", ".join(f'"{how}"' for how in JOIN_TYPES)
            raise UsageError(f"{name}: how must be one of {known}, not {self.how!r}.")
        for method in ("map_left", "map_right"):
            if getattr(type(self), method) is getattr(JoinJob, method):
                raise UsageError(f"{name}: write `def {method}(self, record)`, which yields pairs.")

    def map_left(self, record: Any) -> Iterator[Pair]:
        """Yield (key, value) pairs for a record of the left input.

        If the left input is the pairs of another job, the method may take `(self, key, value)`
        instead.
        """
        raise NotImplementedError  # pragma: no cover

    def map_right(self, record: Any) -> Iterator[Pair]:
        """Yield (key, value) pairs for a record of the right input."""
        raise NotImplementedError  # pragma: no cover

    def join(self, key: Any, left: Any, right: Any) -> Iterator[Pair]:
        """Yield the output pairs for one left and one right value of a key. The default yields
        `key, (left, right)`.

        For a value without a partner, which `how` may keep, the other argument is None.
        """
        yield key, (left, right)

    def map(self, document: str, record: Any) -> Iterator[Pair]:
        """Pass a record to `map_left` or `map_right`, and yield its pairs with each value tagged
        with its side."""
        path = self.input_path or document
        if path != self._engine_side[0]:
            self._engine_side = (path, *_side_of(self, path))
        _, is_left, method, takes_pair = self._engine_side
        counters, name = job_counters(self), "left records" if is_left else "right records"
        counters[name] = counters.get(name, 0) + 1  # faster than `increment`
        if takes_pair and self.records == "pairs":
            record = document, record  # `map` has got the key and the value
        for key, value in method(*record) if takes_pair else method(record):
            yield key, (is_left, value)

    def reduce(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        """Join each right value with each left value, in the order of the inputs."""
        if type(key) is str:
            has_none = not key and self.records in ("csv", "auto")
        else:
            has_none = type(key) is not int and _is_missing(key)
        can_match = not has_none or self.match_none
        lefts = [value for is_left, value in values if is_left] if can_match else []
        partners = lefts or ([None] if self.how in ("right", "outer") else [])
        has_right = False
        for is_left, right in values:
            if not is_left:
                has_right = True
                for left in partners:
                    yield from self.join(key, left, right)
        if lefts and has_right:
            self.increment(MATCHED)
            if has_none:
                self.increment(MATCHED_NONE)
            return
        if has_right:
            _count_unmatched(self, "right", key, has_none)
        if lefts or (not can_match and any(is_left for is_left, _ in values)):
            _count_unmatched(self, "left", key, has_none)
            if self.how in ("left", "outer"):
                for left in lefts or (value for is_left, value in values if is_left):
                    yield from self.join(key, left, None)


def _side_of(job: JoinJob, path: str) -> tuple[bool, Callable[..., Iterable[Pair]], bool]:
    """Return three things about the document at `path`: whether it belongs to the left input, the
    method that maps its records, and whether that method takes (key, value) instead of a record."""
    is_left = any((job._engine_sides or sides_by_name(str(job.left_input))).matches(path))
    method = job.map_left if is_left else job.map_right
    return is_left, method, _needs_two_arguments(getattr(method, "__func__", None))


@lru_cache(maxsize=8)
def _needs_two_arguments(function: Callable[..., Any] | None) -> bool:
    """Return whether a method has exactly two required parameters after `self`, as `map_left(self,
    key, value)` has."""
    from engine.signatures import signature

    others = list(signature(function).parameters.values())[1:] if function else []
    return sum(one.default is one.empty and one.kind < one.VAR_POSITIONAL for one in others) == 2


def _is_missing(key: Any) -> bool:
    if type(key) is tuple:
        return any(_is_missing(item) for item in key if type(item) not in (str, int))
    return key is None or key != key


def _count_unmatched(job: JoinJob, side: str, key: Any, has_none: bool) -> None:
    """Count a key that has no partner on the other side, in total and by its type.

    It updates the counters directly, which takes half the time of `increment`.
    """
    counters, name = job_counters(job), UNMATCHED[side]
    counters[name] = counters.get(name, 0) + 1
    if has_none or (detail := _DETAILS.get((side, type(key)))) is None:
        detail = f"{name} with None" if has_none else f"{name} of type {_type_name(key)}"
    counters[detail] = counters.get(detail, 0) + 1


def _type_name(key: Any) -> str:
    """Describe the type of a key for the name of a counter, such as "int" or "(str, int)". Keys
    with different descriptions can never match."""
    if type(key) is tuple:  # only its first items, since the number of counters is limited
        names = [type(item).__name__ for item in key[:4]]
        if len(key) > 4:
            names.append("…")
        return f"({', '.join(names)})"
    zone = "" if getattr(key, "tzinfo", None) is None else " with time zone"
    return type(key).__name__ + zone


# --- interface for the engine --------------------------------------------------------------------


def with_side(job: JoinJob, pairs: Iterable[Pair]) -> Iterable[Pair]:
    """Tag the values of pairs from `end_split` with the side of the current document, as
    `JoinJob.map` does for its own."""
    is_left = _side_of(job, job.input_path)[0]
    return ((key, (is_left, value)) for key, value in pairs)


def set_sides(job: Job, text: str) -> None:
    """Tell a join which input files are on its left side. `text` is the JSON of the `Sides` that
    the planner has found."""
    sides = Sides(*json.loads(text))
    vars(job)["_engine_sides"] = sides._replace(aliases=frozenset(sides.aliases))


def join_counters(job: Job, counted: Mapping[str, int]) -> dict[str, int]:
    """Return the counters of a finished join, including those that are 0."""
    if type(job).map is not JoinJob.map or type(job).reduce is not JoinJob.reduce:
        return dict(counted)
    always = ("left records", "right records", MATCHED, *UNMATCHED.values())
    return dict(sorted((dict.fromkeys(always, 0) | dict(counted)).items()))


def check_key_types(job: Job, counters: Mapping[str, int]) -> None:
    """Raise JobFailed if the counters of a join show that keys could not match because of their
    types: the sides have no type in common, or one has unmatched text and the other numbers."""
    left, right = (
        {name.removeprefix(prefix) for name in counters if name.startswith(prefix)}
        for prefix in (f"{UNMATCHED[side]} of type " for side in ("left", "right"))
    )
    pairs = sorted(product(left, right))
    wrong = [pair for pair in pairs if _comparable(pair[0]) != _comparable(pair[1])]
    if counters.get(MATCHED, 0) > counters.get(MATCHED_NONE, 0) or wrong != pairs:
        wrong = [pair for pair in wrong if set(map(_comparable, pair)) == {"str", "number"}]
    if wrong:
        raise JobFailed(
            f"{type(job).__name__}: left keys of type {wrong[0][0]} cannot match right keys of "
            f"type {wrong[0][1]}; convert them to one type in map_left and map_right."
        )


def _comparable(type_name: str) -> str:
    """Return the same name for all types of numbers, since equal numbers are one key."""
    return re.sub(r"\b(int|float|Decimal)\b", "number", type_name)
