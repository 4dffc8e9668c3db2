"""Random members, for SPOP, SRANDMEMBER, HRANDFIELD and ZRANDMEMBER."""

from __future__ import annotations

from random import Random

from engine.redis.datatypes.arguments import INT64_MAX, parse_signed_count, syntax_error
from engine.redis.datatypes.command import Args
from engine.redis.datatypes.keyspace import ROWS_READ_MAX, Container, Keyspace
from engine.redis.replies import CommandError

_random = Random()


def parse_sample_options(args: Args, option: bytes) -> tuple[int, bool]:
    """Return the count after the key, and whether `option` follows it. Raises CommandError."""
    count, has_option = parse_signed_count(args[2]), len(args) > 3
    if len(args) > 4 or (has_option and args[3].upper() != option):
        raise syntax_error()
    if has_option and abs(count) > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    return count, has_option


def sample_rows(
    space: Keyspace, container: Container, first: int, last: int, count: int
) -> tuple[list[bytes], list[bytes]]:
    """Return random rows with ranks from `first` to before `last`, and their values: up to `count`
    different ones, or for a negative count exactly that many, which may repeat."""
    length = last - first
    if count >= length:
        return container.items(first, last)
    if -count > length:
        space.count_read(min(-count - length, ROWS_READ_MAX + 1), 0)  # it counts in 64 bits
        rows, values = container.items(first, last)
        chosen = _random.choices(range(length), k=-count)
        rows, values = [rows[index] for index in chosen], [values[index] for index in chosen]
        space.count_read(0, sum(map(len, rows)) + sum(map(len, values)))
        return rows, values
    if abs(count) > ROWS_READ_MAX:  # refuse before the work is done
        space.count_read(abs(count), 0)
    ranks = range(first, last)
    chosen = _random.choices(ranks, k=-count) if count < 0 else _random.sample(ranks, count)
    items = [container.items(rank, rank + 1) for rank in chosen]
    return [row for (row,), _ in items], [value for _, (value,) in items]
