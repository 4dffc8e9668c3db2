"""Commands for sets. The members of a set are kept sorted by their bytes."""

from __future__ import annotations

from collections.abc import Callable

from engine.kv.containers import SET
from engine.redis.datatypes.arguments import (
    parse_count,
    parse_integer,
    parse_key_count,
    parse_signed_count,
    syntax_error,
)
from engine.redis.datatypes.command import Args, Command, CommandFunction, counted_keys, key_command
from engine.redis.datatypes.keys import replace_container
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.datatypes.member_scan import parse_cursor, scan_members
from engine.redis.datatypes.sampling import sample_rows
from engine.redis.replies import CommandError, Reply, SetReply

_PAGE_ROWS = 256


def sadd(space: Keyspace, args: Args) -> Reply:
    members = space.create(args[1], SET)
    return sum([members.get(member) is None and members.set(member, b"") for member in args[2:]])


def srem(space: Keyspace, args: Args) -> Reply:
    members = space.container(args[1], SET)
    return 0 if members is None else sum([members.remove(one) is not None for one in args[2:]])


def smembers(space: Keyspace, args: Args) -> Reply:
    members = space.container(args[1], SET)
    return SetReply(() if members is None else members.rows(0, len(members), True))


def _all(members: Container | None) -> list[bytes]:
    return [] if members is None else members.rows(0, len(members))


def sismember(space: Keyspace, args: Args) -> Reply:
    return smismember(space, args)[0]


def smismember(space: Keyspace, args: Args) -> list[int]:
    members = space.container(args[1], SET)
    return [int(members is not None and members.get(one) is not None) for one in args[2:]]


def scard(space: Keyspace, args: Args) -> Reply:
    members = space.container(args[1], SET)
    return 0 if members is None else len(members)


def smove(space: Keyspace, args: Args) -> Reply:
    if (source := space.container(args[1], SET)) is None:
        return 0
    space.container(args[2], SET)
    if source.get(args[3]) is None:
        return 0
    if args[1] != args[2]:
        source.remove(args[3])
        sadd(space, args[1:])
    return 1


def spop(space: Keyspace, args: Args) -> Reply:
    if len(args) > 3:
        raise syntax_error()
    has_count = len(args) == 3
    count = parse_count(args[2]) if has_count else 1
    if (members := space.container(args[1], SET)) is None:
        return SetReply() if has_count else None
    chosen, _ = sample_rows(space, members, 0, len(members), count)
    if len(chosen) == len(members):
        space.delete(args[1])
    else:
        for member in chosen:
            members.remove(member)
    return SetReply(chosen) if has_count else chosen[0]


def srandmember(space: Keyspace, args: Args) -> Reply:
    if len(args) > 3:
        raise syntax_error()
    has_count = len(args) == 3
    count = parse_signed_count(args[2]) if has_count else 1
    if (members := space.container(args[1], SET)) is None:
        return [] if has_count else None
    chosen, _ = sample_rows(space, members, 0, len(members), count)
    return chosen if has_count else chosen[0]


def sscan(space: Keyspace, args: Args) -> Reply:
    cursor = parse_cursor(args[2])
    following, items = scan_members(space.container(args[1], SET), cursor, args[3:])
    return [following, [member for member, _ in items]]


# --- several sets ---------------------------------------------------------------------------------


def _intersection(space: Keyspace, keys: Args, limit: int = 0) -> list[bytes]:
    """Return the members that all sets have; with a limit, at most that many."""
    found = [space.container(key, SET) for key in dict.fromkeys(keys)]
    sets = [members for members in found if members is not None]
    if len(sets) < len(found):
        return []
    smallest, *others = sorted(sets, key=len)
    common: list[bytes] = []
    length = len(smallest)
    for first in range(0, length, _PAGE_ROWS):
        page = smallest.rows(first, min(first + _PAGE_ROWS, length))
        common += [one for one in page if all(other.get(one) is not None for other in others)]
        if 0 < limit <= len(common):
            return common[:limit]
    return common


def _union(space: Keyspace, keys: Args) -> list[bytes]:
    sets = [space.container(key, SET) for key in dict.fromkeys(keys)]
    return sorted({member for members in sets for member in _all(members)})


def _difference(space: Keyspace, keys: Args) -> list[bytes]:
    first, *others = [space.container(key, SET) for key in keys]
    left = set(_all(first))
    for other in others:
        if other is None or len(other) <= len(left):
            left.difference_update(_all(other))
        else:
            left = {member for member in left if other.get(member) is None}
            space.count_read(len(left), 0)  # `get` counts only what it finds
    return sorted(left)


def _replying(combine: Callable[[Keyspace, Args], list[bytes]]) -> CommandFunction:
    return lambda space, args: SetReply(combine(space, args[1:]))


def _storing(combine: Callable[[Keyspace, Args], list[bytes]]) -> CommandFunction:
    def store(space: Keyspace, args: Args) -> Reply:
        members = combine(space, args[2:])
        replace_container(space, args[1], SET, (members, [b""] * len(members)))
        return len(members)

    return store


def sintercard(space: Keyspace, args: Args) -> Reply:
    after, limit = 2 + parse_key_count(args[1]), 0
    if after > len(args):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    for index in range(after, len(args), 2):
        if args[index].upper() != b"LIMIT" or index + 1 == len(args):
            raise syntax_error()
        limit = parse_integer(args[index + 1], "ERR LIMIT can't be negative", 0)
    return len(_intersection(space, args[2:after], limit))


COMMANDS: tuple[Command, ...] = (
    key_command("sadd", -3, "write denyoom fast", sadd),
    key_command("srem", -3, "write fast", srem),
    key_command("smembers", 2, "readonly", smembers),
    key_command("sismember", 3, "readonly fast", sismember),
    key_command("smismember", -3, "readonly fast", smismember),
    key_command("scard", 2, "readonly fast", scard),
    key_command("smove", 4, "write fast", smove, 2),
    key_command("spop", -2, "write fast", spop),
    key_command("srandmember", -2, "readonly", srandmember),
    key_command("sscan", -3, "readonly", sscan),
    key_command("sinter", -2, "readonly", _replying(_intersection), -1),
    key_command("sunion", -2, "readonly", _replying(_union), -1),
    key_command("sdiff", -2, "readonly", _replying(_difference), -1),
    key_command("sinterstore", -3, "write denyoom", _storing(_intersection), -1),
    key_command("sunionstore", -3, "write denyoom", _storing(_union), -1),
    key_command("sdiffstore", -3, "write denyoom", _storing(_difference), -1),
    Command("sintercard", -3, "readonly movablekeys", run=sintercard, find_keys=counted_keys(1)),
)
