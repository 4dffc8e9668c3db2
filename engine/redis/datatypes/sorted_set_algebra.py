"""Union, intersection and difference of sorted sets. A plain set is treated as a sorted set in
which every score is 1."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeAlias

from engine.kv.containers import BY_MEMBER, SET, SORTED_SET, pack_score, unpack_score
from engine.record import Record
from engine.redis.datatypes.arguments import parse_float, parse_integer, syntax_error
from engine.redis.datatypes.command import Args, Command, counted_keys
from engine.redis.datatypes.keyspace import PASSED_PER_READ, Container, Keyspace
from engine.redis.datatypes.sorted_set_rows import (
    member_count,
    read_scores,
    store_members,
)
from engine.redis.replies import CommandError, Pairs, Reply

_PAGE_ROWS = 256
"""Number of members that are read at a time. Reading in pages lets ZINTERCARD stop early at its
LIMIT."""


class _Source:
    """Input set of ZUNION, ZINTER or ZDIFF, with its weight. A missing key is an empty set."""

    def __init__(self, space: Keyspace, container: Container | None) -> None:
        self.space = space
        self._container, self.weight, self.size = container, 1.0, 0
        if container is not None:
            self.size = len(container) if container.kind == SET else member_count(container)

    def members(self) -> Iterator[tuple[bytes, float]]:
        """Yield each member with its score multiplied by the weight. A product that would be NaN
        becomes 0."""
        if (container := self._container) is None:
            return
        for first in range(0, self.size, _PAGE_ROWS):
            last = min(first + _PAGE_ROWS, self.size)
            if container.kind == SET:
                yield from [(member, self.weight) for member in container.rows(first, last)]
            else:
                for member, score in read_scores(container, first, last):
                    yield member, _zero_if_nan(score * self.weight)

    def score(self, member: bytes) -> float | None:
        """Return the weighted score of a member, which may be NaN, or None if it is missing."""
        if (container := self._container) is None:
            return None
        if container.kind == SET:
            return None if container.get(member) is None else self.weight
        packed = container.get(BY_MEMBER + member)
        return None if packed is None else unpack_score(packed) * self.weight


_Aggregate: TypeAlias = Callable[[float, float], float]
_Operation: TypeAlias = Callable[[list[_Source], _Aggregate], Iterator[tuple[bytes, float]]]


def _zero_if_nan(score: float) -> float:
    return 0.0 if math.isnan(score) else score


def _sum(total: float, score: float) -> float:
    return _zero_if_nan(total + score)


_AGGREGATES: dict[bytes, _Aggregate] = {b"SUM": _sum, b"MIN": min, b"MAX": max}


def _by_size(sources: list[_Source]) -> list[_Source]:
    """Sort the input sets by size, the smallest first. Redis adds scores in this order, and the
    rounding of the sum depends on it."""
    return sorted(sources, key=lambda source: source.size)


def _union(sources: list[_Source], aggregate: _Aggregate) -> Iterator[tuple[bytes, float]]:
    totals: dict[bytes, float] = {}
    for source in _by_size(sources):
        for member, score in source.members():
            totals[member] = aggregate(totals[member], score) if member in totals else score
    return iter(totals.items())


def _intersection(sources: list[_Source], aggregate: _Aggregate) -> Iterator[tuple[bytes, float]]:
    smallest, *others = _by_size(sources)
    for member, total in smallest.members():
        for source in others:
            if (score := source.score(member)) is None:
                break
            total = aggregate(total, score)
        else:
            yield member, total


def _difference(sources: list[_Source], _: _Aggregate) -> Iterator[tuple[bytes, float]]:
    first, *others = sources
    first.space.count_read(first.size * len(others) // PASSED_PER_READ, 0)  # for the misses
    for member, score in first.members():
        if all(source.score(member) is None for source in others):
            yield member, score


class _Request(Record):
    sources: list[_Source]
    aggregate: _Aggregate
    with_scores: bool
    limit: int


def _parse(space: Keyspace, args: Args, position: int, options: tuple[bytes, ...]) -> _Request:
    """Parse the arguments of ZUNION, ZINTER, ZDIFF or a variant. `position` is the index of the
    number of keys, and `options` are the options that the command allows. Raises CommandError."""
    count = parse_integer(args[position])
    if count < 1:
        name = args[0].decode().lower()
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    index = position + 1 + count
    if index > len(args):
        raise syntax_error()
    sources = [
        _Source(space, space.container(key, SET if space.kind(key) == SET else SORTED_SET))
        for key in args[position + 1 : index]
    ]
    aggregate, with_scores, limit = _AGGREGATES[b"SUM"], False, 0
    while index < len(args):
        option = args[index].upper()
        needed = {b"WEIGHTS": count, b"WITHSCORES": 0}.get(option, 1)
        values = args[index + 1 : index + 1 + needed]
        index += 1 + needed
        if option not in options or index > len(args):
            raise syntax_error()
        if option == b"WEIGHTS":
            for source, weight in zip(sources, values, strict=True):
                source.weight = parse_float(weight, "ERR weight value is not a float")
        elif option == b"WITHSCORES":
            with_scores = True
        elif option == b"LIMIT":
            limit = parse_integer(values[0], "ERR LIMIT can't be negative", 0)
        elif values[0].upper() in _AGGREGATES:
            aggregate = _AGGREGATES[values[0].upper()]
        else:
            raise syntax_error()
    return _Request(sources, aggregate, with_scores, limit)


def _reply(operation: _Operation, options: tuple[bytes, ...], space: Keyspace, args: Args) -> Reply:
    sources, aggregate, with_scores, _ = _parse(space, args, 1, (*options, b"WITHSCORES"))
    members = sorted(operation(sources, aggregate), key=lambda item: (item[1], item[0]))
    return Pairs(members) if with_scores else [member for member, _ in members]


def _store(operation: _Operation, options: tuple[bytes, ...], space: Keyspace, args: Args) -> Reply:
    sources, aggregate, _, _ = _parse(space, args, 2, options)
    members = [(member, pack_score(score)) for member, score in operation(sources, aggregate)]
    return store_members(space, args[1], members)


def zintercard(space: Keyspace, args: Args) -> Reply:
    sources, aggregate, _, limit = _parse(space, args, 1, (b"LIMIT",))
    count = 0
    for _ in _intersection(sources, aggregate):
        if (count := count + 1) == limit:
            break
    return count


def _commands(name: str, operation: _Operation, *options: bytes) -> tuple[Command, Command]:
    reply, store = partial(_reply, operation, options), partial(_store, operation, options)
    store_flags = "write denyoom movablekeys wakes"
    return (
        Command(name, -3, "readonly movablekeys", run=reply, find_keys=counted_keys(1)),
        Command(f"{name}store", -4, store_flags, 1, 1, 1, store, counted_keys(2, 1)),
    )


COMMANDS: tuple[Command, ...] = (
    *_commands("zunion", _union, b"WEIGHTS", b"AGGREGATE"),
    *_commands("zinter", _intersection, b"WEIGHTS", b"AGGREGATE"),
    *_commands("zdiff", _difference),
    Command("zintercard", -3, "readonly movablekeys", run=zintercard, find_keys=counted_keys(1)),
)
