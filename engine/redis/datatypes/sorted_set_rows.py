"""Storage of a sorted set as ordered rows, and lookup of ranges in it.

A sorted set of n members has 2n rows. The first n are ordered by member, and the last n by score.
So every range by rank, score or member is a run of consecutive rows, which two searches find.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable
from typing import TypeAlias

from engine.kv.containers import (
    BY_MEMBER,
    BY_SCORE,
    ID_BYTES,
    SORTED_SET,
    pack_score,
    unpack_many_scores,
    unpack_score,
)
from engine.redis.datatypes.arguments import index_range, parse_integer
from engine.redis.datatypes.keys import replace_container
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.datatypes.long_double import FLOAT
from engine.redis.replies import CommandError

SCORE_BYTES = 8
MEMBER_START = len(BY_SCORE) + SCORE_BYTES
"""Byte offset of the member's name in a sorted set's key for ordering by score, which consists of a
tag byte, the packed score and the name."""
_AFTER_MEMBERS = BY_SCORE

Scored: TypeAlias = tuple[bytes, bytes]
"""Member of a sorted set and its score, which is encoded as bytes that sort like the numbers."""
FindRanks: TypeAlias = Callable[[Container], tuple[int, int]]
"""Function that locates a range in a sorted set. It returns the half-open range of row positions
(first, last), with first <= last."""


def member_count(zset: Container) -> int:
    return len(zset) // 2


def read_names(zset: Container, first: int, last: int, is_reply: bool = False) -> list[bytes]:
    """Return the names of a sorted set's members in rows `first` up to, but excluding, `last`. A
    sorted set stores each member in two rows: the first half of its rows is ordered by name, and
    the second by score. The range may lie in either half."""
    return zset.rows(first, last, is_reply, MEMBER_START if first >= member_count(zset) else 1)


def _read_columns(
    zset: Container, first: int, last: int, is_reply: bool
) -> tuple[list[bytes], list[bytes]]:
    is_by_score = first >= member_count(zset)
    names = zset.rows(first, last, is_reply, MEMBER_START if is_by_score else len(BY_MEMBER))
    offset = ID_BYTES + len(BY_SCORE) if is_by_score else -1
    return names, zset.column(first, last, False, offset, SCORE_BYTES)


def read_members(zset: Container, first: int, last: int, is_reply: bool = False) -> list[Scored]:
    """Return (name, packed score) for each member in rows `first` up to, but excluding, `last` of a
    sorted set."""
    return list(zip(*_read_columns(zset, first, last, is_reply), strict=True))


def read_scores(
    zset: Container, first: int, last: int, is_reply: bool = False
) -> list[tuple[bytes, float]]:
    """Return (name, score as a float) for each member in rows `first` up to, but excluding, `last`
    of a sorted set."""
    names, packed = _read_columns(zset, first, last, is_reply)
    return list(zip(names, unpack_many_scores(packed), strict=True))


def remove_members(
    zset: Container, first: int, last: int, members: Iterable[Scored] | None = None
) -> None:
    """Remove the members in rows `first` up to, but excluding, `last` from a sorted set. If the
    caller has already read them, it can pass them as `members` to save a second read."""
    if not zset.remove_as_range(first, last):
        for member, score in read_members(zset, first, last) if members is None else members:
            zset.remove(BY_MEMBER + member)
            zset.remove(BY_SCORE + score + member)


def store_members(space: Keyspace, key: bytes, members: list[Scored]) -> int:
    """Replace a key of any type by a sorted set with these members, or delete the key if there are
    none. Return the number of members."""
    rows = [BY_MEMBER + member for member, _ in members]
    rows += [BY_SCORE + score + member for member, score in members]
    values = [score for _, score in members] + [b""] * len(members)
    replace_container(space, key, SORTED_SET, (rows, values))
    return len(members)


def unpack_scores(members: Iterable[Scored]) -> list[tuple[bytes, float]]:
    return [(member, unpack_score(score)) for member, score in members]


# --- ranges: the functions raise CommandError -----------------------------------------------------


def parse_rank_range(start: bytes, stop: bytes, reverse: bool = False) -> FindRanks:
    indexes = parse_integer(start), parse_integer(stop)

    def find_ranks(zset: Container) -> tuple[int, int]:
        count = member_count(zset)
        first, last = index_range(*indexes, count)
        return (2 * count - last, 2 * count - first) if reverse else (count + first, count + last)

    return find_ranks


def parse_score_range(low: bytes, high: bytes) -> FindRanks:
    return _between(_score_row(low, is_end=False), _score_row(high, is_end=True))


def parse_lex_range(low: bytes, high: bytes) -> FindRanks:
    """Parse the bounds of BYLEX, and return a function that finds this range in a sorted set. The
    range follows the order of the members' names even if their scores differ; Redis defines no
    result for that case."""
    return _between(_member_row(low, is_end=False), _member_row(high, is_end=True))


def _between(start: bytes, end: bytes) -> FindRanks:
    return lambda zset: (zset.rank(start), zset.rank(end)) if start < end else (0, 0)


def _score_row(bound: bytes, *, is_end: bool) -> bytes:
    is_exclusive = bound[:1] == b"("
    packed = pack_score(_parse_bound(bound.removeprefix(b"(")))
    if is_exclusive != is_end:
        packed = (int.from_bytes(packed) + 1).to_bytes(SCORE_BYTES)
    return BY_SCORE + packed


def _parse_bound(text: bytes) -> float:
    """Parse a bound of BYSCORE. Unlike a score, it may be empty, begin with white space, and
    overflow."""
    if not (text := text.partition(b"\0")[0]):
        return 0.0
    if match := FLOAT.fullmatch(text.lstrip()):
        with contextlib.suppress(OverflowError):
            return float.fromhex(text.decode()) if match["hex"] else float(text)
        return -math.inf if match[0].startswith(b"-") else math.inf
    raise CommandError("ERR min or max is not a float")


def _member_row(bound: bytes, *, is_end: bool) -> bytes:
    if bound[:1] in (b"(", b"["):
        is_exclusive = bound[:1] == b"("
        return BY_MEMBER + bound[1:] + (b"\0" if is_exclusive != is_end else b"")
    if bound not in (b"-", b"+"):
        raise CommandError("ERR min or max not valid string range item")
    return BY_MEMBER if bound == b"-" else _AFTER_MEMBERS
