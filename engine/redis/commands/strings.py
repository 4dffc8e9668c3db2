"""String and expiry commands as Redis defines them: functions of a `TxnView` and the arguments.

Each returns its reply or raises CommandError.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from engine.redis.commands.txn_view import KEEP_TTL, NO_EXPIRY, TxnView
from engine.redis.replies import NOT_AN_INTEGER, SYNTAX_ERROR, CommandError, Reply, SimpleString

Args = Sequence[bytes]
INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
EXPIRED = -2
"""Time to live, in milliseconds, of a key that should have expired already."""
_INTEGER = re.compile(rb"-?[1-9][0-9]{0,18}|0")


def parse_integer(text: bytes) -> int:
    """Return a 64-bit integer written as Redis writes it. Raises CommandError."""
    if _INTEGER.fullmatch(text):
        number = int(text)
        if INT64_MIN <= number <= INT64_MAX:
            return number
    raise NOT_AN_INTEGER


# --- values --------------------------------------------------------------------------------------


def get(view: TxnView, args: Args) -> Reply:
    return view.value(args[1])


def mget(view: TxnView, args: Args) -> Reply:
    return [view.value(key) for key in args[1:]]


def mset(view: TxnView, args: Args) -> Reply:
    for key, value in zip(args[1::2], args[2::2], strict=True):
        view.put(key, value, NO_EXPIRY)
    return SimpleString("OK")


def msetnx(view: TxnView, args: Args) -> Reply:
    found = [view.value(key) for key in args[1::2]]
    if any(value is not None for value in found):
        return 0
    mset(view, args)
    return 1


def set_(view: TxnView, args: Args) -> Reply:
    options = parse_set_options(view.now, args)
    old = None
    if "GET" in options or "NX" in options or "XX" in options:
        old = view.value(args[1])
    if ("NX" in options and old is not None) or ("XX" in options and old is None):
        return old if "GET" in options else None
    view.put(args[1], args[2], options["ttl"])
    return old if "GET" in options else SimpleString("OK")


def parse_set_options(now: int, args: Args) -> dict[str, int]:
    """Return the options of SET that are given, and `ttl`. Raises CommandError."""
    options = {"ttl": NO_EXPIRY}
    index = 3
    while index < len(args):
        option = args[index].upper().decode("latin-1")
        has_ttl = any(unit in options for unit in TIME_UNITS) or "KEEPTTL" in options
        if option == "GET" or EXCLUSIVE_OPTIONS.get(option, option) not in (option, *options):
            options[option] = 1
        elif option == "KEEPTTL" and not has_ttl:
            options |= {option: 1, "ttl": KEEP_TTL}
        elif option in TIME_UNITS and (not has_ttl or option in options) and index + 1 < len(args):
            options[option] = index = index + 1
        else:
            raise SYNTAX_ERROR
        index += 1
    for option in TIME_UNITS:
        if option in options:
            options["ttl"] = parse_ttl(args[options[option]], option, now, "set")
    return options


EXCLUSIVE_OPTIONS = {"NX": "XX", "XX": "NX"}
"""Options that exclude each other."""
TIME_UNITS = {"EX": 1000, "PX": 1, "EXAT": 1000, "PXAT": 1}


def parse_ttl(text: bytes, unit: str, now: int, name: str) -> int:
    """Return the time to live in milliseconds, `EXPIRED` if it has passed. Raises CommandError."""
    number, scale = parse_integer(text), TIME_UNITS[unit]
    if number <= 0 or number * scale > INT64_MAX:
        raise invalid_expire_time(name)
    if unit.endswith("AT"):
        return number * scale - now if number * scale > now else EXPIRED
    if number * scale + now > INT64_MAX:
        raise invalid_expire_time(name)
    return number * scale


def invalid_expire_time(name: str) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{name}' command")


def setnx(view: TxnView, args: Args) -> Reply:
    if view.value(args[1]) is not None:
        return 0
    view.put(args[1], args[2], NO_EXPIRY)
    return 1


def setex(view: TxnView, args: Args) -> Reply:
    view.put(args[1], args[3], parse_ttl(args[2], "EX", view.now, "setex"))
    return SimpleString("OK")


def psetex(view: TxnView, args: Args) -> Reply:
    view.put(args[1], args[3], parse_ttl(args[2], "PX", view.now, "psetex"))
    return SimpleString("OK")


def getset(view: TxnView, args: Args) -> Reply:
    old = view.value(args[1])
    view.put(args[1], args[2], NO_EXPIRY)
    return old


def getdel(view: TxnView, args: Args) -> Reply:
    old = view.value(args[1])
    view.delete(args[1])
    return old


def getex(view: TxnView, args: Args) -> Reply:
    option = parse_getex_option(args)
    value = view.value(args[1])
    if value is None or not option:
        return value
    ttl = NO_EXPIRY if option == "PERSIST" else parse_ttl(args[3], option, view.now, "getex")
    if ttl != NO_EXPIRY or view.ttl(args[1]) is not None:
        view.put(args[1], value, ttl)
    return value


def parse_getex_option(args: Args) -> str:
    """Return the option of GETEX, "" if there is none. Raises CommandError."""
    if len(args) == 2:
        return ""
    option = args[2].upper().decode("latin-1")
    if (option == "PERSIST" and len(args) == 3) or (option in TIME_UNITS and len(args) == 4):
        return option
    raise SYNTAX_ERROR


def delete(view: TxnView, args: Args) -> Reply:
    return sum([view.delete(key) for key in args[1:]])


def exists(view: TxnView, args: Args) -> Reply:
    return sum([view.value(key) is not None for key in args[1:]])


def append(view: TxnView, args: Args) -> Reply:
    value = (view.value(args[1]) or b"") + args[2]
    view.put(args[1], value)
    return len(value)


def strlen(view: TxnView, args: Args) -> Reply:
    return len(view.value(args[1]) or b"")


def type_(view: TxnView, args: Args) -> Reply:
    return SimpleString("none" if view.value(args[1]) is None else "string")


def rename(view: TxnView, args: Args) -> Reply:
    _move(view, args[1], args[2], replace=True)
    return SimpleString("OK")


def renamenx(view: TxnView, args: Args) -> Reply:
    return int(_move(view, args[1], args[2], replace=False))


def _move(view: TxnView, source: bytes, target: bytes, *, replace: bool) -> bool:
    """Move a value with its time to live, and return whether it was moved. Raises CommandError."""
    value = view.value(source)
    if value is None:
        raise CommandError("ERR no such key")
    if source == target or (not replace and view.value(target) is not None):
        return False
    remaining = view.ttl(source)
    view.delete(source)
    # A key in its last millisecond has 0 left, which `put` would take for no expiry.
    view.put(target, value, NO_EXPIRY if remaining is None else max(remaining, 1))
    return True


# --- numbers -------------------------------------------------------------------------------------


def add(view: TxnView, key: bytes, by: int) -> int:
    old = view.value(key)
    total = by + (0 if old is None else parse_integer(old))
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    view.put(key, b"%d" % total)
    return total


def incr(view: TxnView, args: Args) -> Reply:
    return add(view, args[1], 1)


def decr(view: TxnView, args: Args) -> Reply:
    return add(view, args[1], -1)


def incrby(view: TxnView, args: Args) -> Reply:
    return add(view, args[1], parse_integer(args[2]))


def decrby(view: TxnView, args: Args) -> Reply:
    by = parse_integer(args[2])
    if by == INT64_MIN:
        raise CommandError("ERR decrement would overflow")
    return add(view, args[1], -by)


# --- time to live --------------------------------------------------------------------------------


def make_expire(name: str, unit: str) -> Callable[[TxnView, Args], Reply]:
    """Return the function of EXPIRE or a variant; `unit` is the corresponding option of SET."""

    def expire(view: TxnView, args: Args) -> Reply:
        flags = _parse_flags(args[3:])
        number = parse_integer(args[2])
        scaled = number * TIME_UNITS[unit]
        expires_at = scaled if unit.endswith("AT") else scaled + view.now
        if not INT64_MIN <= scaled <= INT64_MAX or not INT64_MIN <= expires_at <= INT64_MAX:
            raise invalid_expire_time(name)
        value = view.value(args[1])
        if value is None or not _may_change_ttl(flags, view.ttl(args[1]), expires_at - view.now):
            return 0
        view.put(args[1], value, expires_at - view.now if expires_at > view.now else EXPIRED)
        return 1

    return expire


def _parse_flags(args: Args) -> set[str]:
    flags = set()
    for argument in args:
        flag = argument.upper().decode("latin-1")
        if flag not in ("NX", "XX", "GT", "LT"):
            unknown = argument.decode("utf-8", "surrogateescape")
            raise CommandError(f"ERR Unsupported option {unknown}")
        flags.add(flag)
    if "NX" in flags and len(flags) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {"GT", "LT"} <= flags:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return flags


def _may_change_ttl(flags: set[str], ttl: int | None, new_ttl: int) -> bool:
    """Return whether the flags allow to change the time to live from `ttl` to `wanted`; None is no
    expiry."""
    if "NX" in flags and ttl is not None:
        return False
    if "XX" in flags and ttl is None:
        return False
    if "GT" in flags and (ttl is None or new_ttl <= ttl):
        return False
    return not ("LT" in flags and ttl is not None and new_ttl >= ttl)


def ttl(view: TxnView, args: Args) -> Reply:
    return _to_seconds(pttl(view, args))


def pttl(view: TxnView, args: Args) -> int:
    if view.value(args[1]) is None:
        return -2
    remaining = view.ttl(args[1])
    return -1 if remaining is None else remaining


def expiretime(view: TxnView, args: Args) -> Reply:
    return _to_seconds(pexpiretime(view, args))


def pexpiretime(view: TxnView, args: Args) -> int:
    remaining = pttl(view, args)
    return remaining if remaining < 0 else view.now + remaining


def _to_seconds(milliseconds: int) -> int:
    """Round a time to seconds. Negative values mean no key or no expiry, and stay as they are."""
    return milliseconds if milliseconds < 0 else (milliseconds + 500) // 1000


def persist(view: TxnView, args: Args) -> Reply:
    value = view.value(args[1])
    if value is None or view.ttl(args[1]) is None:
        return 0
    view.put(args[1], value, NO_EXPIRY)
    return 1
