"""Commands for hashes. The fields of a hash are kept sorted by their bytes."""

from __future__ import annotations

from engine.kv.containers import HASH
from engine.redis.datatypes.arguments import NOT_A_FLOAT, add_integers, parse_integer
from engine.redis.datatypes.command import Args, Command, key_command, wrong_argument_count
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.datatypes.long_double import add_long_doubles, parse_long_double
from engine.redis.datatypes.member_scan import parse_cursor, scan_members
from engine.redis.datatypes.sampling import parse_sample_options, sample_rows
from engine.redis.replies import OK, CommandError, Pairs, Reply


def hset(space: Keyspace, args: Args) -> Reply:
    if len(args) % 2:
        raise wrong_argument_count(args[0].lower().decode())
    return sum(map(space.create(args[1], HASH).set, args[2::2], args[3::2]))


def hmset(space: Keyspace, args: Args) -> Reply:
    hset(space, args)
    return OK


def hsetnx(space: Keyspace, args: Args) -> Reply:
    fields = space.create(args[1], HASH)
    return int(fields.get(args[2]) is None and fields.set(args[2], args[3]))


def hget(space: Keyspace, args: Args) -> bytes | None:
    fields = space.container(args[1], HASH)
    return None if fields is None else fields.get(args[2])


def hmget(space: Keyspace, args: Args) -> Reply:
    fields = space.container(args[1], HASH)
    return [None if fields is None else fields.get(field) for field in args[2:]]


def hgetall(space: Keyspace, args: Args) -> Reply:
    fields = space.container(args[1], HASH)
    return {} if fields is None else dict(zip(*fields.items(0, len(fields), True), strict=True))


def hkeys(space: Keyspace, args: Args) -> Reply:
    fields = space.container(args[1], HASH)
    return [] if fields is None else fields.rows(0, len(fields), True)


def hvals(space: Keyspace, args: Args) -> Reply:
    fields = space.container(args[1], HASH)
    return [] if fields is None else fields.values(0, len(fields), True)


def hlen(space: Keyspace, args: Args) -> Reply:
    fields = space.container(args[1], HASH)
    return 0 if fields is None else len(fields)


def hexists(space: Keyspace, args: Args) -> Reply:
    return int(hget(space, args) is not None)


def hstrlen(space: Keyspace, args: Args) -> Reply:
    return len(hget(space, args) or b"")


def hdel(space: Keyspace, args: Args) -> Reply:
    fields = space.container(args[1], HASH)
    return 0 if fields is None else sum([fields.remove(field) is not None for field in args[2:]])


def hincrby(space: Keyspace, args: Args) -> Reply:
    total = parse_integer(args[3])
    fields = space.create(args[1], HASH)
    if (old := fields.get(args[2])) is not None:
        total = add_integers(parse_integer(old, "ERR hash value is not an integer"), total)
    fields.set(args[2], b"%d" % total)
    return total


def hincrbyfloat(space: Keyspace, args: Args) -> Reply:
    if (by := parse_long_double(args[3], NOT_A_FLOAT)) is None:
        raise CommandError("ERR value is NaN or Infinity")
    fields = space.create(args[1], HASH)
    old = fields.get(args[2])
    number = parse_long_double(b"0" if old is None else old, "ERR hash value is not a float")
    total = add_long_doubles(number, by)
    fields.set(args[2], total)
    return total


def hrandfield(space: Keyspace, args: Args) -> Reply:
    has_count = len(args) > 2
    count, with_values = parse_sample_options(args, b"WITHVALUES") if has_count else (1, False)
    if (fields := space.container(args[1], HASH)) is None:
        return [] if has_count else None
    names, values = sample_rows(space, fields, 0, len(fields), count)
    if with_values:
        return Pairs(zip(names, values, strict=True))
    return names if has_count else names[0]


def hscan(space: Keyspace, args: Args) -> Reply:
    cursor = parse_cursor(args[2])
    following, items = scan_members(space.container(args[1], HASH), cursor, args[3:])
    return [following, [word for item in items for word in item]]


COMMANDS: tuple[Command, ...] = (
    key_command("hset", -4, "write denyoom fast", hset),
    key_command("hmset", -4, "write denyoom fast", hmset),
    key_command("hsetnx", 4, "write denyoom fast", hsetnx),
    key_command("hget", 3, "readonly fast", hget),
    key_command("hmget", -3, "readonly fast", hmget),
    key_command("hgetall", 2, "readonly", hgetall),
    key_command("hkeys", 2, "readonly", hkeys),
    key_command("hvals", 2, "readonly", hvals),
    key_command("hlen", 2, "readonly fast", hlen),
    key_command("hexists", 3, "readonly fast", hexists),
    key_command("hstrlen", 3, "readonly fast", hstrlen),
    key_command("hdel", -3, "write fast", hdel),
    key_command("hincrby", 4, "write denyoom fast", hincrby),
    key_command("hincrbyfloat", 4, "write denyoom fast", hincrbyfloat),
    key_command("hrandfield", -2, "readonly", hrandfield),
    key_command("hscan", -3, "readonly", hscan),
)
