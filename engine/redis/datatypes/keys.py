"""Commands for keys of any kind: existence, names, copies and expiry."""

from __future__ import annotations

from engine.kv.containers import KIND_NAMES, STRING
from engine.redis.datatypes.arguments import (
    INT64_MAX,
    INT64_MIN,
    parse_database,
    parse_integer,
    syntax_error,
)
from engine.redis.datatypes.command import Args, Command, CommandFunction, key_command
from engine.redis.datatypes.keyspace import Expiry, Keyspace
from engine.redis.replies import OK, CommandError, Reply, SimpleString

TIME_UNITS = {"EX": 1000, "PX": 1, "EXAT": 1000, "PXAT": 1}
"""For each expiry option of SET, the length of its time unit in milliseconds."""
NO_SUCH_KEY = "ERR no such key"
_NO_KEY, _NO_EXPIRY = -2, -1


def delete(space: Keyspace, args: Args) -> Reply:
    return sum([space.delete(key) for key in args[1:]])


def exists(space: Keyspace, args: Args) -> Reply:
    return sum([space.kind(key) is not None for key in args[1:]])


def type_(space: Keyspace, args: Args) -> Reply:
    kind = space.kind(args[1])
    return SimpleString("none" if kind is None else KIND_NAMES[kind])


def rename(space: Keyspace, args: Args) -> Reply:
    _rename(space, args[1], args[2], replace=True)
    return OK


def renamenx(space: Keyspace, args: Args) -> Reply:
    return int(_rename(space, args[1], args[2], replace=False))


def _rename(space: Keyspace, source: bytes, target: bytes, *, replace: bool) -> bool:
    if space.kind(source) is None:
        raise CommandError(NO_SUCH_KEY)
    if source == target or (not replace and space.kind(target) is not None):
        return False
    space.rename(source, target)
    return True


def copy(space: Keyspace, args: Args) -> Reply:
    source, target, own_database = args[1], args[2], space.database
    replace, database = _parse_copy_options(args[3:], own_database)
    if (source, own_database) == (target, database):
        raise CommandError("ERR source and destination objects are the same")
    if (kind := space.kind(source)) is None:
        return 0
    try:
        space.select(database)
        if not replace and space.kind(target) is not None:
            return 0
        space.select(own_database)
        expiry = future_expiry(space, source)
        if kind == STRING:
            value = space.value(source) or b""
            space.select(database)
            space.put(target, value, expiry)
        else:
            original = space.create(source, kind)
            items = original.items(0, len(original))
            space.select(database)
            replace_container(space, target, kind, items, expiry)
    finally:
        space.select(own_database)
    return 1


def _parse_copy_options(options: Args, database: int) -> tuple[bool, int]:
    """Parse the options of COPY. Return whether REPLACE is given, and the target database, by
    default `database`. Raises CommandError."""
    replace, words = False, iter(options)
    for word in words:
        if word.upper() == b"REPLACE":
            replace = True
        elif word.upper() == b"DB" and (number := next(words, None)) is not None:
            database = parse_database(number)
        else:
            raise syntax_error()
    return replace, database


def replace_container(
    space: Keyspace,
    key: bytes,
    kind: int,
    items: tuple[list[bytes], list[bytes]],
    expiry: Expiry | None = None,
) -> None:
    """Replace a key of any type by a hash, list or other container of type `kind`. `items` are its
    contents, as the (sort key, value) rows in which the store keeps them. If there are none, the
    key is only deleted."""
    space.delete(key)
    if items[0]:
        container = space.create(key, kind)
        for row, value in zip(*items, strict=True):
            container.set(row, value)
        space.set_expiry(key, expiry)


# --- expiry ---------------------------------------------------------------------------------------


def future_expiry(space: Keyspace, key: bytes) -> Expiry | None:
    """Return the expiry to give to a copy of `key`; None if the key does not expire. A key can
    outlive its expiry time until a log entry removes it. In that case, return 1 ms from now, so
    that the copy is not deleted at once."""
    expiry = space.expiry(key)
    if expiry is not None and expiry.at <= space.now:
        return Expiry(space.now + 1, expiry.is_absolute)
    return expiry


def to_expiry(number: int, unit: str, now: int, name: str) -> Expiry:
    """Convert a command's time argument into an `Expiry`. `unit` is "EX", "PX", "EXAT" or "PXAT",
    and `name` is the command's name, for the error message. Raises CommandError on overflow."""
    scaled, is_absolute = number * TIME_UNITS[unit], unit.endswith("AT")
    at = scaled if is_absolute else scaled + now
    if scaled < INT64_MIN or at > INT64_MAX:
        raise invalid_expire_time(name)
    return Expiry(at, is_absolute)


def invalid_expire_time(name: str) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{name}' command")


def make_expire(name: str, unit: str) -> CommandFunction:
    """Return the function that implements EXPIRE or a variant. `unit` says how its time argument is
    read: "EX", "PX", "EXAT" or "PXAT", as in the options of SET."""

    def expire(space: Keyspace, args: Args) -> Reply:
        flags = _parse_flags(args[3:])
        expiry = to_expiry(parse_integer(args[2]), unit, space.now, name)
        if space.kind(args[1]) is None:
            return 0
        if flags and not _may_change(flags, space.expiry(args[1]), expiry.at):
            return 0
        space.set_expiry(args[1], expiry)
        return 1

    return expire


def _parse_flags(args: Args) -> set[bytes]:
    flags = set()
    for argument in args:
        if (flag := argument.upper()) not in (b"NX", b"XX", b"GT", b"LT"):
            unknown = argument.decode("utf-8", "surrogateescape")
            raise CommandError(f"ERR Unsupported option {unknown}")
        flags.add(flag)
    if b"NX" in flags and len(flags) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in flags and b"LT" in flags:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return flags


def _may_change(flags: set[bytes], old: Expiry | None, at: int) -> bool:
    if old is None:
        return b"XX" not in flags and b"GT" not in flags
    if b"GT" in flags:
        return at > old.at
    return at < old.at if b"LT" in flags else b"NX" not in flags


def _make_ttl(unit: str) -> CommandFunction:
    """Return the function that implements TTL or a variant. `unit` selects the form of its reply:
    "EX" or "PX" for the remaining seconds or milliseconds, "EXAT" or "PXAT" for a Unix time."""
    scale, is_absolute = TIME_UNITS[unit], unit.endswith("AT")

    def ttl(space: Keyspace, args: Args) -> Reply:
        if space.kind(args[1]) is None:
            return _NO_KEY
        if (expiry := space.expiry(args[1])) is None:
            return _NO_EXPIRY
        milliseconds = expiry.at if is_absolute else max(expiry.at - space.now, 1)
        return (milliseconds + scale // 2) // scale

    return ttl


def persist(space: Keyspace, args: Args) -> Reply:
    if space.expiry(args[1]) is None:
        return 0
    space.set_expiry(args[1], None)
    return 1


COMMANDS: tuple[Command, ...] = (
    key_command("del", -2, "write", delete, -1),
    key_command("unlink", -2, "write fast", delete, -1),
    key_command("exists", -2, "readonly fast", exists, -1),
    key_command("touch", -2, "readonly fast", exists, -1),
    key_command("type", 2, "readonly fast", type_),
    key_command("rename", 3, "write wakes", rename, 2),
    key_command("renamenx", 3, "write fast wakes", renamenx, 2),
    key_command("copy", -3, "write denyoom wakes", copy, 2),
    key_command("expire", -3, "write fast", make_expire("expire", "EX")),
    key_command("pexpire", -3, "write fast", make_expire("pexpire", "PX")),
    key_command("expireat", -3, "write fast", make_expire("expireat", "EXAT")),
    key_command("pexpireat", -3, "write fast", make_expire("pexpireat", "PXAT")),
    key_command("ttl", 2, "readonly fast", _make_ttl("EX")),
    key_command("pttl", 2, "readonly fast", _make_ttl("PX")),
    key_command("expiretime", 2, "readonly fast", _make_ttl("EXAT")),
    key_command("pexpiretime", 2, "readonly fast", _make_ttl("PXAT")),
    key_command("persist", 2, "write fast", persist),
)
