"""Commands that read keys, or write keys without reading them first."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from engine.kv import commands
from engine.kv.commands import COUNT_ONLY, NOT_FOUND, OK, TXN_OPS_MAX
from engine.kv.messages import READ, WRITE
from engine.record import Record
from engine.redis.commands import strings
from engine.redis.commands.txn_view import KEEP_TTL, NO_EXPIRY, TTL_MAX
from engine.redis.replies import (
    PARTLY_WRITTEN,
    CommandError,
    Reply,
    SimpleString,
    check_limit,
    store_error,
)
from engine.redis.store.expire import LeaseIds

ATOMIC_REQUESTS_MAX = 900
"""Requests that are certain to share a frame, which the store executes atomically. More requests
are split over several frames."""

COMMAND_KEYS_MAX = 20_000

Args = Sequence[bytes]
TOO_LONG = commands.INVALID, "txn"
"""Answer of a group below format level 2 to a long transaction."""


class StoreRequest(Record):
    """Requests to the store, and the function that makes the reply from their responses. That
    function may return the next `StoreRequest` instead."""

    mode: int
    requests: Sequence[commands.Command]
    make_reply: Callable[[list[Any]], Reply | StoreRequest]
    partly_written: bool = False
    """Set if earlier requests of the command have written keys, which an error must not deny."""


Builder = Callable[[Args, LeaseIds, int], StoreRequest | None]


def make_store_request(name: str, args: Args, leases: LeaseIds, now: int) -> StoreRequest | None:
    """Return the store requests of a command, or None if it has to read before it writes.

    Raises CommandError.
    """
    build = _BUILDERS.get(name)
    if build is None:
        return None
    check_key_count(args)
    return build(args, leases, now)


def check_key_count(args: Args) -> None:
    """Raise CommandError if a command has too many keys; its name and its values count too."""
    check_limit("a command may have", len(args), COMMAND_KEYS_MAX, "keys and other words")


def _require_ok(responses: list[Any]) -> list[Any]:
    for response in responses:
        if response[0] != OK:
            raise CommandError(store_error(response))
    return responses


def _value(response: Any) -> bytes | None:
    if response[0] == NOT_FOUND:
        return None
    value: bytes = _require_ok([response])[0][2]
    return value


def _count_key(key: bytes) -> commands.Command:
    return commands.key_range(key, None, 0, COUNT_ONLY)


def _exists(responses: list[Any]) -> int:
    return sum([response[3] for response in _require_ok(responses)])


def _write_atomically(
    writes: list[commands.Command],
    make_reply: Callable[[list[Any]], Reply | StoreRequest],
    partly_written: bool = False,
) -> StoreRequest:
    """Return the request for writes to different keys; `make_reply` gets their answers."""

    def on_written(responses: list[Any]) -> Reply | StoreRequest:
        if tuple(responses[0]) == TOO_LONG and len(responses) == 1 and len(writes) > TXN_OPS_MAX:
            return StoreRequest(WRITE, short_transactions(writes), on_written, partly_written)
        return make_reply(write_answers(responses))

    return StoreRequest(WRITE, [commands.txn((), writes)], on_written, partly_written)


def _delete(args: Args, _: LeaseIds, __: int) -> StoreRequest:
    deletes = [commands.delete(key) for key in dict.fromkeys(args[1:])]

    def next_part(start: int, deleted: int) -> StoreRequest:
        end = start + ATOMIC_REQUESTS_MAX

        def make_reply(answers: list[Any]) -> StoreRequest | int:
            total = deleted + sum([answer[2] for answer in answers])
            return next_part(end, total) if end < len(deletes) else total

        return _write_atomically(deletes[start:end], make_reply, deleted > 0)

    return next_part(0, 0)


def _type(responses: list[Any]) -> SimpleString:
    return SimpleString("string" if _exists(responses) else "none")


def _read_each_key(
    make_request: Callable[[bytes], commands.Command],
    make_reply: Callable[[list[Any]], Reply | StoreRequest],
) -> Builder:
    """Return the builder of a command that reads all its arguments as keys."""
    return lambda args, _, __: StoreRequest(READ, list(map(make_request, args[1:])), make_reply)


def _mset(args: Args, _: LeaseIds, __: int) -> StoreRequest:
    values = dict(zip(args[1::2], args[2::2], strict=True))
    check_limit("MSET may set", len(values), ATOMIC_REQUESTS_MAX, "keys")
    puts = [commands.put(*pair) for pair in values.items()]
    return _write_atomically(puts, lambda _: SimpleString("OK"))


def _ok(responses: list[Any]) -> SimpleString:
    _require_ok(responses)
    return SimpleString("OK")


def _set(args: Args, leases: LeaseIds, now: int) -> StoreRequest | None:
    options = strings.parse_set_options(now, args)
    if options.keys() & {"NX", "XX", "GET"}:
        return None
    return _put(args[1], args[2], options["ttl"], leases)


def _setex(args: Args, leases: LeaseIds, now: int) -> StoreRequest | None:
    return _put(args[1], args[3], strings.parse_ttl(args[2], "EX", now, "setex"), leases)


def _psetex(args: Args, leases: LeaseIds, now: int) -> StoreRequest | None:
    return _put(args[1], args[3], strings.parse_ttl(args[2], "PX", now, "psetex"), leases)


def _put(key: bytes, value: bytes, ttl: int, leases: LeaseIds) -> StoreRequest | None:
    if ttl < KEEP_TTL:
        return None
    if ttl <= NO_EXPIRY:
        return StoreRequest(WRITE, [commands.put(key, value, ttl)], _ok)
    lease = leases.new_id()
    grant = commands.lease_grant(min(ttl, TTL_MAX), lease)
    return StoreRequest(WRITE, [grant, commands.put(key, value, lease)], _ok)


_BUILDERS: dict[str, Builder] = {
    "get": _read_each_key(commands.get, lambda responses: _value(responses[0])),
    "mget": _read_each_key(commands.get, lambda responses: list(map(_value, responses))),
    "exists": _read_each_key(_count_key, _exists),
    "touch": _read_each_key(_count_key, _exists),
    "type": _read_each_key(_count_key, _type),
    "del": _delete,
    "unlink": _delete,
    "mset": _mset,
    "set": _set,
    "setex": _setex,
    "psetex": _psetex,
}


# --- MSET, DEL and UNLINK as transactions, which write all of their keys or none ------------------

# A group below format level 2 rejects a transaction of more than `TXN_OPS_MAX` keys. It gets
# several in one frame instead, between which no other request runs, but which it may reject one by
# one.


def short_transactions(writes: Sequence[commands.Command]) -> list[commands.Command]:
    """Return the fewest transactions of any format level that hold these writes."""
    starts = range(0, len(writes), TXN_OPS_MAX)
    return [commands.txn((), writes[start : start + TXN_OPS_MAX]) for start in starts]


def write_answers(responses: Sequence[Any]) -> list[Any]:
    """Return the answers to the writes of transactions. Raises CommandError."""
    failed = [response for response in responses if response[0] != OK]
    if failed:
        partly = len(failed) < len(responses)
        raise CommandError(PARTLY_WRITTEN if partly else store_error(failed[0]))
    return [answer for response in responses for answer in response[3]]
