"""Commands at gateways whose group is below the format level of the executor."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
from kv.machine_requests import apply
from redis_scripts import INCREMENT
from simulated_store import TICK, Request, SimulatedClient, SimulatedStore
from support import ci_or_full, import_or_skip

from engine.kv.commands import TXN_OPS_MAX, lease_grant, put
from engine.kv.format_level import FIRST_LEVEL
from engine.redis.replies import NEEDS_UPGRADE, PARTLY_WRITTEN, encode_error
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT
from engine.sansio import SECOND

OK = b"+OK\r\n"
UNDECLARED = "return redis.call('incr', ARGV[1])"
REGISTER = """
    local id = redis.call('incr', KEYS[1])
    redis.call('set', KEYS[1] .. id, id, 'nx', 'ex', 100)
    return id"""


@pytest.fixture
def store() -> Iterator[SimulatedStore]:
    with SimulatedStore(level=FIRST_LEVEL, gateways=2) as made:
        yield made


def run_concurrently(store: SimulatedStore, make: Callable[[], Sequence[Any]]) -> list[bytes]:
    """Send the commands of 30 clients, whose frames arrive in any order and some of them twice,
    and return the replies. The level may rise meanwhile."""
    rng, clients, waiting = store.rng, list[SimulatedClient](), list[Request]()
    upgraded_after = rng.randrange(60)
    while len(clients) < 30 or not all(client.is_done for client in clients):
        if len(clients) < 30 and rng.randrange(2):
            clients.append(store.connect(rng.randrange(2)).send(*make()))
        if len(clients) == upgraded_after:
            store.replica.raise_level()
        waiting += store.step(TICK // 50)
        rng.shuffle(waiting)
        store.serve(*[waiting.pop()] * rng.choice((1, 1, 2)) if waiting else ())
    return [client.take_replies() for client in clients]


def run_contested(store: SimulatedStore, *lines: str) -> list[bytes]:
    """Run a command for each of several clients, while `k` is written after every frame."""
    clients = [store.connect().send(line) for line in lines]
    (machine,) = store.machines

    def write_and_check() -> bool:
        apply(machine, put(b"k", b"1"))
        return all(client.is_done for client in clients)

    store.run_until(write_and_check)
    return [client.take_replies() for client in clients]


def pairs(count: int, value: str = "v") -> list[str]:
    return [word for number in range(count) for word in (f"k{number}", value)]


# --- conflicts ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "words",
    [["incr", "k"], ["eval", INCREMENT, "1", "k", "1"], ["eval", UNDECLARED, "0", "k"],
     ["eval", REGISTER, "1", "k"]],
    ids=["command", "known", "undeclared", "computed"],
)  # fmt: skip
@pytest.mark.parametrize("seed", range(ci_or_full(3, 300)))
def test_concurrent_increments_are_applied_once(
    store: SimulatedStore, seed: int, words: list[str]
) -> None:
    import_or_skip("lupa", "test")
    store.rng.seed(seed)
    replies = run_concurrently(store, lambda: [words])
    assert sorted(int(reply[1:]) for reply in replies) == list(range(1, 31))
    assert store.run("get k") == b"$2\r\n30\r\n"


@pytest.mark.parametrize("seed", range(ci_or_full(5, 500)))
def test_concurrent_transfers_keep_the_total(store: SimulatedStore, seed: int) -> None:
    def transfer() -> list[str]:
        giver, taker = store.rng.sample("abc", 2)
        return ["multi", f"decrby {giver} 7", f"incrby {taker} 7", "exec"]

    store.rng.seed(seed)
    store.run("mset a 100 b 100 c 100")
    assert all(b"*2\r\n:" in reply for reply in run_concurrently(store, transfer))
    assert sum(map(int, store.run("mget a b c").split()[2::2])) == 300


def test_transaction_fails_if_a_watched_key_changed(store: SimulatedStore) -> None:
    """The two transactions share a batch: the first changes what the second watches."""
    clients = [store.connect(), store.connect()]
    assert [client.run("watch k", "multi", "incr k")[:3] for client in clients] == [b"+OK"] * 2
    for client in clients:
        client.send("exec")
    assert [client.run() for client in clients] == [b"*1\r\n:1\r\n", b"*-1\r\n"]
    store.run("watch k")
    store.connect(1).run("set k 5")
    assert store.run("multi", "incr k", "exec").endswith(b"*-1\r\n")


def test_contested_key_fails_only_its_own_command(store: SimulatedStore) -> None:
    contested, *others = run_contested(store, "incr k", "incr a", "incr a")
    assert contested.startswith(b"-TRYAGAIN")
    assert others == [b":1\r\n", b":2\r\n"]


@pytest.mark.parametrize("line", ["mset k 2 a 2", "setex k 9 2", "set k 2 px 9000"])
def test_write_that_depends_on_no_value_cannot_be_starved(store: SimulatedStore, line: str) -> None:
    assert run_contested(store, line) == [OK]


def test_lost_frame_fails_every_command_in_its_batch(store: SimulatedStore) -> None:
    store.client.send("incr k", "incr k")
    store.serve(*store.step())  # the format level
    assert store.step(TICK)
    store.step(FRAME_TIMEOUT)
    assert store.client.is_hung_up
    assert store.client.take_replies() == b""
    assert store.connect().run("incr k") == b":1\r\n"


# --- leases and limits ----------------------------------------------------------------------------


def test_replaced_leases_are_revoked(store: SimulatedStore) -> None:
    assert store.run("getex k ex 9", "set k v nx ex 9") == b"$-1\r\n" + OK
    assert 8000 < int(store.run("pttl k")[1:]) <= 9000
    for line, reply in {"expire k 99": 1, "ttl k": 99, "persist k": 1, "pttl k": -1}.items():
        assert store.run(line) == b":%d\r\n" % reply
    assert store.run("setex k 50 w") + store.run("rename k moved") == OK * 2
    assert store.run("ttl moved", "get moved") == b":50\r\n$1\r\nw\r\n"
    assert store.machines[0].info().leases == 1
    store.now += 60 * SECOND
    assert store.run("ttl moved") == b":-2\r\n"


def test_pipeline_may_have_more_keys_than_a_transaction(store: SimulatedStore) -> None:
    count = TXN_OPS_MAX + 10
    assert store.run(*[f"incr k{number}" for number in range(count)]) == b":1\r\n" * count


def test_mget_reads_values_that_do_not_share_a_frame(store: SimulatedStore) -> None:
    value = "x" * (1 << 20)
    store.run(f"set a {value}", f"set b {value}")
    assert store.run("mget a b") == b"*2\r\n" + f"$1048576\r\n{value}\r\n".encode() * 2


def test_long_mset_reports_a_partial_write(store: SimulatedStore) -> None:
    store.set_limits(state_bytes=200_000)
    assert store.run(["mset", *pairs(900, "v" * 1000)]) == encode_error(PARTLY_WRITTEN)


@pytest.mark.parametrize(
    "words",
    [["hset", "h", "f", "v"], ["publish", "channel", "text"], ["blpop", "list", "1"],
     ["subscribe", "channel"], ["msetnx", *pairs(TXN_OPS_MAX + 1)]],
    ids=lambda words: words[0],
)  # fmt: skip
def test_newer_command_is_refused_until_the_level_has_risen(
    store: SimulatedStore, words: list[str]
) -> None:
    assert store.run("incr n", words, "incr n") == b":1\r\n%b:2\r\n" % NEEDS_UPGRADE
    assert store.run("dbsize") == b":1\r\n"
    store.replica.raise_level()
    assert store.run(words)[:1] in b":*"


def test_leases_of_keys_differ_from_those_that_the_store_chooses(store: SimulatedStore) -> None:
    """The store chooses the ID after the greatest one so far, which may be a gateway's."""
    (machine,) = store.machines
    assert store.run("set a 1 ex 100") == OK
    lease = apply(machine, lease_grant(5000))[0][2]
    apply(machine, put(b"locked", b"1", lease))
    assert store.run("set locked 2", "set b 1 ex 100", "ttl b") == OK + OK + b":100\r\n"
    assert machine.info().leases == 3
