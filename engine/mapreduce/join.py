"""`JoinJob`: a job that brings together the records of two inputs that have the same key."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import product
from typing import Any, ClassVar

from engine.errors import JobFailed, UsageError
from engine.kernels.shuffle_values import dataclass_layout
from engine.mapreduce.inputs.join_sides import Sides, sides_by_name
from engine.mapreduce.job import Job, Pair, job_counters

JOIN_TYPES = ("inner", "left", "right", "outer")
MATCHED, MATCHED_NONE = "matched keys", "matched keys with None"
UNMATCHED = {"left": "unmatched left keys", "right": "unmatched right keys"}
"""Names of the counters for keys that occur on one side only, by that side."""
_NUMBERS = ("int", "float", "Decimal")
_NUMERAL = "numeric str"
"""What counters call the type of a text that spells a number, such as "7"."""
_DETAILS = {
    side: {kind: f"{name} of type {kind}" for kind in ("str", _NUMERAL, "int")}
    for side, name in UNMATCHED.items()
}
_is_numeral = re.compile(r"\s*[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?\s*").fullmatch
_EXACT_PARTS = 8
"""Number of the parts of a key whose exact types name a counter. Counters are limited, so further
parts are named as in `_ROUGH`, and each that spells a number has a counter of its own."""
_ROUGH = {_NUMERAL: "str"} | dict.fromkeys(_NUMBERS, "number")


class JoinJob(Job):
    """Base class of joins: set `left_input`, and define `map_left`, `map_right` and maybe `join`.

    The left values of one key must fit into memory. Keys of different types never match, so a join
    fails if a text such as "7" has no partner among numbers, or if its sides have no type of key in
    common.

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

    A key is missing if it is None or NaN, or a tuple or dataclass with a missing part. If `records`
    is "csv" or "auto", "" is missing too, since that is what an empty cell gives.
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
        parts: tuple[Any, ...] | None = None
        if type(key) is str:
            has_none = not key and self.records in ("csv", "auto")
        elif type(key) is int:
            has_none = False
        else:
            parts, has_none = _parts(key, self.records in ("csv", "auto"))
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
            _count_matched(self, key, parts, has_none)
            return
        if has_right:
            _count_unmatched(self, "right", key, parts, has_none)
        if lefts or (not can_match and any(is_left for is_left, _ in values)):
            _count_unmatched(self, "left", key, parts, has_none)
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


def _parts(key: Any, is_csv: bool) -> tuple[tuple[Any, ...], bool]:
    """Return the single values of a key, also those in nested tuples and dataclasses, and whether
    one of them is missing. A named tuple arrives from the shuffle as a tuple."""
    kind: type = type(key)
    if kind is not tuple:
        if not hasattr(key, "__dataclass_fields__"):
            return (key,), key is None or key != key or (is_csv and key == "")
        key = tuple([getattr(key, field) for field in dataclass_layout(kind)[1]])
    has_none = is_csv and "" in key
    for item in key:
        if type(item) is not str and type(item) is not int:
            if type(item) is tuple or hasattr(item, "__dataclass_fields__"):
                found = [_parts(one, is_csv) for one in key]
                return sum([parts for parts, _ in found], ()), any(none for _, none in found)
            has_none = has_none or item is None or item != item
    return key, has_none


def _count_matched(job: JoinJob, key: Any, parts: tuple[Any, ...] | None, has_none: bool) -> None:
    """Count a key that both sides have, and also by its type if it has a number, which a text of
    one side may have been meant to equal. `parts` is None for a str or int.

    It updates the counters directly, which takes half the time of `increment`.
    """
    counters = job_counters(job)
    counters[MATCHED] = counters.get(MATCHED, 0) + 1
    if has_none:
        detail = MATCHED_NONE
    elif parts is None:
        detail = "matched keys of type int" if type(key) is int else ""
    else:
        kind: type = type(key)
        detail = _matched_name(kind, *map(type, parts))
    if detail:
        counters[detail] = counters.get(detail, 0) + 1


@lru_cache(maxsize=256)
def _matched_name(kind: type, *kinds: type) -> str:
    names = [one.__name__ for one in kinds]
    return "" if {*names}.isdisjoint(_NUMBERS) else f"{MATCHED} of type {_type_name(kind, names)}"


def _count_unmatched(
    job: JoinJob, side: str, key: Any, parts: tuple[Any, ...] | None, has_none: bool
) -> None:
    """Count a key that has no partner on the other side, in total and by its type."""
    counters, name = job_counters(job), UNMATCHED[side]
    counters[name] = counters.get(name, 0) + 1
    if has_none:
        detail = f"{name} with None"
    elif parts is None:
        detail = _DETAILS[side]["int" if type(key) is int else _part_name(key)]
    else:
        names = [_part_name(one) for one in parts]
        for place in range(_EXACT_PARTS, len(names)):
            if names[place] == _NUMERAL:
                job.increment(_numeral_counter(side, place + 1))
        detail = f"{name} of type {_type_name(type(key), names)}"
    counters[detail] = counters.get(detail, 0) + 1


def _numeral_counter(side: str, place: int) -> str:
    return f"{UNMATCHED[side]} with {_NUMERAL} as part {place}"


def _part_name(part: Any) -> str:
    if type(part) is str:
        is_numeral = part < ":" and (part.isdecimal() or _is_numeral(part))  # letters sort later
        return _NUMERAL if is_numeral else "str"
    if type(part) is int:
        return "int"
    zone = "" if getattr(part, "tzinfo", None) is None else " with time zone"
    return type(part).__name__ + zone


def _type_name(kind: type, names: list[str]) -> str:
    """Describe the type of a key by those of its parts, such as "int" or "(str, int)"."""
    if kind is not tuple and not hasattr(kind, "__dataclass_fields__"):
        return names[0]
    names[_EXACT_PARTS:] = [_ROUGH.get(name, name) for name in names[_EXACT_PARTS:]]
    return f"{'' if kind is tuple else kind.__name__}({', '.join(names)})"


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
    types: the sides have no type in common, or one has "7" unmatched where the other has
    numbers."""
    left, right, both = (
        sorted(name.removeprefix(prefix) for name in counters if name.startswith(prefix))
        for prefix in (f"{group} of type " for group in (*UNMATCHED.values(), MATCHED))
    )
    wrong = [
        pair for pair in product(left, right + both) if _spells_number(*pair, "left", counters)
    ]
    wrong += [
        pair
        for pair in product(left + both, right)
        if _spells_number(pair[1], pair[0], "right", counters)
    ]
    has_match = counters.get(MATCHED, 0) > counters.get(MATCHED_NONE, 0)
    if not has_match and {*map(_comparable, left)}.isdisjoint(map(_comparable, right)):
        wrong += product(left, right)
    if wrong:
        raise JobFailed(
            f"{type(job).__name__}: left keys of type {wrong[0][0]} cannot match right keys of "
            f"type {wrong[0][1]}; convert them to one type in map_left and map_right."
        )


def _spells_number(type_name: str, other: str, side: str, counters: Mapping[str, int]) -> bool:
    """Return whether a type of key of one side has a text such as "7" where the other type has a
    number."""
    own, others = (re.split(r"[()]|, ", name) for name in (type_name, other))
    return len(own) == len(others) and any(
        two in (*_NUMBERS, "number")
        and (one == _NUMERAL or (one == "str" and _numeral_counter(side, place) in counters))
        for place, (one, two) in enumerate(zip(own, others, strict=True))
    )


def _comparable(type_name: str) -> str:
    """Return one name for all types whose keys may be equal, such as int and float."""
    return re.sub(rf"\b({'|'.join(_NUMBERS)})\b", "number", type_name.replace(_NUMERAL, "str"))
