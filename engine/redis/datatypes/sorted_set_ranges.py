"""Commands for ranges of a sorted set, by rank, by score or by member."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from engine.kv.containers import SORTED_SET
from engine.redis.datatypes.arguments import parse_integer, syntax_error
from engine.redis.datatypes.command import Args, Command, key_command
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.datatypes.sorted_set_rows import (
    FindRanks,
    parse_lex_range,
    parse_rank_range,
    parse_score_range,
    read_members,
    read_names,
    read_scores,
    remove_members,
    store_members,
)
from engine.redis.replies import CommandError, Pairs, Reply

_RANK, _SCORE, _LEX = b"BYRANK", b"BYSCORE", b"BYLEX"
_NO_LIMIT = -1


def _select(
    space: Keyspace, words: Args, by: bytes | None, reverse: bool | None, stores: bool
) -> tuple[list[Any], bool]:
    """Run the query of ZRANGE or a variant, and return a pair: the members, and whether WITHSCORES
    was given. `words` are the command's arguments from the key on.

    The members are plain names by default, (name, score) pairs with WITHSCORES, and (name, packed
    score) pairs if `stores` is set. If `by` or `reverse` is None, it is taken from the command's
    options.
    """
    with_scores, offset, limit, index = False, 0, _NO_LIMIT, 3
    while index < len(words):
        option = words[index].upper()
        if option == b"WITHSCORES" and not stores:
            with_scores = True
        elif option == b"LIMIT" and index + 2 < len(words):
            offset, limit = parse_integer(words[index + 1]), parse_integer(words[index + 2])
            index += 2
        elif option == b"REV" and reverse is None:
            reverse = True
        elif option in (_SCORE, _LEX) and by is None:
            by = option
        else:
            raise syntax_error()
        index += 1
    low, high = (words[2], words[1]) if reverse else (words[1], words[2])
    if by == _SCORE:
        find_ranks = parse_score_range(low, high)
    elif by == _LEX:
        if with_scores:
            raise CommandError(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX"
            )
        find_ranks = parse_lex_range(low, high)
    elif limit == _NO_LIMIT:
        find_ranks, offset = parse_rank_range(words[1], words[2], bool(reverse)), 0
    else:
        raise CommandError(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
    zset = space.container(words[0], SORTED_SET)
    if zset is None or offset < 0:
        return [], with_scores
    first, last = find_ranks(zset)
    count = last - first - offset if limit < 0 else min(last - first - offset, limit)
    first = last - offset - count if reverse else first + offset
    members: list[Any]
    if stores:
        members = read_members(zset, first, first + count)
    elif with_scores:
        members = read_scores(zset, first, first + count, is_reply=True)
    else:
        members = read_names(zset, first, first + count, is_reply=True)
    return members[::-1] if reverse else members, with_scores


def _range(by: bytes | None, reverse: bool | None, space: Keyspace, args: Args) -> Reply:
    members, with_scores = _select(space, args[1:], by, reverse, False)
    return Pairs(members) if with_scores else members


def zrangestore(space: Keyspace, args: Args) -> Reply:
    members, _ = _select(space, args[2:], None, None, True)
    return store_members(space, args[1], members)


def _count(parse_range: Callable[[bytes, bytes], FindRanks], space: Keyspace, args: Args) -> Reply:
    find_ranks = parse_range(args[2], args[3])
    if (zset := space.container(args[1], SORTED_SET)) is None:
        return 0
    first, last = find_ranks(zset)
    return last - first


def _remove(parse_range: Callable[[bytes, bytes], FindRanks], space: Keyspace, args: Args) -> Reply:
    find_ranks = parse_range(args[2], args[3])
    if (zset := space.container(args[1], SORTED_SET)) is None:
        return 0
    first, last = find_ranks(zset)
    if 2 * (last - first) == len(zset):  # all members go: deleting the key is faster
        space.delete(args[1])
    else:
        remove_members(zset, first, last)
    return last - first


COMMANDS: tuple[Command, ...] = (
    key_command("zrange", -4, "readonly", partial(_range, None, None)),
    key_command("zrevrange", -4, "readonly", partial(_range, _RANK, True)),
    key_command("zrangebyscore", -4, "readonly", partial(_range, _SCORE, False)),
    key_command("zrevrangebyscore", -4, "readonly", partial(_range, _SCORE, True)),
    key_command("zrangebylex", -4, "readonly", partial(_range, _LEX, False)),
    key_command("zrevrangebylex", -4, "readonly", partial(_range, _LEX, True)),
    key_command("zrangestore", -5, "write denyoom wakes", zrangestore, 2),
    key_command("zcount", 4, "readonly fast", partial(_count, parse_score_range)),
    key_command("zlexcount", 4, "readonly fast", partial(_count, parse_lex_range)),
    key_command("zremrangebyrank", 4, "write", partial(_remove, parse_rank_range)),
    key_command("zremrangebyscore", 4, "write", partial(_remove, parse_score_range)),
    key_command("zremrangebylex", 4, "write", partial(_remove, parse_lex_range)),
)
