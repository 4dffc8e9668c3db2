"""A client that reaches only the followers is served through them, with all guarantees."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from socketserver import ThreadingTCPServer
from types import SimpleNamespace

import pytest
from fixed_leader import FIXED_TIMING, fix_leader
from kv.processes.test_cluster_file_replicas import Cluster as Hosts
from kv.processes.test_cluster_file_replicas import free_address
from kv.running_cluster import Cluster, three  # noqa: F401
from shards.running_store import sharded_store
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints, resolve_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations
from engine.kv.cluster_config import load_cluster
from engine.kv.locks.fenced import FencedLock
from engine.shards.deployments.store_folders import group_folder
from engine.testing.chaos.proxy.client import Proxy
from engine.testing.simulator.message_faults import MessageFaults
from engine.waiting import pause

pytestmark = pytest.mark.processes


def replicas_of(folder: str) -> tuple[dict[str, str], str]:
    """Return the client endpoints by admin endpoint, and the leader's client endpoint."""
    clients = {replica.admin: replica.client for replica in load_cluster(folder)}
    return clients, clients[fix_leader([*clients])]


@contextmanager
def proxied(folder: str) -> Iterator[tuple[Proxy, dict[str, str], dict[str, str]]]:
    """Yield a proxy for a client's links, its `via`, and the name of each replica's link."""
    with Proxy() as proxy:
        names = {replica.client: str(replica.id) for replica in load_cluster(folder)}
        yield proxy, {one: proxy.link("c", name, one) for one, name in names.items()}, names


def use(store: Store, key: str) -> None:
    large = bytes(300_000)
    with store.watch(key) as watch:
        store.put(key, large)
        assert store.get(key).value == next(watch).value == large
    assert [entry.value for entry in store.prefix(key)] == [large]
    with FencedLock(store, f"lock-{key}"):
        store.delete(key)
    assert store.get(key) is None


def test_leader_that_refuses_connections(three: Cluster, tmp_path: Path) -> None:  # noqa: F811
    _, leader = replicas_of(three.dir)
    via = {leader: f"ipc://{tmp_path}/nobody"}
    with Store(three.dir, via=via, timeout=WATCHDOG) as store:
        use(store, "refused")

    async def append_at_once() -> bytes:
        async with AsyncStore(three.dir, via=via, timeout=WATCHDOG) as store:
            await asyncio.gather(*[store.append("many", "x") for _ in range(500)])
            return (await store.get("many")).value

    assert asyncio.run(append_at_once()) == b"x" * 500


def test_leader_that_falls_silent_and_returns(three: Cluster) -> None:  # noqa: F811
    _, leader = replicas_of(three.dir)
    with (
        proxied(three.dir) as (proxy, via, names),
        Store(three.dir, via=via, timeout=WATCHDOG) as store,
    ):
        store.put("once", "")
        proxy.cut("c", names[leader], "reply")  # so that the append is carried out, unanswered
        store.append("once", "x")
        use(store, "silent")
        assert store.get("once").value == b"x"
        proxy.heal()
        for name in set(names.values()) - {names[leader]}:
            proxy.cut("c", name)
        use(store, "direct")


def test_forwarded_writes_are_applied_once_while_leaders_change_and_messages_are_lost(
    three: Cluster,  # noqa: F811
) -> None:
    clients, leader = replicas_of(three.dir)
    (reachable, *_) = [one for one in clients.values() if one != leader]
    with proxied(three.dir) as (proxy, via, names), ThreadPoolExecutor() as pool:
        for endpoint, name in names.items():
            if endpoint != reachable:
                proxy.refuse("c", name)
        proxy.set_message_faults("c", names[reachable], MessageFaults(0.03, 0.03))
        with Store(three.dir, via=via, timeout=WATCHDOG) as store:
            for admin in [*clients, *clients]:
                appends = pool.submit(lambda: [store.append("log", "x") for _ in range(10)])
                fix_leader([*clients], admin)
                appends.result()
            assert store.get("log").value == b"x" * 60


def test_sharded_store(tmp_path: Path) -> None:
    flags = "--groups", "1", "--shards", "4", *FIXED_TIMING
    with sharded_store(tmp_path / "store", *flags) as folder:
        _, leader = replicas_of(group_folder(folder, 1))
        with Store(folder, via={leader: f"ipc://{tmp_path}/nobody"}, timeout=WATCHDOG) as store:
            store.put_many({f"many/{at}": "v" for at in range(50)})
            assert store.count("many/", "many0") == 50
            use(store, "sharded")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path, *FIXED_TIMING) as hosts:
        addresses = ",".join([free_address() for _ in range(3)])
        assert engine("kv", "init", hosts.folder, "--hosts", addresses).code == 0
        for number in (1, 2, 3):
            hosts.start_from_new_copy(number)
        yield hosts


def test_forwarded_request_has_the_rights_of_its_own_key(hosts: Hosts, tmp_path: Path) -> None:
    endpoints = resolve_cluster(hosts.folder)

    def follower() -> int:
        statuses = endpoints.statuses().items()
        return next((at for at, one in statuses if one.leader not in (0, one.member)), 0)

    reachable = eventually(follower, "a follower")
    via = {one.client: f"ipc://{tmp_path}/nobody" for one in endpoints.replicas}
    del via[endpoints.replicas[reachable - 1].client]
    with Store(f"{hosts.folder}/client", via=via, timeout=WATCHDOG) as store:
        use(store, "k")
        with pytest.raises(RefusedError, match="has the role client"):
            store.run(operations.configure({"leases": 1000}))


@contextmanager
def far_away(address: str) -> Iterator[str]:
    """Yield the address of a relay to `address`, whose round trip is at least 0.3 s. Unlike
    `Proxy`, it passes encrypted connections."""

    def relay(near: socket.socket, *_: object) -> None:
        target = "localhost", int(address.rpartition(":")[2])
        with suppress(OSError), socket.create_connection(target) as far:
            while data := (source := select.select([near, far], [], [])[0][0]).recv(1 << 16):
                pause(0.3 if source is far else 0)
                (near if source is far else far).sendall(data)

    with ThreadingTCPServer(("127.0.0.1", 0), relay) as server, ThreadPoolExecutor() as pool:
        pool.submit(server.serve_forever, 0.01)
        try:
            yield f"tcp://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def test_operator_whose_connections_take_over_a_second_to_open(hosts: Hosts) -> None:
    with Store(hosts.folder, timeout=WATCHDOG) as store:
        revision = store.put("key", "value")
    with ExitStack() as relays:
        flags = []
        for one in resolve_cluster(hosts.folder).replicas:
            flags += "--via", f"{one.admin}={relays.enter_context(far_away(one.admin))}"
        assert hosts.kv("backup", str(hosts.root / "backup"), *flags)["revision"] == revision
        hosts.kv("member", "lead", *flags)


def test_status_names_a_leader_that_only_the_operator_cannot_reach() -> None:
    replicas = tuple([AdminEndpoint(at, f"tcp://127.0.0.1:{at}", 10 + at) for at in (1, 2, 3)])
    endpoints, follower = ClusterEndpoints(replicas, "", {}), SimpleNamespace(leader=13)
    assert endpoints.no_leader_text({1: follower, 2: follower}).startswith("Replica 3 leads, but")
    assert endpoints.no_leader_text({1: follower, 2: SimpleNamespace(leader=0)}) == "No leader"
