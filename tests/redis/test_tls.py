"""TLS in front of the gateway: handshakes, certificates, and clients without TLS."""

from __future__ import annotations

import os
import random
import socket
import ssl
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from in_process_gateway import (
    LOCALHOST,
    CertificateAuthority,
    InProcessGateway,
    TlsRedisClient,
    UserFile,
)
from kv.machine_requests import apply
from raw_redis_client import RawRedisClient, encode_command
from support import WATCHDOG, ci_or_full, eventually

from engine.errors import NotFoundError, RefusedError
from engine.kv.commands import configure
from engine.kv.state.limits import Limits
from engine.redis.net import tls
from engine.redis.net.tls import RECORD_BYTES_MAX, Certificate, TlsRespListener


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("papers"))


@pytest.fixture
def server(authority: CertificateAuthority) -> Iterator[InProcessGateway]:
    factory = partial(TlsRespListener, certificate=Certificate(*authority.paths))
    with InProcessGateway(listener_factory=factory) as made:
        yield made


def assert_serves(server: InProcessGateway, authority: CertificateAuthority) -> None:
    """Check that the gateway still serves clients."""
    with TlsRedisClient(server.address, authority.context()) as connection:
        assert connection.call("ping") == b"+PONG\r\n"


class ManualTlsClient:
    """A client that controls how its TLS records are sent."""

    def __init__(self, server: InProcessGateway, context: ssl.SSLContext) -> None:
        self.out, self.into = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.into, self.out, server_hostname=LOCALHOST)
        self.connection = RawRedisClient(server.address)

    def handshake(self, size: int = 1 << 16) -> None:
        """Do the handshake, sending `size` bytes at a time."""
        while True:
            try:
                self.tls.do_handshake()
            except ssl.SSLWantReadError:
                self.flush(size)
                self.into.write(self.connection.socket.recv(1 << 16))
            else:
                self.flush(size)
                return

    def flush(self, size: int = 1 << 16) -> None:
        data = self.out.read()
        for at in range(0, len(data), size):
            self.connection.send(data[at : at + size])

    def encrypt(self, data: bytes) -> bytes:
        """Return the data as TLS records."""
        self.tls.write(data)
        return self.out.read()

    def receive(self) -> bytes:
        while True:
            try:
                return self.tls.read(1 << 16)
            except ssl.SSLZeroReturnError:
                return b""  # the peer has sent close_notify
            except ssl.SSLWantReadError:
                data = self.connection.socket.recv(1 << 16)
                if not data:
                    return b""
                self.into.write(data)

    def __enter__(self) -> ManualTlsClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.connection.close()


def limit_to_tls_1_2(context: ssl.SSLContext) -> None:
    context.maximum_version = ssl.TLSVersion.TLSv1_2


# --- valid clients --------------------------------------------------------------------------------


@pytest.mark.parametrize("change", [None, limit_to_tls_1_2], ids=["1.3", "1.2"])
def test_pipelines_and_long_values(
    server: InProcessGateway, authority: CertificateAuthority, change: Any
) -> None:
    longer = Limits(value_bytes=6 << 20, request_bytes=8 << 20)
    (response,) = apply(server.machine, configure(longer))
    assert server.machine.limits == longer, response
    value = random.Random(1).randbytes(5 << 20)
    with TlsRedisClient(server.address, authority.context(change)) as connection:
        many = [
            encode_command("set", f"k{n}", f"v{n}") + encode_command("get", f"k{n}")
            for n in range(60)
        ]
        connection.send(b"".join(many))
        received = [connection.reply() for _ in range(120)]
        assert received[::2] == [b"+OK\r\n"] * 60
        assert received[119] == b"$3\r\nv59\r\n"
        assert connection.call("echo", value) == b"$%d\r\n%b\r\n" % (len(value), value)
        assert connection.call("set", "long", value) == b"+OK\r\n"
        connection.send(encode_command("get", "long") * 3)  # the client reads the replies later
        eventually(lambda: any(c.output_full for c in list(server.listener.clients.values())))
        for _ in range(3):
            assert connection.reply() == b"$%d\r\n%b\r\n" % (len(value), value)
        assert connection.call("quit") == b"+OK\r\n"
        assert (
            connection.read_until_closed() == b""
        )  # close_notify was received, or this would raise
    assert server.value(b"long") == value
    assert server.counts()["handshakes"] == 1


@pytest.mark.parametrize("change", [None, limit_to_tls_1_2], ids=["1.3", "1.2"])
def test_input_arriving_byte_by_byte_is_served(
    server: InProcessGateway, authority: CertificateAuthority, change: Any
) -> None:
    with ManualTlsClient(server, authority.context(change)) as slow:
        slow.handshake(1)
        data = slow.encrypt(encode_command("set", "a", "1") + encode_command("get", "a"))
        for at in range(len(data)):
            slow.connection.send(data[at : at + 1])
        received = b""
        while len(received) < 12:
            received += slow.receive()
        assert received == b"+OK\r\n$1\r\n1\r\n"


@pytest.mark.parametrize("size", [50_000, 51_000, 65_000, 65_536, 66_000, 98_304, 99_000])
def test_no_decrypted_data_is_left_in_the_ssl_buffer(
    server: InProcessGateway, authority: CertificateAuthority, size: int
) -> None:
    """Commands end where one read ends, or just behind."""
    with ManualTlsClient(server, authority.context()) as one:
        one.handshake()
        sent = encode_command("echo", "x" * (size - len(encode_command("echo", "x" * size)) + size))
        assert len(sent) == size
        one.connection.send(one.encrypt(sent))
        received = b""
        while len(received) < size - 14:
            received += one.receive()
        assert received == sent[14:]


def test_many_records_and_close_notify_in_one_segment(
    server: InProcessGateway, authority: CertificateAuthority
) -> None:
    """No record of the segment may stay unread in a buffer."""
    with ManualTlsClient(server, authority.context()) as one:
        one.handshake()
        sent = encode_command("append", "a", "x" * (RECORD_BYTES_MAX - 33))
        assert len(sent) == RECORD_BYTES_MAX
        data = b"".join([one.encrypt(sent) for _ in range(31)])  # of which one read returns four
        with pytest.raises(ssl.SSLWantReadError):
            one.tls.unwrap()
        one.connection.send(data + one.out.read())  # half-closed: the client still reads
        received = b""
        while heard := one.receive():
            received += heard
        assert received.endswith(b":%d\r\n" % (31 * (RECORD_BYTES_MAX - 33)))
        assert received.count(b"\r\n") == 31
    eventually(lambda: not server.listener.clients)


# --- invalid clients ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "sent",
    [
        encode_command("set", "a", "1"),
        b"GET / HTTP/1.1\r\n\r\n",
        b"ping\r\n",
        b"\x80\x2e\x01",
        b"\0",
    ],
)
def test_plaintext_client_is_disconnected(
    server: InProcessGateway, authority: CertificateAuthority, sent: bytes
) -> None:
    with RawRedisClient(server.address) as plain:
        plain.send(sent)
        assert plain.read_until_closed() == b""
    assert server.counts()["refused_plaintext"] == 1
    assert server.counts()["commands"] == server.machine.revision == 0
    assert_serves(server, authority)


@pytest.mark.parametrize(
    "sent",
    [b"\x16" + b"x" * 99, b"\x16\x03\x01\x00\x05hello", b"\x16\x03\x01\xff\xff" + b"\0" * 99],
)
def test_malformed_handshake_is_refused(
    server: InProcessGateway, authority: CertificateAuthority, sent: bytes
) -> None:
    with RawRedisClient(server.address) as client:
        client.send(sent)
        try:
            client.socket.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # the server has closed the connection
        client.read_until_closed()
    eventually(lambda: server.counts().get("refused_tls") == 1)
    assert_serves(server, authority)


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion")
def test_old_tls_versions_are_refused(
    server: InProcessGateway, authority: CertificateAuthority
) -> None:
    context = authority.context()
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises((ssl.SSLError, ConnectionError)):
        TlsRedisClient(server.address, context)
    assert_serves(server, authority)


def test_slow_handshake_times_out(
    server: InProcessGateway, authority: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = tls.HANDSHAKE_TIMEOUT
    monkeypatch.setattr(tls, "HANDSHAKE_TIMEOUT", 0.2)
    with (
        RawRedisClient(server.address) as silent,
        ManualTlsClient(server, authority.context()) as slow,
    ):
        with pytest.raises(ssl.SSLWantReadError):
            slow.tls.do_handshake()
        slow.connection.send(slow.out.read()[:20])
        assert silent.read_until_closed() == slow.connection.read_until_closed() == b""
    assert server.counts()["refused_late"] == 2
    assert server.gateway.next_wakeup is None
    monkeypatch.setattr(tls, "HANDSHAKE_TIMEOUT", usual)
    assert_serves(server, authority)


def test_excess_handshakes_are_closed_oldest_first(
    server: InProcessGateway, authority: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKES_MAX", 3)
    with TlsRedisClient(server.address, authority.context()) as connected:
        clients = [RawRedisClient(server.address) for _ in range(6)]
        for client in clients[:3]:
            assert client.read_until_closed() == b""
        assert_serves(server, authority)
        assert connected.call("ping") == b"+PONG\r\n"
        for client in clients:
            client.close()
    eventually(lambda: server.counts()["refused_crowd"] == 4)


def test_handshakes_continue_over_several_loop_iterations(
    server: InProcessGateway, authority: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_STEPS_PER_LOOP", 1)
    context = authority.context()
    plain = [socket.create_connection(server.address) for _ in range(10)]
    connections = [context.wrap_socket(one, server_hostname=LOCALHOST) for one in plain]
    for connection in connections:
        connection.settimeout(WATCHDOG)
        connection.sendall(encode_command("incr", "n"))
    assert sorted(connection.recv(99) for connection in connections)[-1] == b":9\r\n"
    for connection in connections:
        connection.close()


@pytest.mark.parametrize("change", [None, limit_to_tls_1_2], ids=["1.3", "1.2"])
@pytest.mark.parametrize("what", ["cut", "flipped", "hello", "plain", "alert", "long"])
def test_damaged_record_affects_only_its_connection(
    server: InProcessGateway, authority: CertificateAuthority, what: str, change: Any
) -> None:
    """The commands in a damaged record are not executed."""
    with (
        TlsRedisClient(server.address, authority.context()) as connected,
        ManualTlsClient(server, authority.context(change)) as one,
    ):
        one.handshake()
        good = one.encrypt(encode_command("set", "good", "1"))
        bad = one.encrypt(encode_command("set", "bad", "1"))
        with ManualTlsClient(server, authority.context(change)) as other:
            with pytest.raises(ssl.SSLWantReadError):
                other.tls.do_handshake()
            hello = other.out.read()
        damaged = {
            "cut": bad[:-1],
            "flipped": bad[:-1] + bytes([bad[-1] ^ 1]),
            "hello": hello,  # an attempt to renegotiate
            "plain": encode_command("set", "bad", "1"),
            "alert": b"\x15\x03\x03\x00\x02\x02\x28",
            "long": b"\x17\x03\x03\xff\xff" + bytes(65535),
        }[what]
        one.connection.send(good + damaged)
        if what == "cut":
            one.connection.socket.shutdown(socket.SHUT_WR)
        try:
            assert one.receive() == b"+OK\r\n"
        except ssl.SSLError, ConnectionError:
            pass  # closed before the reply was read
        eventually(lambda: len(server.listener.clients) == 1)
        assert connected.call("ping") == b"+PONG\r\n"
    assert server.value(b"bad") is None


@pytest.mark.parametrize("seed", range(ci_or_full(4, 200)))
def test_tls_listener_survives_malformed_handshakes(
    server: InProcessGateway, authority: CertificateAuthority, seed: int
) -> None:
    rng = random.Random(seed)
    with ManualTlsClient(server, authority.context()) as some:
        with pytest.raises(ssl.SSLWantReadError):
            some.tls.do_handshake()
        hello = some.out.read()
    for _ in range(12):
        data = bytearray(hello if rng.random() < 0.7 else b"\x16" + rng.randbytes(200))
        for _ in range(rng.randrange(4)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        with RawRedisClient(server.address) as client:
            try:
                for at in range(0, len(data), size := rng.choice((50, 999))):
                    client.send(bytes(data[at : at + size]))
                client.socket.shutdown(socket.SHUT_WR)
                client.read_until_closed()
            except OSError:
                continue  # the server has closed the connection
    assert_serves(server, authority)
    assert server.machine.revision == 0


# --- certificates --------------------------------------------------------------------------------


def certificate_serial(server: InProcessGateway, authority: CertificateAuthority) -> str:
    with TlsRedisClient(server.address, authority.context()) as connection:
        made: Any = connection.socket
        return str(made.getpeercert()["serialNumber"])


def test_changed_certificate_is_loaded_only_if_valid(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    with InProcessGateway(
        listener_factory=partial(TlsRespListener, certificate=Certificate(*authority.paths))
    ) as server:
        first = certificate_serial(server, authority)
        with TlsRedisClient(server.address, authority.context()) as connected:
            authority.issue()
            eventually(lambda: certificate_serial(server, authority) != first)
            second = certificate_serial(server, authority)
            with open(authority.paths[0], "w") as file:
                file.write("nonsense")
            eventually(lambda: "are not a certificate" in server.gateway.warning)
            assert certificate_serial(server, authority) == second
            os.unlink(authority.paths[1])
            eventually(lambda: "There is no certificate or key" in server.gateway.warning)
            assert certificate_serial(server, authority) == second
            authority.issue()
            eventually(lambda: server.gateway.warning == "")
            assert certificate_serial(server, authority) not in (first, second)
            assert connected.call("ping") == b"+PONG\r\n"


def can_connect(server: InProcessGateway, context: ssl.SSLContext) -> bool:
    try:
        with TlsRedisClient(server.address, context) as connection:
            connection.send(encode_command("ping"))
            return bool(connection.socket.recv(99))  # where TLS 1.3 reports a missing certificate
    except ssl.SSLError, ConnectionError:
        return False


def test_client_certificate_is_required_with_a_ca(
    tmp_path: Path, authority: CertificateAuthority
) -> None:
    other_authority = CertificateAuthority(tmp_path)
    certificate = Certificate(*authority.paths, authority.ca_path)
    user_file = UserFile(tmp_path / "keys")
    factory = partial(TlsRespListener, certificate=certificate)
    with InProcessGateway(listener_factory=factory, users=user_file.list()) as server:
        for own in (None, other_authority.issue("theirs")):
            context = authority.context()
            if own is not None:
                context.load_cert_chain(*own)
            assert not can_connect(server, context)
        assert server.counts()["connections"] == 0
        context = authority.context()
        context.load_cert_chain(*authority.issue("ours"))
        with TlsRedisClient(server.address, context) as connection:
            assert connection.call("ping").startswith(
                b"-NOAUTH"
            )  # a certificate does not replace AUTH
            assert connection.call("auth", "bob", user_file.secrets["bob"]) == b"+OK\r\n"
            user_file.remove("bob")
            assert connection.read_until_closed() == b""


def test_invalid_certificate_files_are_refused(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    certificate, key = authority.paths
    other, other_key = authority.issue("other")
    with pytest.raises(NotFoundError, match="There is no certificate or key"):
        Certificate(certificate, str(tmp_path / "none"))
    with pytest.raises(NotFoundError, match="There is no certificate or key"):
        Certificate(str(tmp_path / "none"), key)
    for pair in ((certificate, other_key), (key, certificate), (authority.ca_path, key)):
        os.chmod(pair[1], 0o600)
        with pytest.raises(RefusedError, match="are not a certificate and its key in PEM"):
            Certificate(*pair)
    with pytest.raises(RefusedError, match="has no certificates in PEM"):
        Certificate(certificate, key, other_key)
    for mode in (0o644, 0o604, 0o662):
        os.chmod(key, mode)
        with pytest.raises(RefusedError, match=f"run `chmod 600 {key}"):
            Certificate(certificate, key)
    os.chmod(key, 0o600)
    link = tmp_path / "link"
    link.symlink_to(key)  # as certbot lays out its files
    Certificate(certificate, str(link))
    from cryptography.hazmat.primitives import serialization as how

    loaded = how.load_pem_private_key(Path(other_key).read_bytes(), None)
    locked = loaded.private_bytes(
        how.Encoding.PEM, how.PrivateFormat.PKCS8, how.BestAvailableEncryption(b"x")
    )
    Path(other_key).write_bytes(locked)
    with pytest.raises(RefusedError, match="the key has a passphrase"):
        Certificate(other, other_key)
