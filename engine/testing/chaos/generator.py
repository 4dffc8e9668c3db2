"""Generates client operations of a chaos run, and their history entries for `engine verify`.

Keys are used in small sets (`engine.verify.store_model`): two registers, a text that is only
appended to, or a key with versions. A set is used for a few hundred operations and then never
again, so that each history is short and can be checked during the run. The name of a set is the
hash tag of its keys, so that in a sharded store they are all in the same shard.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.commands import COMPARE_FAILED, NOT_FOUND, OK
from engine.kv.sharding import shard_of
from engine.record import Record
from engine.verify.history import Operation

PREFIX = b"k/"
"""Prefix of all keys of a run."""


class SetType(Record):
    """A type of key set: the names of its keys, the weight of each operation, and the number of
    operations after which a set is replaced."""

    names: tuple[str, ...]
    weights: dict[str, int]
    operation_limit: int


REGISTERS = {
    "get": 22, "range": 10, "put": 20, "cas": 12, "cas_revision": 12, "txn": 16, "delete": 8,
}  # fmt: skip
# A repeated versioned put is recognized only by its version, and a deleted key starts again at
# version 0: so keys with versions are never deleted.
SET_TYPES = {
    "registers": SetType(("a", "b"), REGISTERS, 240),
    "text": SetType(("a",), {"get": 25, "range": 5, "append": 70}, 120),
    "versions": SetType(("a",), {"get": 30, "put_version": 65, "put": 5}, 240),
}
READS = ("get", "range")
OPERATION_KINDS = tuple(dict.fromkeys(kind for one in SET_TYPES.values() for kind in one.weights))


class KeySet:
    """A few keys that clients use together for a limited number of operations, and their history.

    `last_seen` maps the name of each key to its (value, revision, version) as last read.
    """

    def __init__(self, name: str, set_type: str, shard_count: int = 1) -> None:
        self.name, self.set_type = name, set_type
        self.shard = shard_of(self.prefix, shard_count)
        self.names = SET_TYPES[set_type].names
        self.remaining = SET_TYPES[set_type].operation_limit
        """Number of operations that can still be started."""
        self.in_flight = 0
        """Number of operations that have not ended yet."""
        self.unknown_writes = 0
        """Number of writes whose outcome is unknown."""
        self.history: list[Operation] = []
        self.last_seen: dict[str, tuple[Any, int, int]] = {}
        self.acknowledged: list[str] = []
        self.unknown: list[str] = []
        self.refused: list[str] = []
        """`acknowledged`, `unknown` and `refused` list the writes with each outcome, by the unique
        values (tokens) that they wrote."""

    def key(self, name: str) -> bytes:
        return PREFIX + f"{{{self.name}}}{name}".encode()

    @property
    def prefix(self) -> bytes:
        return self.key("")

    def last_value(self, name: str) -> tuple[Any, int, int]:
        """Return (value, revision, version) as last read; (None, 0, 0) if there was no key."""
        return self.last_seen.get(name, (None, 0, 0))

    def tokens(self) -> list[str]:
        return self.acknowledged + self.unknown + self.refused


class GeneratedOperation(Record):
    """A client operation: its kind and argument for the history, and the request that performs it.

    `writes` maps the name of each written key to the unique token that is written, or to "" for a
    deletion. `to_result` converts the response of `engine.kv.commands` into the result in the
    history.
    """

    kind: str
    argument: Any
    request: PreparedRequest
    writes: dict[str, str]
    to_result: Callable[[tuple[Any, ...]], Any]

    @property
    def tokens(self) -> list[str]:
        return [token for token in self.writes.values() if token]


def with_raw_response(request: PreparedRequest) -> PreparedRequest:
    """Return a copy of the request whose result is the store's undecoded response. It raises the
    same errors as the original."""

    def decode(response: tuple[Any, ...], attempts: int) -> Any:
        request.decode(response, attempts)
        return response

    return request._replace(decode=decode)


def choose_operation(
    key_set: KeySet, rng: random.Random, new_token: Callable[[], str]
) -> GeneratedOperation:
    """Return a random next operation on a set."""
    weights = SET_TYPES[key_set.set_type].weights
    kind = rng.choices(list(weights), list(weights.values()))[0]
    if kind == "range":
        return read_whole_set(key_set)
    if kind == "txn":
        return _write_two(key_set, rng, new_token)
    name = rng.choice(key_set.names)
    key = key_set.key(name)
    if kind == "get":
        return GeneratedOperation(kind, name, operations.get(key), {}, _get_result)
    if kind == "delete":
        request = operations.delete(key)
        return GeneratedOperation(kind, name, request, {name: ""}, lambda one: bool(one[2]))
    token = new_token()
    if kind in ("put", "append"):
        request = (operations.put if kind == "put" else operations.append)(key, token)
        return GeneratedOperation(kind, (name, token), request, {name: token}, _write_result)
    value, revision, version = key_set.last_value(name)
    if kind == "cas":
        expected, request = value, operations.cas(key, value, token)
    elif kind == "cas_revision":
        expected, request = revision, operations.cas_revision(key, revision, token)
    else:
        expected, request = version, operations.put_version(key, token, version)
    argument = (name, expected, token)
    return GeneratedOperation(kind, argument, request, {name: token}, _compare_result)


def read_whole_set(key_set: KeySet) -> GeneratedOperation:
    """Return an operation that reads the whole set at one revision."""

    def result(response: tuple[Any, ...]) -> Any:
        values: list[Any] = []
        for key, value, _, revision, version, _ in response[4]:
            name = stored_text(key[len(key_set.prefix) :])
            values += (name, stored_text(value), revision, version)
        return tuple(values)

    request = operations.page(key_set.prefix, commands.prefix_end(key_set.prefix))
    request = operations.in_shard_of(key_set.prefix, request)
    return GeneratedOperation("range", (), request, {}, result)


def delete_whole_set(key_set: KeySet) -> PreparedRequest:
    """Return a request that deletes all keys of the set."""
    request = operations.delete_range(key_set.prefix, commands.prefix_end(key_set.prefix))
    return operations.in_shard_of(key_set.prefix, request)


def _write_two(
    key_set: KeySet, rng: random.Random, new_token: Callable[[], str]
) -> GeneratedOperation:
    """Return a transaction that writes two keys if the first still has the value that was last
    seen."""
    first, other = rng.sample(key_set.names, 2)
    old = key_set.last_value(first)[0]
    writes = {first: new_token(), other: new_token()}
    expected = None if old is None else old.encode()
    compare = commands.compare(key_set.key(first), commands.VALUE, commands.EQUAL, expected)
    then = [commands.put(key_set.key(name), token.encode()) for name, token in writes.items()]
    argument = (first, old, first, writes[first], other, writes[other])
    request = operations.txn([compare], then)
    return GeneratedOperation("txn", argument, request, writes, lambda one: (bool(one[2]), one[1]))


def _get_result(response: tuple[Any, ...]) -> Any:
    if response[0] == NOT_FOUND:
        return None
    _, _, value, _, revision, version, _ = response
    return stored_text(value), revision, version


def _write_result(response: tuple[Any, ...]) -> Any:
    return response[1], response[2]


def _compare_result(response: tuple[Any, ...]) -> Any:
    if response[0] == OK:
        return True, response[1], response[2]
    if response[0] == COMPARE_FAILED:
        return False, response[2], response[3]
    return False, 0, 0  # no such key


def stored_text(data: bytes) -> str:
    """Return a key or value from the store as text. Damaged bytes are escaped, so that the checks
    report them."""
    return data.decode(errors="backslashreplace")
