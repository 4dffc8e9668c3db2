"""Commands for strings. Each returns its reply or raises CommandError."""

from __future__ import annotations

from engine.kv.containers import STRING
from engine.redis.datatypes import keys
from engine.redis.datatypes.arguments import (
    INT64_MIN,
    NOT_A_FLOAT,
    add_integers,
    parse_integer,
    syntax_error,
)
from engine.redis.datatypes.command import Args, Command, key_command, wrong_argument_count
from engine.redis.datatypes.keyspace import KEEP_EXPIRY, Expiry, Keyspace
from engine.redis.datatypes.long_double import add_long_doubles, parse_long_double
from engine.redis.replies import OK, CommandError, Reply

_EXPIRY_OPTIONS = dict.fromkeys(keys.TIME_UNITS, "expiry")
_SET_OPTIONS = _EXPIRY_OPTIONS | {"KEEPTTL": "expiry", "NX": "if", "XX": "if", "GET": "get"}
_GETEX_OPTIONS = _EXPIRY_OPTIONS | {"PERSIST": "expiry"}
"""Options of SET and of GETEX, each mapped to the name of its group. Different options of one group
exclude each other, but the same option may be repeated."""
_REDIS_STRING_BYTES_MAX = 512 << 20


def get(space: Keyspace, args: Args) -> Reply:
    return space.value(args[1])


def mget(space: Keyspace, args: Args) -> Reply:
    return [space.value(key) if space.kind(key) == STRING else None for key in args[1:]]


def mset(space: Keyspace, args: Args) -> Reply:
    if len(args) % 2 == 0:
        raise wrong_argument_count("mset")
    for key, value in zip(args[1::2], args[2::2], strict=True):
        space.put(key, value, None)
    return OK


def msetnx(space: Keyspace, args: Args) -> Reply:
    if len(args) % 2 == 0:
        raise wrong_argument_count("msetnx")
    if any(space.kind(key) is not None for key in args[1::2]):
        return 0
    mset(space, args)
    return 1


def set_(space: Keyspace, args: Args) -> Reply:
    options, time = _parse_options(args[3:], _SET_OPTIONS) if len(args) > 3 else ({}, b"")
    expiry = None
    if unit := options.get("expiry"):
        expiry = KEEP_EXPIRY if unit == "KEEPTTL" else _parse_expiry(time, unit, space.now, "set")
    old = space.value(args[1]) if "get" in options else None
    if "if" in options and (space.kind(args[1]) is None) != (options["if"] == "NX"):
        return old
    space.put(args[1], args[2], expiry)
    return old if "get" in options else OK


def _parse_options(args: Args, groups: dict[str, str]) -> tuple[dict[str, str], bytes]:
    """Parse options such as those of SET. `groups` maps each option to a group of options that
    exclude each other. Return a map from each group to the option that was given, and the argument
    of the expiry option, or b"" if there is none. Raises CommandError."""
    options: dict[str, str] = {}
    words = iter(args)
    time: bytes | None = b""
    for word in words:
        option = word.upper().decode("latin-1")
        if option not in groups or options.setdefault(groups[option], option) != option:
            raise syntax_error()
        if option in keys.TIME_UNITS:
            time = next(words, None)
    if time is None:
        raise syntax_error()
    return options, time


def _parse_expiry(text: bytes, unit: str, now: int, name: str) -> Expiry:
    if (number := parse_integer(text)) <= 0:
        raise keys.invalid_expire_time(name)
    return keys.to_expiry(number, unit, now, name)


def setnx(space: Keyspace, args: Args) -> Reply:
    if space.kind(args[1]) is not None:
        return 0
    space.put(args[1], args[2], None)
    return 1


def setex(space: Keyspace, args: Args) -> Reply:
    space.put(args[1], args[3], _parse_expiry(args[2], "EX", space.now, "setex"))
    return OK


def psetex(space: Keyspace, args: Args) -> Reply:
    space.put(args[1], args[3], _parse_expiry(args[2], "PX", space.now, "psetex"))
    return OK


def getset(space: Keyspace, args: Args) -> Reply:
    old = space.value(args[1])
    space.put(args[1], args[2], None)
    return old


def getdel(space: Keyspace, args: Args) -> Reply:
    old = space.value(args[1])
    space.delete(args[1])
    return old


def getex(space: Keyspace, args: Args) -> Reply:
    options, time = _parse_options(args[2:], _GETEX_OPTIONS)
    value, unit = space.value(args[1]), options.get("expiry")
    if value is not None and unit == "PERSIST":
        keys.persist(space, args)
    elif value is not None and unit:
        space.set_expiry(args[1], _parse_expiry(time, unit, space.now, "getex"))
    return value


# --- parts of a value -----------------------------------------------------------------------------


def append(space: Keyspace, args: Args) -> Reply:
    value = (space.value(args[1]) or b"") + args[2]
    space.put(args[1], value)
    return len(value)


def strlen(space: Keyspace, args: Args) -> Reply:
    return len(space.value(args[1]) or b"")


def getrange(space: Keyspace, args: Args) -> Reply:
    start, stop = parse_integer(args[2]), parse_integer(args[3])
    value = space.value(args[1]) or b""
    if stop < start < 0:
        return b""
    # Unlike in LRANGE, an end before the first byte means the first byte.
    first, last = (max(index + len(value), 0) if index < 0 else index for index in (start, stop))
    return value[first : last + 1]


def setrange(space: Keyspace, args: Args) -> Reply:
    if (offset := parse_integer(args[2])) < 0:
        raise CommandError("ERR offset is out of range")
    old, end = space.value(args[1]) or b"", offset + len(args[3])
    if not args[3]:
        return len(old)
    if end > _REDIS_STRING_BYTES_MAX:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    space.check_value(end)
    space.put(args[1], old[:offset].ljust(offset, b"\0") + args[3] + old[end:])
    return max(len(old), end)


# --- numbers --------------------------------------------------------------------------------------


def add(space: Keyspace, key: bytes, by: int) -> int:
    """Add `by` to the integer that `key` holds, as INCRBY does, and return the sum. Raises
    CommandError."""
    old = space.value(key)
    total = add_integers(0 if old is None else parse_integer(old), by)
    space.put(key, b"%d" % total)
    return total


def incr(space: Keyspace, args: Args) -> Reply:
    return add(space, args[1], 1)


def decr(space: Keyspace, args: Args) -> Reply:
    return add(space, args[1], -1)


def incrby(space: Keyspace, args: Args) -> Reply:
    return add(space, args[1], parse_integer(args[2]))


def decrby(space: Keyspace, args: Args) -> Reply:
    by = parse_integer(args[2])
    if by == INT64_MIN:
        raise CommandError("ERR decrement would overflow")
    return add(space, args[1], -by)


def incrbyfloat(space: Keyspace, args: Args) -> Reply:
    old = space.value(args[1])
    number = parse_long_double(b"0" if old is None else old, NOT_A_FLOAT)
    total = add_long_doubles(number, parse_long_double(args[2], NOT_A_FLOAT))
    space.put(args[1], total)
    return total


COMMANDS: tuple[Command, ...] = (
    key_command("get", 2, "readonly fast", get),
    key_command("set", -3, "write denyoom", set_),
    key_command("setnx", 3, "write denyoom fast", setnx),
    key_command("setex", 4, "write denyoom", setex),
    key_command("psetex", 4, "write denyoom", psetex),
    key_command("getset", 3, "write denyoom fast", getset),
    key_command("getdel", 2, "write fast", getdel),
    key_command("getex", -2, "write fast", getex),
    key_command("mget", -2, "readonly fast", mget, -1),
    key_command("mset", -3, "write denyoom", mset, -1, 2),
    key_command("msetnx", -3, "write denyoom", msetnx, -1, 2),
    key_command("append", 3, "write denyoom fast", append),
    key_command("strlen", 2, "readonly fast", strlen),
    key_command("getrange", 4, "readonly", getrange),
    key_command("substr", 4, "readonly", getrange),
    key_command("setrange", 4, "write denyoom", setrange),
    key_command("incr", 2, "write denyoom fast", incr),
    key_command("decr", 2, "write denyoom fast", decr),
    key_command("incrby", 3, "write denyoom fast", incrby),
    key_command("decrby", 3, "write denyoom fast", decrby),
    key_command("incrbyfloat", 3, "write denyoom fast", incrbyfloat),
)
