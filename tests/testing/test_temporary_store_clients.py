"""`TemporaryStore`: the faults of clients, and the counts of the errors that these meet."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest
import redis
from fixed_leader import FixedLeaderStore
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown, UsageError
from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Compacted, Store
from engine.testing import TemporaryStore

pytestmark = pytest.mark.processes

LOSSES = [("drop_reply", b"ab"), ("drop_request", b"a")]


@pytest.fixture(scope="module", params=[(3, 0), (1, 2)], ids=["plain", "sharded"])
def store(request: pytest.FixtureRequest) -> Iterator[TemporaryStore]:
    with FixedLeaderStore(request.param[0], groups=request.param[1], redis=True) as made:
        yield made


@pytest.fixture
def client(store: TemporaryStore) -> Iterator[Store]:
    with Store(store.cluster, timeout=WATCHDOG) as made:
        made.delete_all()
        yield made
        store.heal()


@pytest.fixture
def met(store: TemporaryStore, client: Store):
    """A function that returns the counts of errors that have grown during the test."""
    before = store.client_errors()._asdict()

    def grown() -> dict[str, int]:
        now = store.client_errors()._asdict()
        return {name: now[name] - count for name, count in before.items() if now[name] > count}

    return grown


def redis_client(store: TemporaryStore, **options) -> redis.Redis:
    """Return a client without retries, at a replica that forwards some commands."""
    port = next(port for one, port in store.redis_ports.items() if one != store.leader())
    return redis.Redis("127.0.0.1", port, retry=None, socket_timeout=WATCHDOG, **options)


def test_prefix_fits_any_key_and_one_that_fits_none_warns() -> None:
    with FixedLeaderStore(1, redis=True) as store:
        for prefix in ("order/", "order/", "misspelt/"):
            store.drop_reply(prefix)
        with pytest.raises(OutcomeUnknown):
            store.client(timeout=WATCHDOG).txn(
                [], [commands.put(key, b"") for key in (b"a", b"order/1")]
            )
        with pytest.raises(redis.ConnectionError):
            redis.Redis(
                "127.0.0.1", store.redis_ports[1], retry=None, socket_timeout=WATCHDOG
            ).pipeline().set("a", 1).set("order/1", 1).execute()
        with pytest.warns(UserWarning, match="No request met the fault lost-reply"):
            store.__exit__(None, None, None)


@pytest.mark.parametrize(("fault", "value"), LOSSES)
def test_loss_makes_one_outcome_unknown(store, client, met, fault, value) -> None:
    client.put("key", "a")
    getattr(store, fault)("key")
    client.put("other", client.get("key").value)
    with pytest.raises(OutcomeUnknown):
        client.append("key", "b")
    client.append("key", "c")
    assert (client.get("key").value, met()) == (value + b"c", {"unknown_outcomes": 1})
    assert f"{fault.replace('drop_', 'lost-')} at append 'key'" in store.logs()


@pytest.mark.parametrize(("fault", "written"), [("drop_reply", 9), ("drop_request", 8)])
def test_loss_spares_the_other_writes_of_a_frame(store, client, met, fault, written) -> None:
    async def write() -> list:
        async with AsyncStore(store.cluster, timeout=WATCHDOG) as tasks:
            calls = [tasks.append(str(number), "x") for number in range(9)]
            return await asyncio.gather(*calls, return_exceptions=True)

    getattr(store, fault)("5")
    assert [*map(type, asyncio.run(write()))] == [*[int] * 5, OutcomeUnknown, *[int] * 3]
    assert [row.value for row in client.range()] == [b"x"] * written
    assert met() == {"unknown_outcomes": 1}


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize(("fault", "value"), LOSSES)
def test_loss_breaks_a_redis_connection(store, client, met, fault, value, in_transaction) -> None:
    client.put("key", "a")
    getattr(store, fault)()
    with redis_client(store) as other, pytest.raises(redis.ConnectionError):
        other.pipeline(in_transaction).append("key", "b").execute()
    eventually(lambda: client.get("key").value == value)
    assert met() == {"unknown_outcomes": 1, "broken_connections": 1}


def test_call_to_all_shards_gets_one_fault(store, client, met) -> None:
    store.drop_reply()
    store.drop_reply()
    for _ in range(2):
        with pytest.raises(OutcomeUnknown):
            client.delete_prefix("a")
    assert met() == {"unknown_outcomes": 2}


def test_cluster_clients_are_sent_to_the_proxy(store) -> None:
    with redis_client(store) as other:
        ports = {row[2][1] for row in other.execute_command("CLUSTER", "SLOTS")}
    assert ports
    assert ports <= set(store.redis_ports.values())


def test_native_client_survives_a_broken_connection(store, client, met) -> None:
    store.break_connection()
    client.append("key", "a")
    assert (client.get("key").value, met()) == (b"a", {"broken_connections": 1})


def test_clients_are_cut_off_until_heal(store, client) -> None:
    store.cut_off_clients()
    with Store(store.cluster, timeout=0.3) as hasty, pytest.raises(ConnectionFailed):
        hasty.get("key")
    other = redis.Redis.from_url(store.redis_url, socket_timeout=0.3)
    with other, pytest.raises(redis.TimeoutError):
        other.set("other", "")
    store.heal()
    assert client.get("key") is None


def test_ended_watch_can_be_resumed(store, client, met) -> None:
    store.end_watch("key")
    with client.watch("key") as watch:
        client.put("key", "a")
        with pytest.raises(Compacted):
            watch.wait(WATCHDOG)
    with client.watch("key", after=watch.after) as resumed:
        assert (next(resumed).value, met()) == (b"a", {"ended_watches": 1})


@pytest.mark.parametrize("protocol", [2, 3])
def test_subscription_is_ended(store, met, protocol) -> None:
    with redis_client(store, protocol=protocol) as other, other.pubsub() as subscriber:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=WATCHDOG)["type"] == "subscribe"
        store.end_watch()
        other.publish("news", "a")
        with pytest.raises(redis.ConnectionError):
            subscriber.get_message(timeout=WATCHDOG)
    assert met() == {"ended_watches": 1, "broken_connections": 1}


def test_delayed_write_waits_while_others_go_on(store, client, met) -> None:
    lease = client.lease(3600)
    client.put("lock", "", lease=lease.id)
    store.delay_write("late")
    with ThreadPoolExecutor(1) as thread, Store(store.cluster, timeout=WATCHDOG) as holder:
        late = thread.submit(holder.append, "late", "b")
        eventually(lambda: "late-write at append 'late'" in store.logs())
        client.append("late", "a")
        store.heal()
        late.result()
    lease.revoke()
    assert (client.get("late").value, met()) == (b"ab", {})


def test_delayed_write_arrives_after_the_lease(store, client, met) -> None:
    def is_fenced_off() -> bool:
        with suppress(NotFoundError), client.lease(0.5) as lease:  # it may end before the write
            client.put("lock", "", lease=lease.id)
            store.delay_write()
            exists = commands.compare(b"lock", commands.VERSION, commands.GREATER, 0)
            return not client.txn([exists], [commands.put(b"{lock}data", b"")]).succeeded
        return False

    eventually(is_fenced_off)
    assert set(met()) == {"lost_leases"}


HOLDERS = {
    "native": """
from engine.kv.client import Store
store = Store(os.environ["ENGINE_CLUSTER"], timeout=None)
store.put("lock", "", ttl=3600)
put = store.put
""",
    "redis": """
import redis
put = redis.Redis.from_url(os.environ["REDIS_URL"], socket_timeout=None).set
put("lock", "", nx=True, ex=3600)
""",
}


def holder(store: TemporaryStore, kind: str) -> subprocess.Popen[bytes]:
    """Start a shell whose child takes a lease and writes twice, once its stdin has ended."""
    code = f"import os; os.read(0, 1){HOLDERS[kind]}put('first', ''); put('second', '')"
    command = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-c", code]
    return subprocess.Popen(command, env=store.environment(), stdin=subprocess.PIPE)


@pytest.mark.parametrize("kind", HOLDERS)
def test_program_is_paused_and_then_killed_between_two_requests(store, client, met, kind) -> None:
    with holder(store, kind) as program:
        store.pause_program(program.pid, "first")
        program.stdin.close()
        (child,) = eventually(psutil.Process(program.pid).children)
        eventually(lambda: child.status() == psutil.STATUS_STOPPED)
        store.heal()
    assert program.returncode == 0
    assert client.delete_all() == 3
    with holder(store, kind) as program:
        store.kill_program(program.pid, "second")
        assert client.get("second") is None  # a request of another process
    assert program.returncode == -signal.SIGKILL
    assert ([row.key for row in client.range()], met()) == ([b"first", b"lock"], {"kills": 1})


def test_wrong_argument_is_refused(store) -> None:
    for pid in (os.getpid(), store.keeper.pid, store.pids()[0]):
        with pytest.raises(UsageError, match="a program that this one started"):
            store.kill_program(pid)
    for pid in (None, "7"):
        with pytest.raises(UsageError, match="`pid` must be an integer"):
            store.kill_program(pid)
    with pytest.raises(UsageError, match="prefix must be the beginning of a key, not 1"):
        store.drop_reply(1)
