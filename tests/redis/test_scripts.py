"""Known scripts of client libraries, sent by redis-py to a gateway without lupa whose clock stands
still."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from in_process_gateway import InProcessGateway
from redis_scripts import (
    EXTEND_8_1,
    EXTEND_8_2,
    INCREMENT,
    INCREMENT_EXISTING,
    REACQUIRE_8_1,
    REACQUIRE_8_2,
    RELEASE,
    SCRIPTS,
    UNLOCK,
)
from support import import_or_skip

from engine.redis.commands import scripts

Send = Callable[..., Any]
GONE, FOREVER = -2, -1
INT64_MAX = (1 << 63) - 1
NEEDS_LUA = r"needs Lua .*; install it with: .* .lupa>="


@pytest.fixture(autouse=True)
def without_lupa(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "lupa", None)


@pytest.fixture(params=[2, 3])
def client(request: pytest.FixtureRequest) -> Iterator[Any]:
    redis = import_or_skip("redis", "test")
    with InProcessGateway() as inside:
        inside.handler.replicated_time = lambda now: 0
        host, port = inside.address
        with redis.Redis(host, port, protocol=request.param) as made:
            yield made


@pytest.fixture(params=["eval", "evalsha"])
def send(client: Any, request: pytest.FixtureRequest) -> Send:
    """Run a script with one key, by its text or by its digest."""

    def by_text(text: str, *args: object) -> Any:
        return client.eval(text, 1, *args)

    def by_digest(text: str, *args: object) -> Any:
        return client.evalsha(hashlib.sha1(text.encode()).hexdigest(), 1, *args)

    return by_text if request.param == "eval" else by_digest


def test_gateway_knows_exactly_these_texts() -> None:
    assert {hashlib.sha1(text.encode()).hexdigest(): text for text in SCRIPTS.values()} == SCRIPTS
    assert scripts.SCRIPTS.keys() == SCRIPTS.keys()


# --- locks ---------------------------------------------------------------------------------------


def left(client: Any, key: str = "lock") -> int:
    """Return the milliseconds that a key has to live, to the nearest 10."""
    found: int = client.pttl(key)
    return found if found < 0 else round(found, -1)


@pytest.mark.parametrize("text", [RELEASE, UNLOCK], ids=["redis-py", "redlock-py"])
def test_release_deletes_only_a_lock_with_the_same_token(
    client: Any, send: Send, text: str
) -> None:
    client.set("lock", "token", px=30_000)
    assert send(text, "lock", "other") == 0
    assert client.get("lock") == b"token"
    assert send(text, "lock", "token") == 1
    assert client.get("lock") is None
    assert send(text, "lock", "token") == 0


@pytest.mark.parametrize(
    ("time", "replace", "until_8_1", "since_8_2"),
    [
        (10_000, "0", 40_000, 40_000),
        (-10_000, "0", 20_000, 20_000),
        (-30_000, "0", GONE, 30_000),
        (-90_000, "0", GONE, 30_000),
        (10_000, "1", 10_000, 10_000),
        (0, "1", GONE, 30_000),
        (-1, "1", GONE, 30_000),
    ],
)
def test_extend_changes_the_time_to_live(
    client: Any, send: Send, time: int, replace: str, until_8_1: int, since_8_2: int
) -> None:
    for text, expected in ((EXTEND_8_1, until_8_1), (EXTEND_8_2, since_8_2)):
        client.set("lock", "token", px=30_000)
        assert send(text, "lock", "token", time, replace) == 1
        assert left(client) == expected


@pytest.mark.parametrize(
    ("time", "until_8_1", "since_8_2"),
    [(10_000, 10_000, 10_000), (0, GONE, 30_000), (-1, GONE, 30_000), (-9, GONE, 30_000)],
)
def test_reacquire_replaces_the_time_to_live(
    client: Any, send: Send, time: int, until_8_1: int, since_8_2: int
) -> None:
    for text, expected in ((REACQUIRE_8_1, until_8_1), (REACQUIRE_8_2, since_8_2)):
        client.set("lock", "token", px=30_000)
        assert send(text, "lock", "token", time) == 1
        assert left(client) == expected


def test_locks_of_others_and_locks_without_expiry_are_not_extended(client: Any, send: Send) -> None:
    client.set("lock", "token", px=30_000)
    client.set("lasting", "token")
    for extend, reacquire in ((EXTEND_8_1, REACQUIRE_8_1), (EXTEND_8_2, REACQUIRE_8_2)):
        for key in ("lock", "absent"):
            assert send(extend, key, "other", 10_000, "0") == 0
            assert send(reacquire, key, "other", 10_000) == 0
        assert send(extend, "lasting", "token", 10_000, "1") == 0
        assert left(client, "lasting") == FOREVER
    assert left(client) == 30_000
    assert send(REACQUIRE_8_2, "lasting", "token", 10_000) == 1
    assert left(client, "lasting") == 10_000


def test_lock_of_redis_py(client: Any) -> None:
    """With the scripts of whichever release is installed."""
    redis = import_or_skip("redis", "test")
    lock = client.lock("lock", timeout=30)
    assert lock.acquire(blocking=False)
    assert lock.extend(10)
    assert left(client) == 40_000
    assert lock.extend(20, replace_ttl=True)
    assert left(client) == 20_000
    assert lock.reacquire()
    assert left(client) == 30_000
    client.set("lock", "other")
    for refused in (lambda: lock.extend(10), lock.reacquire, lock.release):
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            refused()


# --- counters ------------------------------------------------------------------------------------


def test_increment_of_a_missing_key(client: Any, send: Send) -> None:
    assert send(INCREMENT_EXISTING, "count", 5) is None
    assert client.get("count") is None
    assert send(INCREMENT, "count", 5) == 5
    assert send(INCREMENT_EXISTING, "count", -7) == -2
    assert client.get("count") == b"-2"


@pytest.mark.parametrize("text", [INCREMENT, INCREMENT_EXISTING], ids=["any", "existing"])
def test_increment_keeps_the_time_to_live(client: Any, send: Send, text: str) -> None:
    client.set("count", 1, px=30_000)
    assert send(text, "count", 1) == 2
    assert left(client, "count") == 30_000


@pytest.mark.parametrize(
    ("text", "line"), [(INCREMENT, 2), (INCREMENT_EXISTING, 4)], ids=["any", "existing"]
)
def test_failed_increment_changes_nothing(client: Any, send: Send, text: str, line: int) -> None:
    """Errors are worded as by Redis 7."""
    redis = import_or_skip("redis", "test")
    no_integer = "value is not an integer or out of range"
    for value, by, error in (
        (str(INT64_MAX), 1, "increment or decrement would overflow"),
        (str(-INT64_MAX), -2, "increment or decrement would overflow"),
        (str(INT64_MAX + 1), 1, no_integer),
        ("pickled", 1, no_integer),
        ("1.5", 1, no_integer),
        ("1", "x", no_integer),
        ("1", INT64_MAX + 1, no_integer),
    ):
        client.set("count", value)
        with pytest.raises(redis.ResponseError) as raised:
            send(text, "count", by)
        digest = hashlib.sha1(text.encode()).hexdigest()
        assert str(raised.value) == f"{error} script: {digest}, on @user_script:{line}."
        assert client.get("count") == value.encode()


# --- sending scripts -----------------------------------------------------------------------------


def test_script_load_and_exists(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    for digest, text in SCRIPTS.items():
        assert client.script_load(text) == digest
        assert client.script_exists(digest, digest.upper(), "f" * 40) == [True, True, False]
    with pytest.raises(redis.ResponseError, match=NEEDS_LUA):
        client.script_load("return 1")


def test_unknown_scripts_are_refused(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    for text in ("return 1", "", INCREMENT + " "):
        with pytest.raises(redis.ResponseError, match=NEEDS_LUA):
            client.eval(text, 1, "count", 1)
    with pytest.raises(redis.exceptions.NoScriptError):
        client.evalsha("f" * 40, 1, "count", 1)
    assert client.get("count") is None


def test_known_script_with_other_arguments_needs_lua(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    for args in ([1, "count"], [1, "count", 1, 2], [0, "count", 1], [2, "count", 1]):
        with pytest.raises(redis.ResponseError, match=NEEDS_LUA):
            client.eval(INCREMENT, *args)
    assert client.get("count") is None


def test_scripts_in_a_transaction(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    with client.pipeline() as pipe:
        pipe.set("count", 1).eval(INCREMENT_EXISTING, 1, "count", 1).get("count")
        assert pipe.execute() == [True, 2, b"2"]
        pipe.incr("count").eval("return 1", 0)
        with pytest.raises(redis.ResponseError, match=NEEDS_LUA):
            pipe.execute()
    assert client.get("count") == b"2"
