"""Commands for lists, including the blocking ones such as BLPOP."""

from __future__ import annotations

from functools import partial
from itertools import islice

from engine.kv.containers import LIST
from engine.redis.datatypes import list_rows
from engine.redis.datatypes.arguments import (
    index_range,
    parse_choice,
    parse_count,
    parse_integer,
    parse_multi_pop,
    parse_timeout,
    syntax_error,
    timeout_at,
)
from engine.redis.datatypes.command import (
    Args,
    Command,
    CommandFunction,
    WouldBlockError,
    counted_keys,
    key_command,
    wrong_argument_count,
)
from engine.redis.datatypes.keys import NO_SUCH_KEY, future_expiry, replace_container
from engine.redis.datatypes.keyspace import RANGE_ROWS_MIN, Container, Keyspace
from engine.redis.replies import NULL_ARRAY, OK, CommandError, Reply

_ENDS = (b"LEFT", b"RIGHT")
_COPIED_MAX = 50_000
"""Maximal number of remaining elements for which LTRIM may rewrite the list instead of removing the
other elements. It is far below a transaction's write limit."""

# --- the ends -------------------------------------------------------------------------------------


def _push(right: bool, space: Keyspace, args: Args) -> Reply:
    elements = space.create(args[1], LIST)
    list_rows.push(elements, args[2:], right=right)
    return len(elements)


def _push_if_exists(right: bool, space: Keyspace, args: Args) -> Reply:
    return 0 if space.container(args[1], LIST) is None else _push(right, space, args)


def _pop(right: bool, space: Keyspace, args: Args) -> Reply:
    if len(args) == 2:
        elements = space.container(args[1], LIST)
        return None if elements is None else _take(elements, right)
    if len(args) > 3:
        raise wrong_argument_count("rpop" if right else "lpop")
    count = parse_count(args[2])
    elements = space.container(args[1], LIST)
    return NULL_ARRAY if elements is None else _take_many(elements, right, count)


def _take(elements: Container, right: bool) -> bytes:
    """Remove and return the element at one end of a list. A list that exists is never empty."""
    return elements.remove(elements.edge(last=right) or b"") or b""


def _take_many(elements: Container, right: bool, count: int) -> list[bytes]:
    length = len(elements)
    first, last = (max(0, length - count), length) if right else (0, min(count, length))
    values = elements.values(first, last, True)
    elements.remove_ranks(first, last)
    return values[::-1] if right else values


def _blocking_pop(right: bool, space: Keyspace, args: Args) -> Reply:
    parse_timeout(args[-1])
    for key in args[1:-1]:
        if (elements := space.container(key, LIST)) is not None:
            return [key, _take(elements, right)]
    raise WouldBlockError(LIST, args[1:-1], NULL_ARRAY)


def lmpop(space: Keyspace, args: Args) -> Reply:
    return _pop_first(space, *parse_multi_pop(args, 1, _ENDS)) or NULL_ARRAY


def blmpop(space: Keyspace, args: Args) -> Reply:
    keys, right, count = parse_multi_pop(args, 2, _ENDS)
    parse_timeout(args[1])
    if (reply := _pop_first(space, keys, right, count)) is None:
        raise WouldBlockError(LIST, keys, NULL_ARRAY)
    return reply


def _pop_first(space: Keyspace, keys: Args, right: bool, count: int) -> Reply:
    for key in keys:
        if (elements := space.container(key, LIST)) is not None:
            return [key, _take_many(elements, right, count)]
    return None


def lmove(space: Keyspace, args: Args) -> Reply:
    return _move(space, args, parse_choice(args[3], _ENDS), parse_choice(args[4], _ENDS))


def rpoplpush(space: Keyspace, args: Args) -> Reply:
    return _move(space, args, True, False)


def blmove(space: Keyspace, args: Args) -> Reply:
    return _blocking_move(space, args, parse_choice(args[3], _ENDS), parse_choice(args[4], _ENDS))


def brpoplpush(space: Keyspace, args: Args) -> Reply:
    return _blocking_move(space, args, True, False)


def _blocking_move(space: Keyspace, args: Args, from_right: bool, to_right: bool) -> Reply:
    parse_timeout(args[-1])
    if (value := _move(space, args, from_right, to_right)) is None:
        raise WouldBlockError(LIST, args[1:2], None)
    return value


def _move(space: Keyspace, args: Args, from_right: bool, to_right: bool) -> bytes | None:
    if (source := space.container(args[1], LIST)) is None:
        return None
    target = space.create(args[2], LIST)
    value = _take(source, from_right)
    list_rows.push(target, (value,), right=to_right)
    return value


# --- by index -------------------------------------------------------------------------------------


def llen(space: Keyspace, args: Args) -> Reply:
    elements = space.container(args[1], LIST)
    return 0 if elements is None else len(elements)


def lindex(space: Keyspace, args: Args) -> Reply:
    if (elements := space.container(args[1], LIST)) is None:
        return None
    index = parse_integer(args[2])
    values = elements.values(*index_range(index, index, len(elements)))
    return values[0] if values else None


def lset(space: Keyspace, args: Args) -> Reply:
    if (elements := space.container(args[1], LIST)) is None:
        raise CommandError(NO_SUCH_KEY)
    index = parse_integer(args[2])
    if not (rows := elements.rows(*index_range(index, index, len(elements)))):
        raise CommandError("ERR index out of range")
    elements.set(rows[0], args[3])
    return OK


def lrange(space: Keyspace, args: Args) -> Reply:
    start, stop = parse_integer(args[2]), parse_integer(args[3])
    if (elements := space.container(args[1], LIST)) is None:
        return []
    return elements.values(*index_range(start, stop, len(elements)), True)


def ltrim(space: Keyspace, args: Args) -> Reply:
    start, stop = parse_integer(args[2]), parse_integer(args[3])
    if (elements := space.container(args[1], LIST)) is None:
        return OK
    length = len(elements)
    first, last = index_range(start, stop, length)
    is_few = last - first < length // 100  # copying them is less work than removing the others
    if is_few:
        is_few = last - first <= _COPIED_MAX and elements.has_values_within(first, last, 1 << 20)
    if first == last or is_few:
        expiry = future_expiry(space, args[1])
        replace_container(space, args[1], LIST, elements.items(first, last), expiry)
    else:
        elements.remove_ranks(last, length)
        elements.remove_ranks(0, first)
    return OK


# --- by value -------------------------------------------------------------------------------------


def lrem(space: Keyspace, args: Args) -> Reply:
    count = parse_integer(args[2])
    if (elements := space.container(args[1], LIST)) is None:
        return 0
    matches = list_rows.find(elements, args[3], from_right=count < 0)
    found = sorted(islice(matches, min(abs(count), len(elements)) or None))
    if len(found) < RANGE_ROWS_MIN or not elements.remove_as_range(
        found[0], found[-1] + 1, args[3]
    ):
        for index in reversed(found):
            elements.remove_ranks(index, index + 1)
    return len(found)


def linsert(space: Keyspace, args: Args) -> Reply:
    after = parse_choice(args[2], (b"BEFORE", b"AFTER"))
    if (elements := space.container(args[1], LIST)) is None:
        return 0
    for index in list_rows.find(elements, args[3], from_right=False):
        list_rows.insert(elements, index + 1 if after else index, args[4])
        return len(elements)
    return -1


def lpos(space: Keyspace, args: Args) -> Reply:
    rank, count, limit = _parse_lpos_options(args[3:])
    found = []
    if (elements := space.container(args[1], LIST)) is not None:
        length = len(elements)
        matches = list_rows.find(elements, args[2], from_right=rank < 0, limit=limit)
        skipped, wanted = min(abs(rank) - 1, length), 1 if count is None else count or length
        found = list(islice(matches, skipped, skipped + min(wanted, length)))
    if count is not None:
        return found
    return found[0] if found else None


def _parse_lpos_options(options: Args) -> tuple[int, int | None, int]:
    """Return the values of RANK, COUNT and MAXLEN. Raises CommandError."""
    rank, count, limit = 1, None, 0
    for index in range(0, len(options), 2):
        option = options[index].upper()
        if option not in (b"RANK", b"COUNT", b"MAXLEN") or index + 1 == len(options):
            raise syntax_error()
        if option == b"COUNT":
            count = parse_integer(options[index + 1], "ERR COUNT can't be negative", 0)
        elif option == b"MAXLEN":
            limit = parse_integer(options[index + 1], "ERR MAXLEN can't be negative", 0)
        elif not (rank := parse_integer(options[index + 1])):
            raise CommandError(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second "
                "... or use negative to start from the end of the list"
            )
    return rank, count, limit


def _blocking(name: str, arity: int, flags: str, run: CommandFunction, last_key: int) -> Command:
    """Return the table entry for a blocking list command whose last argument is a timeout."""
    return Command(name, arity, flags, 1, last_key, 1, run, find_timeout=timeout_at(-1))


COMMANDS: tuple[Command, ...] = (
    key_command("lpush", -3, "write denyoom fast wakes", partial(_push, False)),
    key_command("rpush", -3, "write denyoom fast wakes", partial(_push, True)),
    key_command("lpushx", -3, "write denyoom fast wakes", partial(_push_if_exists, False)),
    key_command("rpushx", -3, "write denyoom fast wakes", partial(_push_if_exists, True)),
    key_command("lpop", -2, "write fast", partial(_pop, False)),
    key_command("rpop", -2, "write fast", partial(_pop, True)),
    key_command("llen", 2, "readonly fast", llen),
    key_command("lindex", 3, "readonly", lindex),
    key_command("lset", 4, "write denyoom", lset),
    key_command("lrange", 4, "readonly", lrange),
    key_command("ltrim", 4, "write", ltrim),
    key_command("lrem", 4, "write", lrem),
    key_command("linsert", 5, "write denyoom wakes", linsert),
    key_command("lpos", -3, "readonly", lpos),
    key_command("lmove", 5, "write denyoom wakes", lmove, 2),
    key_command("rpoplpush", 3, "write denyoom wakes", rpoplpush, 2),
    Command("lmpop", -4, "write movablekeys", run=lmpop, find_keys=counted_keys(1)),
    _blocking("blpop", -3, "write noscript blocking", partial(_blocking_pop, False), -2),
    _blocking("brpop", -3, "write noscript blocking", partial(_blocking_pop, True), -2),
    _blocking("blmove", 6, "write denyoom noscript blocking wakes", blmove, 2),
    _blocking("brpoplpush", 4, "write denyoom noscript blocking wakes", brpoplpush, 2),
    Command(
        "blmpop",
        -5,
        "write blocking movablekeys",
        run=blmpop,
        find_keys=counted_keys(2),
        find_timeout=timeout_at(1),
    ),
)
