"""A store on three hosts with encrypted and authenticated connections."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from network_namespaces import PROGRAM, SNIFFER, Hosts, need_namespaces
from store_checks import check_digests
from support import WATCHDOG, CommandResult, engine, eventually

from engine.errors import EngineError
from engine.replica.client import AdminClient
from engine.replica.client_messages import Status
from engine.storage.member_dir import create_member_dir

pytestmark = pytest.mark.processes

SERVERS = (1, 2, 3)
OUTSIDE = 4
WORDS = b"a value that only clients may read"
CONNECT_SCRIPT = """
import struct, sys, zmq
context = zmq.Context()
dealer = context.socket(zmq.DEALER)
dealer.linger = 0
if sys.argv[2:]:
    dealer.curve_publickey, dealer.curve_secretkey = zmq.curve_keypair()
    dealer.curve_serverkey = bytes.fromhex(sys.argv[2])
monitor = dealer.get_monitor_socket(0x1000 | 0x0800 | 0x2000 | 0x4000)
dealer.connect(sys.argv[1])
dealer.send(b"let me in")
event = struct.unpack_from("=H", monitor.recv_multipart()[0])[0]
print("in" if event == 0x1000 else "out")
dealer.disable_monitor()
"""


class Cluster:
    """Replicas on hosts 1 to 3, an admin and clients on host 4, and a packet sniffer."""

    def __init__(self, folder: Path, hosts: Hosts) -> None:
        self.folder, self.hosts = folder, hosts
        self.members = {host: create_member_dir(str(folder / f"m{host}")) for host in SERVERS}
        self.serving: dict[int, subprocess.Popen[bytes]] = {}
        for name in (*(f"n{host}" for host in SERVERS), "alice", "bob", "mallory"):
            self.keys("new", name, "--dir", self.path_of(name))
        for host in SERVERS:
            for other in SERVERS:
                self.allow(
                    f"n{host}", f"n{other}", "replica", "--member", self.members[other],
                    "--at", hosts.address(other),
                )  # fmt: skip
            for name in ("alice", "bob"):
                self.allow(f"n{host}", name, "client")
            for name in ("alice", "bob", "mallory"):
                self.allow(name, f"n{host}", "replica")

    def path_of(self, name: str) -> Path:
        return self.folder / "keys" / name

    def keys(self, *arguments: object) -> None:
        from engine_cmd.main import main

        assert main(["keys", *map(str, arguments)]) == 0

    def allow(self, where: str, owner: str, role: str, *more: object) -> None:
        self.keys(
            "allow",
            self.path_of(where),
            self.path_of(owner) / f"{owner}.public",
            "--role",
            role,
            *more,
        )

    def start(self, host: int) -> None:
        initial = ",".join(
            f"{member}=tcp://{self.hosts.address(other)}:7000"
            for other, member in self.members.items()
        )
        own = self.hosts.address(host)
        ends = {"--listen": f"tcp://{own}:7000", "--clients": f"tcp://{own}:7001"}
        if host == 1:
            ends = {
                "--listen": "tcp://0.0.0.0:7000", "--advertise": f"tcp://{own}:7000",
                "--clients": "tcp://0.0.0.0:7001", "--advertise-clients": f"tcp://{own}:7001",
            }  # fmt: skip
        words = [word for pair in ends.items() for word in pair]
        self.serving[host] = self.hosts.start(
            host,
            [*PROGRAM, "kv", "serve", "--dir", self.folder / f"m{host}", "--initial", initial,
             "--keys", self.path_of(f"n{host}"), "--segment-bytes", 1 << 16, *words],
            f"serve{host}",
        )  # fmt: skip

    @property
    def clients(self) -> str:
        return ",".join(f"tcp://{self.hosts.address(host)}:7001" for host in SERVERS)

    def kv(self, name: str, *arguments: object) -> CommandResult:
        return self.hosts.engine(
            OUTSIDE, "kv", *arguments, "--cluster", self.clients, "--keys", self.path_of(name)
        )

    def status(self, host: int) -> Status | None:
        """Return the status, which is read through a socket in the host's folder."""
        try:
            with AdminClient(f"ipc://{self.folder}/m{host}/admin", timeout=WATCHDOG) as admin:
                return admin.status()
        except EngineError:
            return None

    def leader(self, among: tuple[int, ...] = SERVERS) -> int:
        def found() -> int:
            output = {host: self.status(host) for host in among}
            leads = [(s.term, host) for host, s in output.items() if s and s.role == "leader"]
            return max(leads)[1] if leads else 0

        return eventually(found, description="a leader")

    def counter(self, what: str) -> int:
        output = [self.status(host) for host in SERVERS]
        return sum(dict(one.counters).get(what, 0) for one in output if one is not None)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    need_namespaces()
    folder = tmp_path_factory.mktemp("h")
    out = folder / "out"
    out.mkdir()
    with Hosts(out, 4) as hosts:
        hosts.start(0, [sys.executable, "-c", SNIFFER, out / "wire"], "sniffer")
        eventually(lambda: b"sniffing" in (out / "sniffer.out").read_bytes())
        made = Cluster(folder, hosts)
        for host in SERVERS:
            made.start(host)
        try:
            made.leader()
        finally:
            print(hosts.output().decode())  # the reason why there is none
        assert made.kv("alice", "put", "greeting", WORDS.decode()).code == 0
        yield made
        check_digests(filter(None, map(made.status, SERVERS)))
        codes = {host: hosts.stop(process) for host, process in made.serving.items()}
        assert codes == dict.fromkeys(SERVERS, 0), hosts.output().decode()


def test_traffic_between_hosts_is_encrypted(cluster: Cluster) -> None:
    """Sniff the traffic of clients and between replicas."""
    ran = cluster.kv("bob", "get", "greeting")
    assert (ran.code, ran.out) == (0, WORDS.decode() + "\n")
    path = cluster.hosts.folder / "wire"
    wire = eventually(lambda: found if b"CURVE" in (found := path.read_bytes()) else b"")
    assert len(wire) > 100 * len(WORDS)
    assert WORDS not in wire
    assert b"greeting" not in wire


def test_clients_without_keys_are_rejected(cluster: Cluster) -> None:
    """A client may have no key, an unknown key, or a key for another endpoint."""
    hosts = cluster.hosts
    peers, clients = (f"tcp://{hosts.address(2)}:{port}" for port in (7000, 7001))
    key = (cluster.path_of("n2") / "n2.public").read_text().split()[3]
    for door, which in ((peers, "peers"), (clients, "clients")):
        for given, reason in (((), "unproven"), ((key,), "stranger")):
            before = cluster.counter(f"{which}_refused_{reason}")
            ran = hosts.run(OUTSIDE, sys.executable, "-c", CONNECT_SCRIPT, door, *given)
            assert ran.out == "out\n", ran.err
            eventually(lambda: cluster.counter(f"{which}_refused_{reason}") > before)  # noqa: B023
    ran = cluster.kv("mallory", "get", "greeting")
    assert (ran.code, ran.out) == (6, "")
    assert "does not allow our key mallory as client" in ran.err
    ran = hosts.engine(OUTSIDE, "kv", "get", "greeting", "--cluster", clients)
    assert (ran.code, ran.out) == (6, "")
    assert "with a folder of keys" in ran.err
    before = cluster.counter("peers_refused_elsewhere")
    ran = hosts.engine(
        OUTSIDE, "raft", "submit", "x", "--cluster", peers, "--keys", cluster.path_of("alice")
    )
    assert ran.code == 6
    assert cluster.counter("peers_refused_elsewhere") > before
    assert cluster.kv("bob", "get", "greeting").code == 0


def test_disconnected_host_catches_up(cluster: Cluster) -> None:
    hosts, lost = cluster.hosts, cluster.leader()
    rest = tuple(host for host in SERVERS if host != lost)
    hosts.connect_cable(lost, connected=False)
    try:
        cluster.leader(rest)
        ran = cluster.kv("alice", "put", "cut", "off")
        assert (ran.code, ran.err) == (0, "")
    finally:
        hosts.connect_cable(lost, connected=True)

    def caught_up() -> bool:
        output = [cluster.status(host) for host in SERVERS]
        return (
            len({(s.applied, s.digest) for s in output if s is not None}) == 1
            and None not in output
        )

    eventually(caught_up, description="the host that was cut off has all again")
    ran = cluster.kv("bob", "get", "cut")
    assert (ran.code, ran.out) == (0, "off\n")


def test_revoked_key_is_rejected(cluster: Cluster) -> None:
    """The existing connection of the key is closed as well."""
    hosts = cluster.hosts
    watching = hosts.start(
        OUTSIDE,
        [*PROGRAM, "kv", "watch", "news", "--cluster", cluster.clients,
         "--keys", cluster.path_of("alice")],
        "watch",
    )  # fmt: skip

    def seen() -> bool:
        assert cluster.kv("bob", "put", "news", "first").code == 0
        return b"first" in (hosts.folder / "watch.out").read_bytes()

    eventually(seen, description="the watcher watches")
    assert connections(watching.pid, 7001)
    for host in SERVERS:
        cluster.keys("revoke", cluster.path_of(f"n{host}"), "alice")
    eventually(
        lambda: connections(watching.pid, 7001) == 0, description="it was cut off everywhere"
    )
    assert cluster.counter("clients_dismissed") >= 1
    assert cluster.kv("bob", "put", "news", "second").code == 0
    ran = cluster.kv("alice", "get", "greeting")
    assert (ran.code, ran.out) == (6, "")
    assert b"second" not in (hosts.folder / "watch.out").read_bytes()
    watching.terminate()
    watching.wait()


def connections(pid: int, port: int) -> int:
    """Return the number of established connections to this port, on the host of a process."""
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return sum(row[2].endswith(f":{port:04X}") and row[3] == "01" for row in rows)


def secrets(cluster: Cluster) -> list[bytes]:
    """Return each secret key in all forms in which it could be printed."""
    from zmq.utils import z85

    found = []
    for path in cluster.folder.glob("keys/*/*.secret"):
        digits = path.read_text().split()[3]
        raw = bytes.fromhex(digits)
        found += [digits.encode(), digits.upper().encode(), raw, z85.encode(raw)]
    return found


def test_secrets_are_not_printed(cluster: Cluster) -> None:
    """They are not in logs, arguments, environments, statuses, network traffic, or the replicas'
    files."""
    shown = cluster.hosts.output() + (cluster.hosts.folder / "wire").read_bytes()
    for process in cluster.serving.values():
        for name in ("cmdline", "environ"):
            shown += Path(f"/proc/{process.pid}/{name}").read_bytes()
    for host in SERVERS:
        status: Any = cluster.status(host)
        shown += json.dumps(status._asdict(), default=repr).encode()
        for path in (cluster.folder / f"m{host}").rglob("*"):
            if path.is_file():
                shown += path.read_bytes()
    assert b"kv serve" in shown.replace(b"\0", b" ")
    for secret in secrets(cluster):
        assert secret not in shown


def test_server_without_valid_keys_does_not_listen(tmp_path: Path) -> None:
    create_member_dir(str(tmp_path / "m"))
    assert engine("keys", "new", "n1", "--dir", str(tmp_path / "keys")).code == 0
    serve = ["kv", "serve", "--dir", str(tmp_path / "m"), "--clients", "tcp://0.0.0.0:*"]
    ran = engine(*serve)
    assert (ran.code, "not on this machine's loopback" in ran.err) == (6, True), ran.err
    ran = engine(*serve, "--keys", str(tmp_path / "none"))
    assert (ran.code, "is not a key folder" in ran.err) == (2, True)
    ran = engine(*serve, "--keys", str(tmp_path / "keys"))
    assert (ran.code, "does not list our own key n1" in ran.err) == (6, True)
    os.chmod(tmp_path / "keys" / "n1.secret", 0o644)
    environment = {**os.environ, "ENGINE_KEYS": str(tmp_path / "keys")}
    ran = engine(*serve, env=environment)
    assert (ran.code, "run `chmod 600" in ran.err) == (6, True)


def make_keyring(folder: Path, **roles: dict[str, str]) -> None:
    """Create folders with keys by name, each with the names and roles that it allows."""
    for name in roles:
        assert engine("keys", "new", name, "--dir", str(folder / name)).code == 0
    for name, allowed in roles.items():
        for other, role in allowed.items():
            public = str(folder / other / f"{other}.public")
            assert engine("keys", "allow", str(folder / name), public, "--role", role).code == 0


def test_workers_without_keys_cannot_join(tmp_path: Path) -> None:
    """A client's key is rejected too, and the job's output is the same."""
    known = {"boss": "coordinator", "hand": "worker", "bob": "client"}
    make_keyring(tmp_path, boss=known, hand=known, bob=known)
    (tmp_path / "text").write_text("a b a\n")
    with open(tmp_path / "err", "wb") as err:
        job = subprocess.Popen(
            [*PROGRAM, "mr", "coordinator", "wordcount", str(tmp_path / "text"), "--out",
             str(tmp_path / "out"), "--listen", "tcp://127.0.0.1:*", "--keys",
             str(tmp_path / "boss"), "--reducers", "1"],
            stdout=subprocess.DEVNULL, stderr=err,
        )  # fmt: skip
    try:
        found = eventually(
            lambda: re.search(r"--join (\S+) --keys", (tmp_path / "err").read_text())
        )
        join = ["mr", "worker", "--join", found[1], "--keys"]
        ran = engine(*join, str(tmp_path / "bob"))
        assert (ran.code, "does not allow our key bob as worker" in ran.err) == (6, True)
        assert engine(*join, str(tmp_path / "hand")).code == 0
        assert job.wait() == 0
    finally:
        job.kill()
        job.wait()
    assert (tmp_path / "out" / "mr-out-0").read_text() == "a 2\nb 1\n"


def test_python_clients_and_admins_use_keys(tmp_path: Path) -> None:
    """Each endpoint has its own key; an invalid allow list is reported by the server."""
    import asyncio

    from engine.kv.aio import AsyncStore

    known = {"n1": "replica", "bob": "client", "ann": "admin"}
    make_keyring(tmp_path, n1=known, bob=known, ann=known)
    member = create_member_dir(str(tmp_path / "m"))
    with open(tmp_path / "out", "wb") as out, open(tmp_path / "err", "wb") as err:
        process = subprocess.Popen(
            [*PROGRAM, "kv", "serve", "--dir", str(tmp_path / "m"), "--initial",
             f"{member}=ipc://{tmp_path}/m/peers", "--clients", "tcp://127.0.0.1:*", "--admin",
             "tcp://127.0.0.1:*", "--keys", str(tmp_path / "n1"), "--json"],
            stdout=out, stderr=err,
        )  # fmt: skip
    try:
        eventually(lambda: (tmp_path / "out").read_text().endswith("\n"))
        ends = json.loads((tmp_path / "out").read_text())
        address = ends["clients"]
        status = ["raft", "status", "--cluster", ends["admin"], "--json", "--keys"]
        ran = engine(*status, str(tmp_path / "ann"))
        assert json.loads(ran.out)["replicas"][0]["member"] == member
        ran = engine(*status, str(tmp_path / "bob"))
        assert (ran.code, "does not allow our key bob as admin" in ran.out) == (6, True)

        async def used() -> list[bytes]:
            async with AsyncStore(
                [address], token=str(tmp_path / "bob"), timeout=WATCHDOG
            ) as store:
                await asyncio.gather(*(store.put(f"k{n}", str(n)) for n in range(100)))
                found = [await store.get(f"k{n}") for n in range(100)]
                return [one.value for one in found if one is not None]

        assert asyncio.run(used()) == [b"%d" % n for n in range(100)]
        with open(tmp_path / "n1" / "allowed", "a") as allowed:
            allowed.write("nonsense\n")
        reported = f"New connections are refused because of {tmp_path}/n1/allowed: line"
        eventually(lambda: reported in (tmp_path / "err").read_text())
    finally:
        process.terminate()
        assert process.wait() == 0
