"""Every operation and every message, sent with every role to real replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from curve_keys import LOOPBACK, KeyFolders
from fuzz.sample_messages import sample
from harness import programs
from service_manager import free_ports
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations
from engine.kv.messages import (
    EXECUTE,
    LOCAL,
    READ,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    Time,
)
from engine.kv.server.level_negotiation import ReserveLevel
from engine.replica.client import AdminClient
from engine.replica.client_messages import Rejected
from engine.replica.forwarding import Forwarding
from engine.replica.rights import ADMIN, CLIENT, OPERATOR, PEER, READER, RIGHTS, ROLES, refusal
from engine.replicated.calls import CALL
from engine.sansio import peer
from engine.storage.member_dir import create_member_dir
from engine.wire.codec import class_by_kind
from engine.wire.dialer import Dialer
from engine.wire.key_roles import LINK_CLASSES

CONNECTIONS = {
    READER: ("clients", "client", "reader"),
    CLIENT: ("clients", "client", "client"),
    ADMIN: ("clients", "client", "admin"),
    OPERATOR: ("admin", "admin", "admin"),
    PEER: ("peers", "replica", "peer"),
}
"""Endpoint, role in the handshake, and key of each role."""
KINDS = {"store": (), "class": ("--class", "counter:Counter")}
COUNTER = """
from engine.replicated import command

class Counter:
    @command
    def add(self): ...
"""
ARGUMENTS: dict[str, object] = {
    **dict.fromkeys(("key", "start", "end", "value", "addition", "expected", "row"), b"k"),
    **dict.fromkeys(("compares", "then", "else", "counts", "writes", "answers", "messages"), ()),
    "guards": ((), ()),
    "limits": (None,),
}
COMMANDS = [
    (row.name, (row.code, *[ARGUMENTS.get(name, 0) for name in row.arguments.split()]))
    for row in commands.OPERATIONS.values()
]
ALLOWED = {name: row.roles for row in RIGHTS for name in (*row.operations, *row.messages)}


class Replica:
    """Single replica with keys at all its endpoints."""

    def __init__(self, start: Any, folder: Path, kind: str) -> None:
        self.kind, self.keys = kind, KeyFolders(folder)
        roles = {"server": "replica", "peer": "replica", **{n: n for n in (READER, CLIENT, ADMIN)}}
        self.keys.create(*roles)
        for name in roles:
            self.keys.allow(name, **roles)
        (folder / "counter.py").write_text(COUNTER)
        peers = f"tcp://127.0.0.1:{free_ports(1)}"
        flags = ["--dir", folder / "data", "--keys", self.keys.path("server"), "--listen", peers]
        flags += ["--initial", f"{create_member_dir(str(folder / 'data'))}={peers}", *KINDS[kind]]
        program = start("kv", "serve", *flags, "--clients", LOOPBACK, "--admin", LOOPBACK, "--json")
        self.addresses = program.announcement()
        with self.store(ADMIN) as store:
            store.run(operations.configure({"leases": 1000}))

    def store(self, key: str) -> Store:
        return Store(self.addresses["clients"], token=self.keys.path(key), timeout=WATCHDOG)

    @contextmanager
    def connect(self, role: str) -> Iterator[Dialer]:
        endpoint, claimed, key = CONNECTIONS[role]
        address = self.addresses[endpoint]
        with Dialer(address, role=claimed, node=-1, token=self.keys.path(key)) as dialer:
            dialer.connect(WATCHDOG)
            yield dialer

    def applied_frames(self) -> int:
        token = self.keys.path(ADMIN)
        with AdminClient(self.addresses["admin"], token=token, timeout=WATCHDOG) as client:
            return dict(client.status().counters)["submitted"]


@contextmanager
def running_replica(folder: Path, kind: str) -> Iterator[Replica]:
    with programs(folder) as start, pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        yield Replica(start, folder, kind)


@pytest.fixture(scope="module", params=KINDS)
def replica(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replica]:
    with running_replica(tmp_path_factory.mktemp("rights"), request.param) as started:
        yield started


def answer_to(dialer: Dialer, request: object) -> commands.Answer:
    """Send a frame with one request, and return its answer."""
    dialer.send(request)
    response = dialer.receive(WATCHDOG)
    assert type(response) is ClientResponse, (request, response)
    (answer,) = commands.unpack_answers(response.frames[0])[1]
    return answer


def requests_with(command: commands.Command) -> Iterator[ClientRequest | ClientRequests]:
    """Yield the requests in which a client can send a command."""
    is_write = command[0] < commands.GET
    frame = commands.pack_frame(5, commands.request(b"", 1, command) if is_write else command)
    for mode in (WRITE,) if is_write else (READ, LOCAL):
        yield from (ClientRequest(mode, frame), ClientRequests(mode, (frame,)))


@pytest.mark.parametrize("role", [READER, CLIENT, ADMIN])
def test_every_operation_follows_its_row(replica: Replica, role: str) -> None:
    calls = [("call", (CALL, (b"Counter.add",), (b"",)))] if replica.kind == "class" else []
    before, expected = replica.applied_frames(), 0
    with replica.connect(role) as dialer:
        for name, command in COMMANDS + calls:
            is_allowed, sent = role in ALLOWED[name], list(requests_with(command))
            if not is_allowed or (name != "call" and commands.OPERATIONS[command[0]].in_txn):
                for branches in (([command], []), ([], [commands.get(b"k"), command])):
                    sent += requests_with(commands.txn([], *branches))
            for request in sent:
                answer = answer_to(dialer, request)
                refused = answer[0] == commands.REFUSED and "has the role" in answer[1]
                assert refused != is_allowed, (name, request, answer)
                expected += is_allowed and request.mode == WRITE
    assert replica.applied_frames() == before + expected


@pytest.mark.parametrize("role", [READER, CLIENT, ADMIN])
def test_operations_and_modes_without_a_row_are_refused(replica: Replica, role: str) -> None:
    before, put = replica.applied_frames(), commands.put(b"k", b"v")
    unknown = [one for op in (-1, 1, 30, 63, 64 + commands.PUT) for one in requests_with((op,))]
    unknown += [ClientRequest(mode, commands.pack_frame(5, put)) for mode in (READ, LOCAL, 4)]
    with replica.connect(role) as dialer:
        for request in unknown:
            assert answer_to(dialer, request)[0] == commands.REFUSED, request
    assert replica.applied_frames() == before


@pytest.mark.parametrize(("role", "is_refused"), [(READER, True), (CLIENT, False), (ADMIN, False)])
@pytest.mark.parametrize("replica", ["store"], indirect=True)
def test_redis_commands_need_a_writer(replica: Replica, role: str, is_refused: bool) -> None:
    task = 0, False, -1, [(b"get", b"k")], None
    frame = commands.pack_frame(5, 1, b"", 0, [task], {})  # type: ignore[arg-type]
    with replica.connect(role) as dialer:
        dialer.send(ClientRequest(EXECUTE, frame))
        response = dialer.receive(WATCHDOG)
    assert type(response) is ClientResponse
    assert (b"has the role" in response.frames[0]) == is_refused


@pytest.mark.parametrize(("role", "is_refused"), [(READER, True), (CLIENT, False)])
@pytest.mark.parametrize("replica", ["store"], indirect=True)
def test_forwarded_write_needs_a_writer(replica: Replica, role: str, is_refused: bool) -> None:
    follower = SimpleNamespace(leader=1, node_id=2, link=lambda _: peer("leader"))
    write = next(requests_with(commands.put(b"k", b"v")))
    send = Forwarding().forward(follower, LINK_CLASSES[role]("client", 7), write)
    with replica.connect(PEER) as dialer:
        dialer.send(send.message)
        assert (b"has the role" in dialer.receive(WATCHDOG).body) == is_refused


def reasons_for(dialer: Dialer, message: object) -> list[str]:
    """Send a message, and return the reasons of the `Rejected` that answer it."""
    marker, reasons = 1 << 40, []
    dialer.send(message)
    dialer.send(Time(0, marker, 0))  # refused for every role, and in order
    while True:
        reply = dialer.receive(WATCHDOG)
        assert reply is not None
        if type(reply) is Rejected:
            if reply.numbers == (marker,):
                return reasons
            reasons.append(reply.reason)


@pytest.mark.parametrize("kind", KINDS)
def test_every_message_follows_its_row(tmp_path: Path, kind: str) -> None:
    import_module("engine.replicated.request_handler")
    import_module("engine.store_replica")
    packages = ["engine.raft.", "engine.replica.", "engine.kv.", "engine.shards."]
    packages += ["engine.replicated."] if kind == "class" else []
    messages = [
        sample(cls)._replace(level=1) if cls is ReserveLevel else sample(cls)
        for _, cls in sorted(class_by_kind.items(), reverse=True)  # `Restart` is not prepared
        if cls.__module__.startswith(tuple(packages)) and cls is not Rejected  # never answered
    ]
    with running_replica(tmp_path, kind) as replica:
        for role in ROLES:
            with replica.connect(role) as dialer:
                for message in messages:
                    name, reasons = type(message).__name__, reasons_for(dialer, message)
                    if role in ALLOWED.get(name, ()):
                        others = {refusal(other, name) for other in ROLES}
                        assert not others & set(reasons), (role, name)
                    else:
                        assert reasons == [refusal(role, name)] != [""], (role, name)


@pytest.mark.parametrize("replica", ["store"], indirect=True)
def test_refused_request_does_not_fail_others_in_its_frame(replica: Replica) -> None:
    async def send_together() -> Any:
        address, token = replica.addresses["clients"], replica.keys.path(CLIENT)
        async with AsyncStore(address, token=token, timeout=WATCHDOG) as store:
            limit = store.run(operations.configure({"key_bytes": 1}))
            requests = store.append("aa", "1"), limit, store.append("bb", "2")
            return await asyncio.gather(*requests, return_exceptions=True)

    assert isinstance(asyncio.run(send_together())[1], RefusedError)
    with replica.store(READER) as store:
        assert [one.value for one in map(store.get, ("aa", "bb")) if one] == [b"1", b"2"]


@pytest.mark.parametrize("replica", ["store"], indirect=True)
def test_former_admin_loses_its_rights_on_an_open_connection(replica: Replica) -> None:
    def can_configure() -> bool:
        try:
            store.run(operations.configure({"leases": 1000}))
        except RefusedError:
            return False
        return True

    replica.keys.create("former")
    replica.keys.allow("former", server="replica")
    replica.keys.allow("server", former="admin")
    with replica.store("former") as store:
        assert can_configure()
        replica.keys.allow("server", former="client")
        eventually(lambda: not can_configure())
        store.put("k", "v")


def test_quota_needs_the_folder_of_the_admin(tmp_path: Path) -> None:
    cluster, port = tmp_path / "cluster", free_ports(3)
    assert engine("kv", "init", cluster, "--hosts", f"127.0.0.1:{port}").code == 0
    with programs(tmp_path) as start:
        start("kv", "serve", "--dir", cluster / f"127.0.0.1-{port}")
        quota = "kv", "quota", "1K", "--timeout", WATCHDOG, "--cluster"
        ran = engine(*quota, cluster / "client")
        assert (ran.code, "only the admin's key may set limits" in ran.err) == (6, True), ran
        with Store(str(cluster / "client"), timeout=WATCHDOG) as store:
            store.put("k", bytes(2000))
        assert engine(*quota, cluster).code == 0
        assert engine("kv", "put", "k", "x" * 3000, "--cluster", cluster).code == 6
