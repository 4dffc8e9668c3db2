"""Random members, for SPOP, SRANDMEMBER, HRANDFIELD and ZRANDMEMBER."""

from __future__ import annotations

from random import Random

from engine.redis.datatypes.arguments import INT64_MAX, parse_signed_count, syntax_error
from engine.redis.datatypes.command import Args
from engine.redis.datatypes.keyspace import ROWS_READ_MAX, Container, Keyspace
from engine.redis.replies import CommandError

_random = Random()


def parse_sample_options(args: Args, option: bytes) -> tuple[int, bool]:
    """Parse the arguments after the key of HRANDFIELD or ZRANDMEMBER. Return the count, and whether
    the keyword `option`, such as WITHVALUES, follows it. Raises CommandError."""
    count, has_option = parse_signed_count(args[2]), len(args) > 3
    if len(args) > 4 or (has_option and args[3].upper() != option):
        raise syntax_error()
    if has_option and abs(count) > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    return count, has_option


def sample_rows(
    space: Keyspace, container: Container, first: int, last: int, count: int
) -> tuple[list[bytes], list[bytes]]:
    """Return random rows of a container, chosen from positions `first` up to, but excluding,
    `last`, and their values. A positive `count` returns up to that many different rows. A negative
    one returns exactly `-count` rows, which may repeat."""
    length = last - first
    if count >= length:
        return container.items(first, last)
    # Refuse before doing the work. The count itself may be too large for the 64-bit counter.
    if abs(count) > ROWS_READ_MAX:
        space.count_read(ROWS_READ_MAX + 1, 0)
    ranks = range(length)
    chosen = _random.choices(ranks, k=-count) if count < 0 else _random.sample(ranks, count)
    if 2 * len(chosen) <= length:
        items = [container.items(first + rank, first + rank + 1) for rank in chosen]
        return [row for (row,), _ in items], [value for _, (value,) in items]
    rows, values = container.items(first, last)
    rows, values = [rows[rank] for rank in chosen], [values[rank] for rank in chosen]
    if len(chosen) > length:
        space.count_read(len(chosen) - length, sum(map(len, rows)) + sum(map(len, values)))
    return rows, values
