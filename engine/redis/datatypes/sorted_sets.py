"""Commands for the members of a sorted set. `COMMANDS` also lists those of `sorted_set_ranges` and
`sorted_set_algebra`."""

from __future__ import annotations

import math
from functools import partial

from engine.kv.containers import BY_MEMBER, BY_SCORE, SORTED_SET, pack_score, unpack_score
from engine.redis.datatypes import sorted_set_algebra, sorted_set_ranges
from engine.redis.datatypes.arguments import (
    parse_count,
    parse_float,
    parse_multi_pop,
    parse_timeout,
    syntax_error,
    timeout_at,
)
from engine.redis.datatypes.command import (
    Args,
    Command,
    WouldBlockError,
    counted_keys,
    key_command,
)
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.datatypes.member_scan import parse_cursor, parse_scan_options, scan_rows
from engine.redis.datatypes.patterns import glob_matches
from engine.redis.datatypes.sampling import parse_sample_options, sample_rows
from engine.redis.datatypes.sorted_set_rows import (
    member_count,
    read_members,
    remove_members,
    unpack_scores,
)
from engine.redis.replies import NULL_ARRAY, CommandError, Pairs, Reply

_ADD_OPTIONS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
_ENDS = b"MIN", b"MAX"


def _add(implied: frozenset[bytes], space: Keyspace, args: Args) -> Reply:
    options, index = implied, 2
    while index < len(args) and (option := args[index].upper()) in _ADD_OPTIONS:
        options, index = options | {option}, index + 1
    pair_count, is_odd = divmod(len(args) - index, 2)
    if is_odd or not pair_count:
        raise syntax_error()
    if options:
        _check_add_options(options, pair_count)
    scores, increments = list(map(parse_float, args[index::2])), b"INCR" in options
    find = space.container if b"XX" in options else space.create
    if (zset := find(args[1], SORTED_SET)) is None:
        return None if increments else 0
    added = changed = 0
    result = None
    for member, given in zip(args[index + 1 :: 2], scores, strict=True):
        old = zset.get(BY_MEMBER + member)
        result = _new_score(options, old, given) if options else given
        if result is None or (packed := pack_score(result)) == old:
            continue
        if old is None:
            added += 1
        else:
            changed += 1
            zset.remove(BY_SCORE + old + member)
        zset.set(BY_MEMBER + member, packed)
        zset.set(BY_SCORE + packed + member, b"")
    if increments:
        return result
    return added + changed if b"CH" in options else added


def _check_add_options(options: frozenset[bytes], pair_count: int) -> None:
    if b"NX" in options and b"XX" in options:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and pair_count > 1:
        raise CommandError("ERR INCR option supports a single increment-element pair")


def _new_score(options: frozenset[bytes], packed: bytes | None, score: float) -> float | None:
    """Return the score that ZADD gives a member, or None if an option such as NX or GT forbids the
    change. `packed` is the member's current score, None for a new member."""
    if packed is None:
        return None if b"XX" in options else score
    if b"NX" in options:
        return None
    old = unpack_score(packed)
    if b"INCR" in options and math.isnan(score := score + old):
        raise CommandError("ERR resulting score is not a number (NaN)")
    if (b"GT" in options and score <= old) or (b"LT" in options and score >= old):
        return None
    return score


def zrem(space: Keyspace, args: Args) -> Reply:
    removed = 0
    if (zset := space.container(args[1], SORTED_SET)) is not None:
        for member in args[2:]:
            if (score := zset.remove(BY_MEMBER + member)) is not None:
                zset.remove(BY_SCORE + score + member)
                removed += 1
    return removed


def _score(zset: Container | None, member: bytes) -> float | None:
    packed = None if zset is None else zset.get(BY_MEMBER + member)
    return None if packed is None else unpack_score(packed)


def zscore(space: Keyspace, args: Args) -> Reply:
    return _score(space.container(args[1], SORTED_SET), args[2])


def zmscore(space: Keyspace, args: Args) -> Reply:
    zset = space.container(args[1], SORTED_SET)
    return [_score(zset, member) for member in args[2:]]


def zcard(space: Keyspace, args: Args) -> Reply:
    zset = space.container(args[1], SORTED_SET)
    return 0 if zset is None else member_count(zset)


def _rank(reverse: bool, space: Keyspace, args: Args) -> Reply:
    zset = space.container(args[1], SORTED_SET)
    if zset is None or (score := zset.get(BY_MEMBER + args[2])) is None:
        return None
    rank = zset.rank(BY_SCORE + score + args[2])
    return len(zset) - 1 - rank if reverse else rank - member_count(zset)


def zrandmember(space: Keyspace, args: Args) -> Reply:
    has_count = len(args) > 2
    count, with_scores = parse_sample_options(args, b"WITHSCORES") if has_count else (1, False)
    if (zset := space.container(args[1], SORTED_SET)) is None:
        return [] if has_count else None
    rows, scores = sample_rows(space, zset, 0, member_count(zset), count)
    members = [row[1:] for row in rows]
    if with_scores:
        return Pairs(zip(members, map(unpack_score, scores), strict=True))
    return members if has_count else members[0]


def zscan(space: Keyspace, args: Args) -> Reply:
    cursor = parse_cursor(args[2])
    if (zset := space.container(args[1], SORTED_SET)) is None:
        return [b"0", []]
    pattern, count = parse_scan_options(args[3:])
    cursor, rows, scores = scan_rows(zset, 0, member_count(zset), cursor, count)
    words: list[bytes] = []
    for row, score in zip(rows, scores, strict=True):
        if glob_matches(pattern, row[1:]):
            words += row[1:], b"%.17g" % unpack_score(score)
    return [b"%d" % cursor, words]


# --- pops -----------------------------------------------------------------------------------------


def _take(space: Keyspace, key: bytes, highest: bool, count: int) -> list[tuple[bytes, float]]:
    """Remove up to `count` members with the highest or the lowest scores from a sorted set, and
    return them with their scores."""
    if (zset := space.container(key, SORTED_SET)) is None:
        return []
    end = len(zset)
    start = end // 2
    first, last = (max(end - count, start), end) if highest else (start, min(start + count, end))
    members = read_members(zset, first, last, True)
    remove_members(zset, first, last, members)
    return unpack_scores(members[::-1] if highest else members)


def _pop(highest: bool, space: Keyspace, args: Args) -> Reply:
    if len(args) > 3:
        raise syntax_error()
    if len(args) == 3:
        return Pairs(_take(space, args[1], highest, parse_count(args[2])))
    members = _take(space, args[1], highest, 1)
    return members[0] if members else []


def _take_from_first(space: Keyspace, keys: Args, highest: bool, count: int) -> Reply:
    for key in keys:
        if members := _take(space, key, highest, count):
            return [key, members]
    return None


def zmpop(space: Keyspace, args: Args) -> Reply:
    return _take_from_first(space, *parse_multi_pop(args, 1, _ENDS)) or NULL_ARRAY


def bzmpop(space: Keyspace, args: Args) -> Reply:
    keys, highest, count = parse_multi_pop(args, 2, _ENDS)
    parse_timeout(args[1])
    if reply := _take_from_first(space, keys, highest, count):
        return reply
    raise WouldBlockError(SORTED_SET, keys, NULL_ARRAY)


def _blocking_pop(highest: bool, space: Keyspace, args: Args) -> Reply:
    parse_timeout(args[-1])
    for key in args[1:-1]:
        if members := _take(space, key, highest, 1):
            return [key, *members[0]]
    raise WouldBlockError(SORTED_SET, args[1:-1], NULL_ARRAY)


def _blocking_pop_command(name: str, highest: bool) -> Command:
    flags, run = "write noscript blocking fast", partial(_blocking_pop, highest)
    return Command(name, -3, flags, 1, -2, 1, run, find_timeout=timeout_at(-1))


COMMANDS: tuple[Command, ...] = (
    key_command("zadd", -4, "write denyoom fast wakes", partial(_add, frozenset())),
    key_command("zincrby", 4, "write denyoom fast wakes", partial(_add, frozenset([b"INCR"]))),
    key_command("zrem", -3, "write fast", zrem),
    key_command("zscore", 3, "readonly fast", zscore),
    key_command("zmscore", -3, "readonly fast", zmscore),
    key_command("zcard", 2, "readonly fast", zcard),
    key_command("zrank", 3, "readonly fast", partial(_rank, False)),
    key_command("zrevrank", 3, "readonly fast", partial(_rank, True)),
    key_command("zrandmember", -2, "readonly", zrandmember),
    key_command("zscan", -3, "readonly", zscan),
    key_command("zpopmin", -2, "write fast", partial(_pop, False)),
    key_command("zpopmax", -2, "write fast", partial(_pop, True)),
    Command("zmpop", -4, "write movablekeys", run=zmpop, find_keys=counted_keys(1)),
    _blocking_pop_command("bzpopmin", False),
    _blocking_pop_command("bzpopmax", True),
    Command(
        "bzmpop",
        -5,
        "write blocking movablekeys",
        run=bzmpop,
        find_keys=counted_keys(2),
        find_timeout=timeout_at(1),
    ),
    *sorted_set_ranges.COMMANDS,
    *sorted_set_algebra.COMMANDS,
)
