"""Keys of the role `reader`: a real replica serves their reads and refuses everything else."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from curve_keys import LOOPBACK, KeyFolders, ListenerThread
from harness import programs
from support import WATCHDOG, engine, eventually

from engine.errors import EngineError, RefusedError
from engine.kv import commands
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.store import Store
from engine.kv.messages import LOCAL, READ, WRITE
from engine.kv.validation import WRITES
from engine.replica.client import AdminClient, CommandClient
from engine.storage.member_dir import create_member_dir
from engine.wire.key_roles import READ_ONLY_KEY
from engine.wire.keyring import parse_allowed
from engine_cmd.main import main

PUT = commands.put(b"k", b"changed")
ALL_WRITES = [
    PUT,
    commands.append(b"k", b"!"),
    commands.delete(b"k"),
    commands.delete_all(),
    commands.cas_value(b"k", b"v", b"changed"),
    commands.cas_revision(b"new", 0, b"v"),
    commands.put_version(b"new", b"v", 0),
    commands.txn([], [commands.get(b"k"), PUT]),
    commands.txn([], [commands.get(b"k")], [PUT]),
    commands.lease_grant(1000),
    commands.lease_revoke(1),
    commands.lease_keep_alive(1),
    commands.configure([None]),
    commands.compact(1),
    commands.end_session(),
    (commands.EFFECTS, ((), ()), (), (), (), (), 0),
    (commands.PUT_TTL, b"k", b"v", 1000),
    (commands.EXPIRE, 1),
]


class Server:
    """Single replica of `engine VERB serve` with the keys `writer` and `reader`."""

    def __init__(self, start: Callable[..., Any], folder: Path, verb: str) -> None:
        self.keys = keys = KeyFolders(folder)
        keys.create("server", "writer", "reader", "other")
        keys.allow("server", server="replica", writer="admin")
        for name in ("writer", "reader", "other"):
            keys.allow(name, server="replica")
        self.allow("reader", "reader")
        initial = f"{create_member_dir(str(folder / 'data'))}=ipc://{folder}/data/peers"
        flags = ["--dir", folder / "data", "--initial", initial, "--keys", keys.path("server")]
        program = start(verb, "serve", *flags, "--clients", LOOPBACK, "--admin", LOOPBACK, "--json")
        eventually(lambda: program.stdout().endswith("\n"))
        self.clients, self.admin = program.json()["clients"], program.json()["admin"]

    def allow(self, name: str, role: str) -> None:
        public = f"{self.keys.path(name)}/{name}.public"
        assert main(["keys", "allow", self.keys.path("server"), public, "--role", role]) == 0

    def store(self, name: str) -> Store:
        return Store(self.clients, token=self.keys.path(name), timeout=WATCHDOG)

    def last_entry(self) -> int:
        with AdminClient(self.admin, token=self.keys.path("writer"), timeout=WATCHDOG) as client:
            return client.status().last


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    folder = tmp_path_factory.mktemp("readers")
    with programs(folder) as start:
        started = Server(start, folder, "kv")
        with started.store("writer") as store:
            store.put("k", "v")
        yield started


def test_reader_gets_ranges_watches_and_lists(server: Server) -> None:
    with server.store("reader") as reader, server.store("writer") as writer:
        before = writer.info()
        assert [reader.get("k")] == list(reader.prefix("k")) == [writer.get("k")]
        assert not list(reader.leases())
        assert reader.txn([], [commands.get(b"k")]).succeeded
        assert writer.info().sessions == before.sessions
        writer.put("w", "1")
        assert next(iter(reader.watch("w", after=before.revision))).value == b"1"


def test_every_write_is_refused_in_every_mode(server: Server) -> None:
    assert {command[0] for command in ALL_WRITES} == set(WRITES) - {commands.SCAN}
    last = server.last_entry()
    with server.store("reader") as reader:
        for mode in (WRITE, READ, LOCAL):
            for command in ALL_WRITES:
                request = PreparedRequest(mode, command, mode == WRITE, lambda answer, _: answer)
                assert reader.run(request) == (commands.REFUSED, READ_ONLY_KEY)
    assert server.last_entry() == last


def test_commands_exit_with_6(server: Server, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--keys", server.keys.path("reader"), "--timeout", str(WATCHDOG), "--cluster"]
    for words in (["put", "k", "x"], ["put", "k", "x", "--ttl", "5"], ["lease", "grant", "5"]):
        assert main(["kv", *words, *flags, server.clients]) == 6
        assert capsys.readouterr().err == f"engine: Nothing was done: {READ_ONLY_KEY}.\n"
    ran = engine("kv", "lock", "name", *flags, server.clients, "--", "true")
    assert ran.code == 6, ran
    assert READ_ONLY_KEY in ran.err
    assert main(["kv", "upgrade", *flags, server.admin]) == 6


def test_change_of_role_applies_to_open_connections(server: Server) -> None:
    def can_write() -> bool:
        try:
            return bool(store.put("other", "v"))
        except RefusedError:
            return False

    server.allow("other", "client")
    with server.store("other") as store:
        assert can_write()
        server.allow("other", "reader")
        eventually(lambda: not can_write())
        assert store.get("other") is not None
        server.allow("other", "client")
        eventually(can_write)


def test_reader_of_a_log_counts_but_cannot_submit(tmp_path: Path) -> None:
    with programs(tmp_path) as start:
        log = Server(start, tmp_path, "raft")
        with CommandClient(
            [log.clients], token=log.keys.path("reader"), timeout=WATCHDOG
        ) as client:
            with pytest.raises(RefusedError, match=READ_ONLY_KEY):
                client.submit(b"command")
            assert client.count_commands().commands == 0


def test_services_without_readers_refuse_the_key(server: Server) -> None:
    service = ListenerThread(server.keys.path("server"), roles=("client",))
    try:
        store = Store(service.address, token=server.keys.path("reader"), timeout=WATCHDOG)
        with store, pytest.raises(EngineError):
            store.get("k")
        assert service.counts["refused_elsewhere"]
        assert not service.events
    finally:
        service.close()


def test_list_of_keys_hides_readers_from_releases_without_the_role(server: Server) -> None:
    text = Path(server.keys.path("server"), "allowed").read_text()
    key = server.keys.public["reader"]
    assert [line for line in text.splitlines() if key in line] == [f"#+ reader {key} reader"]
    assert parse_allowed(f"reader {key} a")[key].role == parse_allowed(text)[key].role == "reader"
    assert parse_allowed(f"#+ client {key} a\n#reader {key} a\n#+ a comment") == {}


def test_scan_of_a_reader_keeps_its_state(server: Server) -> None:
    with server.store("reader") as reader, server.store("writer") as writer:
        writer.put_many({f"scan/{name}": bytes(600_000) for name in "abc"})
        last, rows = server.last_entry(), reader.prefix("scan/")
        next(rows)
        assert server.last_entry() > last, "the other replicas would not know the scan"
        writer.delete_prefix("scan/")
        writer.compact(writer.info().revision)
        assert [row.key for row in rows] == [b"scan/b", b"scan/c"]
