"""Real Redis clients on a cluster of three replicas, compared with a real Redis."""

from __future__ import annotations

import random
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import Cluster, cluster
from raw_redis_client import (
    RawRedisClient,
    encode_command,
    gateway_addresses,
    redis_server,
    require_program,
)
from redis_scripts import INCREMENT_EXISTING
from support import WATCHDOG, ci_or_full, eventually, import_or_skip

from engine.kv.client.store import Store
from engine.kv.commands import ROWS_MAX
from engine.redis.commands.multi import WATCHED_KEYS_MAX

pytestmark = pytest.mark.processes

Addresses = dict[int, tuple[str, int]]


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("r"), "--redis", "0", *FIXED_TIMING) as made:
        yield made


@pytest.fixture(scope="module")
def gateways(group: Cluster) -> Addresses:
    """Return the address of each replica's gateway, the leader's first."""
    found = gateway_addresses(group.supervisor.json())
    leader = group.leader()
    return {number: found[number] for number in sorted(found, key=lambda n: n != leader)}


@pytest.fixture(scope="module")
def redis_path(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with redis_server(tmp_path_factory.mktemp("s")) as path:
        yield path


def delete_all_keys(wire: RawRedisClient) -> None:
    keys = wire.call("keys", "*").split(b"\r\n")[2::2]
    if keys:
        wire.call("del", *keys)


def test_command_categories_match_redis(gateways: Addresses, redis_path: str) -> None:
    """Redis gives categories to subcommands, which the gateway does not list."""

    def names(wire: RawRedisClient, *options: str) -> set[bytes]:
        return set(wire.call("command", "list", *options).split(b"\r\n")[2::2])

    with RawRedisClient(redis_path) as theirs, RawRedisClient(gateways[1]) as ours:
        compared = names(ours) - {name.split(b"|")[0] for name in names(theirs) if b"|" in name}
        compared.remove(b"sentinel")  # Redis has it only as a sentinel
        categories = theirs.call("acl", "cat").decode().split("\r\n")[2::2]
        for option in [("pattern", "ge*"), *[("aclcat", name) for name in categories]]:
            found = [names(wire, "filterby", *option) & compared for wire in (theirs, ours)]
            assert found[0] == found[1], option


def test_client_list_has_the_fields_of_redis(gateways: Addresses, redis_path: str) -> None:
    def fields(wire: RawRedisClient, *command: str) -> dict[str, str]:
        line = wire.call("client", *command).decode().split("\r\n")[1]
        assert line.count("\n") == 1
        return dict(field.split("=") for field in line.split())

    with (
        RawRedisClient(redis_path) as theirs,
        RawRedisClient(gateways[1]) as ours,
        RawRedisClient(gateways[1]) as other,
    ):
        own = fields(other, "info")
        assert own.keys() >= fields(theirs, "info").keys()
        assert (own["cmd"], own["laddr"]) == ("client|info", "{}:{}".format(*gateways[1]))
        listed = "list", "id", own["id"]
        eventually(lambda: fields(ours, *listed)["idle"] != "0")
        other.call("GET", "k")
        found = fields(ours, *listed)
        assert (found["cmd"], found["flags"]) == ("get", "N")
        assert int(found["idle"]) < int(found["age"])
        other.call("multi")
        assert fields(ours, *listed)["flags"] == "x"
        assert b"\r\n+SETNAME <name>\r\n" in ours.call("client", "help")


# --- Redis tools ----------------------------------------------------------------------------------


def redis_cli(address: tuple[str, int], *words: str, command_args: bytes = b"") -> str:
    ran = subprocess.run(
        [require_program("redis-cli"), "-p", str(address[1]), *words],
        input=command_args,
        capture_output=True,
        check=True,
    )
    return ran.stdout.decode()


def test_redis_cli(gateways: Addresses) -> None:
    leader, follower = list(gateways.values())[:2]
    assert redis_cli(leader, "set", "cli", "1") == "OK\n"
    assert redis_cli(follower, "-3", "get", "cli") == "1\n"
    assert redis_cli(follower, command_args=b"incr cli\nget cli\nmulti\nset cli x\nexec\n") == (
        "2\n2\nOK\nQUEUED\nOK\n"
    )
    many = b"".join([encode_command("set", f"pipe{n}", "x" * 100) for n in range(3000)])
    received = redis_cli(follower, "--pipe", command_args=many)
    assert "errors: 0, replies: 3000" in received
    assert len(redis_cli(leader, "--scan", "--pattern", "pipe*").split()) == 3000

    def roles() -> list[str]:
        """Return the roles that the three replicas report."""
        info = [redis_cli(gate, "info", "raft") for gate in gateways.values()]
        return sorted(line for text in info for line in text.split() if "raft_role" in line)

    wanted = ["raft_role:follower", "raft_role:follower", "raft_role:leader"]
    eventually(lambda: roles() == wanted, description="one leader and two followers")


def test_redis_benchmark(gateways: Addresses) -> None:
    for address in list(gateways.values())[:2]:
        ran = subprocess.run(
            [
                *(require_program("redis-benchmark"), "-p", str(address[1]), "-q", "-n", "600"),
                *("-c", "20", "-P", "3", "-t", "ping,set,get,incr,mset"),
            ],
            capture_output=True,
            check=True,
        )
        received = (ran.stdout + ran.stderr).decode()
        assert "rror" not in received, received
        assert received.count("requests per second") >= 6, received


# --- redis-py ------------------------------------------------------------------------------------


@pytest.fixture(params=[2, 3])
def client(gateways: Addresses, request: pytest.FixtureRequest) -> Iterator[Any]:
    redis = import_or_skip("redis", "test")
    host, port = list(gateways.values())[request.param - 2]
    with redis.Redis(
        host, port, protocol=request.param, decode_responses=True, socket_timeout=WATCHDOG
    ) as made:
        yield made


def test_redis_py(client: Any) -> None:
    assert client.ping()
    assert client.set("py", "1") is True
    assert client.get("py") == "1"
    assert client.incr("py", 41) == 42
    assert client.mset({"py1": "a", "py2": "b"})
    assert client.mget("py1", "py2", "py3") == ["a", "b", None]
    assert client.set("py", "x", nx=True) is None
    assert client.set("py", "x", ex=5000, get=True) == "42"
    assert 4000 < client.ttl("py") <= 5000
    assert client.persist("py") is True
    assert client.type("py") == "string"
    assert sorted(client.scan_iter("py*", count=1)) == ["py", "py1", "py2"]
    assert client.delete("py", "py1", "py2") == 3
    assert client.info("raft")["raft_role"] in ("leader", "follower")
    assert client.config_get("save") == {"save": ""}
    assert client.client_getname() in (None, "")
    assert len(client.time()) == 2
    with pytest.raises(Exception, match="unknown command 'PFADD'"):
        client.pfadd("visitors", 1)


def test_redis_py_transactions(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    with client.pipeline(transaction=False) as pipe:
        pipe.set("p", 1).get("p").set("p", 2).get("p").incr("p").get("p").delete("p")
        assert pipe.execute() == [True, "1", True, "2", 3, "3", 1]
    with client.pipeline() as pipe:
        pipe.set("p", 5).incr("p").get("p")
        assert pipe.execute() == [True, 6, "6"]
    with client.pipeline() as pipe:
        pipe.watch("p")
        client.set("p", 7)
        pipe.multi()
        pipe.set("p", 8)
        with pytest.raises(redis.WatchError):
            pipe.execute()
    assert client.get("p") == "7"

    def twice(pipe: Any) -> None:
        value = int(pipe.get("p"))
        pipe.multi()
        pipe.set("p", value * 2)

    assert client.transaction(twice, "p") == [True]
    assert client.get("p") == "14"


def test_redis_py_locks(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    lock = client.lock("lock", timeout=3000)
    assert lock.acquire(blocking=False)
    assert not client.lock("lock", timeout=3000).acquire(blocking=False)
    assert lock.extend(1000)
    assert 3_000_000 < client.pttl("lock") <= 4_000_000
    assert lock.reacquire()
    assert client.pttl("lock") <= 3_000_000
    lock.release()
    assert client.get("lock") is None
    with pytest.raises(redis.exceptions.LockError):
        lock.release()


def test_concurrent_increments_by_script_are_all_counted(client: Any) -> None:
    """Four threads send the script of `cache.incr` of django-redis."""
    client.set("count", 0)

    def increment(_: int) -> list[int]:
        return [client.eval(INCREMENT_EXISTING, 1, "count", 1) for _ in range(50)]

    with ThreadPoolExecutor(4) as threads:
        replies = [reply for found in threads.map(increment, range(4)) for reply in found]
    assert sorted(replies) == list(range(1, 201))
    assert client.get("count") == "200"


def test_redis_py_with_asyncio_and_as_a_cluster(gateways: Addresses) -> None:
    import_or_skip("redis", "test")
    import asyncio

    from redis.asyncio import Redis
    from redis.cluster import RedisCluster

    host, port = next(iter(gateways.values()))

    async def adds() -> list[int]:
        async with Redis(host=host, port=port, socket_timeout=WATCHDOG) as made:
            return sorted(await asyncio.gather(*[made.incr("async") for _ in range(50)]))

    assert asyncio.run(adds()) == list(range(1, 51))
    with RedisCluster(host, port) as made:
        assert made.set("of{cluster}", 1)
        assert made.get("of{cluster}") == b"1"


# --- expiry ---------------------------------------------------------------------------------------


def test_rewritten_keys_do_not_inherit_the_old_expiry(gateways: Addresses) -> None:
    rewrites = [
        "set K new",
        "getset K new",
        "mset K new",
        "persist K",
        "getex K persist",
        "set K n ex 9000",
    ]
    with RawRedisClient(list(gateways.values())[1]) as wire:
        expired = set()
        for number, command in enumerate(rewrites):
            assert wire.call("set", f"kept{number}", "v", "px", "250") == b"+OK\r\n"
            reply = wire.call(*command.replace("K", f"kept{number}").split())
            if "persist" in command and reply in (b":0\r\n", b"$-1\r\n"):
                expired.add(number)  # before the command has arrived
        assert wire.call("set", "inline", "v", "px", "250") == b"+OK\r\n"
        wire.send(b"set inline new\r\n")  # inline commands are not on the fast path
        assert wire.reply() == b"+OK\r\n"
        for key in ("last", "plain"):
            wire.call("set", key, "v")
        assert wire.call("set", "last", "v", "px", "250") == b"+OK\r\n"
        assert wire.call("pexpire", "plain", "250") == b":1\r\n"
        for key in ("last", "plain"):
            eventually(lambda key=key: wire.call("get", key) == b"$-1\r\n")
            assert wire.call("ttl", key) == b":-2\r\n"
        for number, command in enumerate(rewrites):
            assert wire.call("exists", f"kept{number}") == b":%d\r\n" % (number not in expired), (
                command
            )
        assert wire.call("get", "inline") == b"$3\r\nnew\r\n"
        first = int(wire.call("pttl", "kept5")[1:-2])
        eventually(lambda: int(wire.call("pttl", "kept5")[1:-2]) < first - 50)


def test_leases_of_deleted_keys_are_revoked(gateways: Addresses, group: Cluster) -> None:
    with (
        Store(group.dir, timeout=WATCHDOG) as store,
        RawRedisClient(list(gateways.values())[1]) as wire,
    ):
        before = store.info().leases
        commands = [encode_command("set", f"day{n % 5}", "v", "ex", "86400") for n in range(400)]
        wire.send(b"".join(commands))
        assert {wire.reply() for _ in commands} == {b"+OK\r\n"}
        for n in range(4):
            wire.call(*[["set", f"day{n}", "x"], ["del", f"day{n}"]][n % 2])
        eventually(lambda: store.info().leases <= before + 1, description="leases to be revoked")
        assert int(wire.call("ttl", "day4")[1:-2]) > 86_000


def test_errors_name_the_size_and_the_limit(gateways: Addresses) -> None:
    value = b"v" * ((1 << 20) + 1)
    for address in gateways.values():
        with RawRedisClient(address) as wire:
            assert wire.call("set", "k" * 5000, "v") == (
                b"-ERR the key is longer than the store allows (it has 5,000 bytes, and the limit "
                b"is 4,096)\r\n"
            )
            figures = b"(it has 1,048,577 bytes, and the limit is 1,048,576)"
            assert figures in wire.call("mset", "a", "v", "b", value)
            assert figures in wire.call("getset", "a", value)
            reply = wire.call("watch", *map(str, range(WATCHED_KEYS_MAX + 1)))
            assert b"at most %d keys, not %d" % (WATCHED_KEYS_MAX, WATCHED_KEYS_MAX + 1) in reply


def test_renamed_key_expires(gateways: Addresses) -> None:
    with RawRedisClient(gateways[1]) as wire:
        for command in ("multi", "set brief v px 200", "rename brief renamed"):
            wire.call(*command.split())
        assert wire.call("exec") == b"*2\r\n+OK\r\n+OK\r\n"
        eventually(lambda: wire.call("exists", "brief", "renamed") == b":0\r\n")
        wire.call("set", "stored", "v", "ex", "5000")
        earliest = time.time() + 4000
        assert wire.call("rename", "stored", "renamed") == b"+OK\r\n"
        assert earliest < int(wire.call("expiretime", "renamed")[1:]) <= time.time() + 5001


def test_flushdb_deletes_more_keys_than_one_request_may(
    gateways: Addresses, group: Cluster
) -> None:
    with (
        Store(group.dir, timeout=WATCHDOG) as store,
        RawRedisClient(list(gateways.values())[1]) as wire,
    ):
        for first in range(0, ROWS_MAX + 900, 900):
            pairs = [word for n in range(first, first + 900) for word in (f"many{n}", "v")]
            assert wire.call("mset", *pairs) == b"+OK\r\n"
        wire.call("set", "expiring", "v", "ex", "86400")
        lease = store.lease(86400)
        store.put(b"\xff\xffnative", b"v", lease=lease.id)
        assert wire.call("flushdb") == b"+OK\r\n"
        assert store.info().keys == 0
        eventually(lambda: store.info().leases == 1, description="only the native lease to remain")
        lease.revoke()


# --- random commands ------------------------------------------------------------------------------


def random_command(rng: random.Random) -> list[str]:
    """Return a command whose reply does not depend on time, so without short expiry.

    The watched key always exists, because the gateway does not notice that a missing key existed
    meanwhile.
    """
    one, two = rng.choice("abc"), rng.choice("abc")
    value = rng.choice(["", "1", "-7", "abc", "9223372036854775807", "x" * 300, "\x00\xff"])
    whole = str(rng.choice([0, 1, -1, 5, 1 << 62, "x", ""]))
    options = rng.choice(["", "nx", "xx", "get", "nx get", "xx get", "keepttl", "ex 1000", "px 0"])
    flag = rng.choice(["", "nx", "xx", "gt", "lt", "nx gt"])
    return rng.choice(
        [
            ["get", one], ["set", one, value], ["set", one, value, *options.split()],
            ["setnx", one, value], ["getset", one, value], ["getdel", one], ["del", one, two],
            ["exists", one, two], ["append", one, value], ["strlen", one], ["mget", one, two],
            ["mset", one, value, two, "2"], ["msetnx", one, value, two, "2"], ["incr", one],
            ["decr", one], ["incrby", one, whole], ["decrby", one, whole], ["type", one],
            ["setex", one, "1000", value], ["ttl", one], ["persist", one],
            ["expire", one, str(rng.choice([rng.randrange(2000, 9000), 0, -5])), *flag.split()],
            ["rename", one, two], ["renamenx", one, two],
            ["getex", one, *rng.choice(["", "persist", "ex 3000", "px x"]).split()],
            ["multi"], ["multi"], ["exec"], ["exec"], ["exec"], ["discard"], ["watch", "w"],
            ["unwatch"], ["set", "w", value], ["incr", "w"], ["get", "w"], ["append", "w", "1"],
            ["get"], ["set", one], ["nope", one], ["ping"],
        ]
    )  # fmt: skip


def replies_match(command: list[str], expected: bytes, got: bytes, seconds: float) -> bool:
    """Return whether both servers gave the same reply; TTLs may differ by the `seconds` that the
    test has taken so far."""

    def lines_match(theirs: bytes, ours: bytes) -> bool:
        if command[0] in ("ttl", "exec") and re.fullmatch(rb"(:\d{3,4}){2}", theirs + ours):
            return abs(int(theirs[1:]) - int(ours[1:])) <= seconds + 1
        return theirs == ours

    lines = expected.split(b"\r\n"), got.split(b"\r\n")
    return len(lines[0]) == len(lines[1]) and all(map(lines_match, *lines))


@pytest.mark.parametrize("seed", range(ci_or_full(2, 400)))
def test_random_pipelines_match_redis(gateways: Addresses, redis_path: str, seed: int) -> None:
    """Two connections to each server, used in turn, at gateways of different replicas."""
    rng, began = random.Random(seed), time.monotonic()
    endpoints = list(gateways.values())
    with (
        RawRedisClient(redis_path) as theirs,
        RawRedisClient(redis_path) as theirs2,
        RawRedisClient(endpoints[seed % 3]) as ours,
        RawRedisClient(endpoints[(seed + 1) % 3]) as ours2,
    ):
        pairs = [(theirs, ours), (theirs2, ours2)]
        for wire in (theirs, ours):
            delete_all_keys(wire)
            wire.call("set", "w", "0")
        for wire in (*pairs[0], *pairs[1]):
            wire.call("hello", str(2 + seed % 2))
        received: list[str] = []
        for _ in range(60):
            pair = rng.choice(pairs)
            commands = [random_command(rng) for _ in range(rng.choice((1, 1, 8)))]
            for wire in pair:
                wire.send(
                    b"".join([encode_command(*[w.encode("latin-1") for w in c]) for c in commands])
                )
            for command in commands:
                expected, got = pair[0].reply(), pair[1].reply()
                received.append(f"{pairs.index(pair)} {command}: {got!r}")
                seconds = time.monotonic() - began
                assert replies_match(command, expected, got, seconds), "\n".join(received[-30:])
