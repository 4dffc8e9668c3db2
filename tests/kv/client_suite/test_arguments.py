"""Every parameter of the clients' public calls, with values of other types and with wrong ones."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from enum import StrEnum
from pathlib import Path
from typing import Any

import pytest
from kv.client_suite.deployments import Deployment
from support import WATCHDOG, import_or_skip

from engine.errors import EngineError, UsageError
from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations, reads, scans

np = import_or_skip("numpy", "test-extras")
SENTENCE = r"^[^\n]{20,200}\.$"
KEY = "{arguments}"
TEXT, INTEGER = KEY, 1
GOOD: dict[str, Any] = {
    **dict.fromkeys(("key", "value", "start", "end", "prefix", "expected", "after"), TEXT),
    **dict.fromkeys(("limit", "flags", "version", "operator"), INTEGER),
    **dict.fromkeys(("target", "operand", "cas_revision.expected"), INTEGER),
    **dict.fromkeys(("local", "reverse", "keys_only", "consistent", "watch.prefix"), False),
    **dict.fromkeys(("ttl", "timeout", "outage_timeout"), 4096.0),
    **dict.fromkeys(("then", "otherwise"), (commands.get(KEY),)),
    **dict.fromkeys(("limits", "values"), (None,)),
    **dict.fromkeys(("lease", "revision", "watch.after"), 0),
    "keys": (KEY,),
    "pairs": ((KEY, KEY),),
    "compares": (commands.compare(KEY, commands.VERSION, commands.EQUAL, 0),),
    "plan": operations.get(KEY),
    "plans": (operations.get(KEY),),
    "steps": ...,
    "commands.lease_grant.ttl": INTEGER,
    "at_revision.command": commands.key_range(KEY, None),
}
"""A valid argument for each parameter, by the end of its full name. Its type selects the others."""
OF_REPLICAS = [
    "new_session", "operations_in", "operations_with", "pack_entry", "pack_frame", "request",
    "revision_to_read", "unpack_answers", "unpack_entry",
]  # fmt: skip
"""Functions of `commands` that encode and decode the protocol, and take no argument of a user."""
HELPERS = [
    "as_bytes", "as_optional_bytes", "get_or_kind", "in_shard_of", "leases_after",
    "old_lock_keys", "or_none", "watch_start", "watched_range",
]  # fmt: skip
"""Functions that `operations` exports only because earlier releases did."""


class Integer(int):
    pass


class Bytes(bytes):
    pass


def equivalents(good: Any) -> list[Any]:
    key = KEY.encode()
    return {
        str: lambda: [key, Bytes(key), bytearray(key), np.str_(KEY), StrEnum("E", {"A": KEY}).A],
        int: lambda: [np.int64(good), np.uint8(good), Integer(good)],
        float: lambda: [np.float32(good), np.int16(good), timedelta(seconds=good)],
        bool: lambda: [np.False_, 0, None],
        tuple: lambda: [list(good), iter(good)],
    }.get(type(good), list)()


def wrong_values(good: Any) -> list[Any]:
    return {
        str: [1, Path("a"), ["a"], "\ud800"],
        int: [1.0, "1", -2, -(10**5000), [1], np.ones(2, int)],
        float: ["1", float("nan"), [1], 1j],
        bool: [],  # any object has a truth value
    }.get(type(good), [1, "a", object()])


def parameters_of(path: str, function: Callable[..., Any]) -> dict[str, Any]:
    """Return a valid argument for each parameter of a function."""
    names = [*inspect.signature(function).parameters]
    if "options" in names:
        names = [*names[:-1], *scans.RangeOptions.__annotations__]
    found = {}
    for name in names:
        known = [end for end in GOOD if f".{path}.{name}".endswith(f".{end}")]
        assert known, f"add a valid argument for {path}({name}) to GOOD"
        found[name] = GOOD[max(known, key=len)]
    return found


def calls_of(title: str, owner: object) -> Iterator[tuple[str, Any, str, dict[str, Any]]]:
    """Yield each public function of an object, each of its parameters, and valid arguments."""
    for name in getattr(owner, "__all__", None) or dir(owner):
        if name[0] == "_" or name in OF_REPLICAS or (owner is operations and name in HELPERS):
            continue
        if inspect.isfunction(inspect.getattr_static(owner, name, None)):  # not an old name
            function = getattr(owner, name)
            arguments = parameters_of(f"{title}.{name}", function)
            for parameter in sorted(arguments.keys() - {"command"}):
                yield f"{title}.{name}({parameter})", function, parameter, arguments


async def called(function: Any, arguments: dict[str, Any]) -> Any:
    if arguments.get("steps") is ...:
        arguments = {"steps": reads.get_many([KEY], None, lambda: 1, local=False)}
    result = function(**arguments)
    return await result if inspect.iscoroutine(result) else result


async def outcome_of(function: Any, arguments: dict[str, Any]) -> Any:
    """Make a call, use its result, and return a command, or the class of the result or error."""
    try:
        result = await called(function, arguments)
        if inspect.isgenerator(result):
            list(result)
        elif inspect.isasyncgen(result):
            [row async for row in result]
        elif hasattr(result, "wait"):
            await called(result.wait, {"seconds": 0})
        elif hasattr(result, "execute"):
            await called(result.execute, {})
    except UsageError:
        raise
    except EngineError:
        return None  # the store has understood the request
    return getattr(result, "command", result)


async def check_calls(title: str, owner: object) -> int:
    """Check all parameters of an object's functions, and return their number."""
    calls = list(calls_of(title, owner))
    for label, function, parameter, arguments in calls:
        good = arguments[parameter]
        expected = await outcome_of(function, arguments)
        for value in equivalents(good):
            outcome = await outcome_of(function, arguments | {parameter: value})
            assert not inspect.ismodule(owner) or repr(outcome) == repr(expected), label
        for value in wrong_values(good):
            try:
                await called(function, arguments | {parameter: value})
            except UsageError as error:
                message = str(error)
            else:
                pytest.fail(f"{label} accepts this {type(value).__name__}")
            assert re.fullmatch(SENTENCE, message), label
        if type(good) in (int, float):
            with suppress(UsageError):  # a revision or a timeout may have any size
                await outcome_of(function, arguments | {parameter: 10**5000})
    return len(calls)


@pytest.mark.parametrize("module", [commands, operations], ids=["commands", "operations"])
def test_builders_convert_or_refuse_every_argument(module: Any) -> None:
    assert asyncio.run(check_calls(module.__name__, module)) > 30


@pytest.mark.parametrize("kind", [Store, AsyncStore])
def test_clients_convert_or_refuse_every_argument(deployment: Deployment, kind: Any) -> None:
    async def check(store: Any) -> None:
        await called(store.put, {"key": KEY, "value": ""})
        watch = store.watch(f"other{KEY}")
        assert await check_calls("store", store) > 60
        assert await check_calls("pipeline", store.pipeline()) > 15
        await check_calls("lease", await called(store.lease, {"ttl": 4096}))
        await called(store.put, {"key": f"other{KEY}", "value": kind.__name__})
        assert (await called(watch.wait, {"seconds": WATCHDOG})).value == kind.__name__.encode()

    store = kind(deployment.cluster, timeout=WATCHDOG)
    try:
        asyncio.run(check(store))
    finally:
        store.close()


@pytest.mark.parametrize("kind", [Store, AsyncStore])
def test_constructors_refuse_every_wrong_argument(kind: Any) -> None:
    wrong = {
        "cluster": [None, 1, [], [1], [Path("a")], "", "a\0"],
        "timeout": wrong_values(1.0),
        "token": [1, ["a"]],
        "via": [1, "a", {"a": 1}],
    }
    assert [*inspect.signature(kind).parameters] == [*wrong]
    for name, values in wrong.items():
        for value in values:
            with pytest.raises(UsageError, match=SENTENCE):
                kind(**{"cluster": "ipc:///none", name: value})


def test_cluster_and_keys_may_be_paths(connect: Any, deployment: Deployment, tag: str) -> None:
    keys = connect()._engine_connections
    token = getattr(keys, "wrapped", keys)._settings.token
    store = connect(Path(deployment.cluster), token=token and Path(token), timeout=np.float32(300))
    assert store.get(tag) is None


def test_transaction_takes_text(store: Any, tag: str) -> None:
    absent = commands.compare(tag, commands.VALUE, commands.EQUAL, None)
    assert store.txn([absent], [commands.put(tag, "é")]).succeeded
    assert store.get(tag).value == "é".encode()
    with pytest.raises(UsageError, match=r"`operations\[1\]` must be built by put, append"):
        store.txn([], [commands.get(tag), operations.put(tag, "")])
