"""HTTP server of the dashboard, tested with bytes over real connections."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterator
from threading import Thread
from typing import NamedTuple

import pytest
from support import WATCHDOG, eventually

from engine.errors import RefusedError, UsageError
from engine.web import http_server as module
from engine.web.http_server import CONNECTIONS_MAX, HttpServer, Response, parse_port


class HttpReply(NamedTuple):
    code: int
    headers: dict[str, str]
    body: str


class HttpClient:
    """Client that sends raw bytes, and returns the reply until the server disconnects."""

    def __init__(self, server: HttpServer) -> None:
        self.server = server

    def connect(self) -> socket.socket:
        address = ("127.0.0.1", self.server.server_port)
        return socket.create_connection(address, timeout=WATCHDOG)

    def raw(self, data: bytes) -> bytes:
        with self.connect() as connection:
            connection.sendall(data)
            return receive_all(connection)

    def __call__(self, line: str = "GET / HTTP/1.1", *headers: str, host: str = "") -> HttpReply:
        host = host or self.server.name
        data = "\r\n".join([line, f"Host: {host}", *headers, "", ""])
        return parse_reply(self.raw(data.encode()))


def receive_all(connection: socket.socket) -> bytes:
    chunks = []
    try:
        while part := connection.recv(1 << 16):
            chunks.append(part)
    except ConnectionResetError:
        pass  # disconnected while data was left to send
    return b"".join(chunks)


def parse_reply(data: bytes) -> HttpReply:
    head, _, body = data.decode().partition("\r\n\r\n")
    line, *rest = head.split("\r\n")
    headers = dict(one.split(": ", 1) for one in rest)
    return HttpReply(int(line.split()[1]), headers, body)


def serve(server: HttpServer) -> Iterator[HttpClient]:
    """Run a server in a thread for a fixture, and yield its client."""
    with server:
        thread = Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield HttpClient(server)
        finally:
            server.shutdown()
            thread.join()


def broken() -> Response:
    raise RuntimeError("a bug")


@pytest.fixture
def client() -> Iterator[HttpClient]:
    paths: dict[str, Callable[[], Response]] = {
        "/": lambda: Response("text/html", b"<p>hello", "default-src 'self'"),
        "/status.json": lambda: Response("application/json", b"{}"),
        "/broken": broken,
    }
    yield from serve(HttpServer(0, paths))


def test_get(client: HttpClient) -> None:
    answer = client()
    assert (answer.code, answer.body) == (200, "<p>hello")
    assert answer.headers["Content-Type"] == "text/html"
    assert answer.headers["Content-Length"] == "8"
    assert answer.headers["Content-Security-Policy"] == "default-src 'self'"
    for name, value in module.HEADERS.items():
        assert answer.headers[name] == value
    assert answer.headers["Server"].strip() == "engine"
    assert not any(name.startswith("Access-Control") for name in answer.headers)
    assert client("GET /status.json?x=1 HTTP/1.1").body == "{}"


def test_head(client: HttpClient) -> None:
    answer = client("HEAD / HTTP/1.1")
    assert (answer.code, answer.body, answer.headers["Content-Length"]) == (200, "", "8")


@pytest.mark.parametrize(
    "host",
    [
        "evil.example",
        "evil.example:80",
        "127.0.0.1.evil.example",
        "evil.localhost",
        "[::1]:1",
        "a@",
        "127x0x0x1",
        "localhost:",
        "localhost:x",
        "127.0.0.1:1 evil.example",
    ],
)
def test_foreign_host_header_is_rejected(client: HttpClient, host: str) -> None:
    """A page of evil.example, whose name now resolves to 127.0.0.1, gets no data."""
    answer = client(host=host)
    assert answer.code == 421
    assert answer.body == f"This server only answers as {client.server.name}.\n"


@pytest.mark.parametrize("host", ["LocalHost:{}", "127.0.0.1", "localhost:1"])
def test_local_host_header_is_accepted(client: HttpClient, host: str) -> None:
    """A tunnel may use a different port."""
    assert client(host=host.format(client.server.server_port)).code == 200


def test_missing_or_repeated_host_header_is_rejected(client: HttpClient) -> None:
    assert parse_reply(client.raw(b"GET / HTTP/1.1\r\n\r\n")).code == 421
    assert client("GET / HTTP/1.1", "Host: evil.example").code == 421


def test_foreign_origin_is_rejected(client: HttpClient) -> None:
    assert client("GET / HTTP/1.1", "Origin: http://evil.example").code == 403
    assert client("GET / HTTP/1.1", "Origin: null").code == 403
    assert client("GET / HTTP/1.1", "Origin: http://localhost:1").code == 403
    assert client("GET / HTTP/1.1", f"Origin: {client.server.address}").code == 200


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "CONNECT", "BREW"])
def test_other_methods_are_not_allowed(client: HttpClient, method: str) -> None:
    answer = client(f"{method} / HTTP/1.1", "Content-Length: 0")
    assert (answer.code, answer.headers["Allow"]) == (405, "GET, HEAD")


def test_unknown_path_is_not_found(client: HttpClient) -> None:
    answer = client("GET /%2e%2e/etc/passwd HTTP/1.1")
    assert answer.code == 404
    assert answer.body == "Not found; available paths: / and /status.json and /broken.\n"
    assert client("GET /<script>alert(1)</script> HTTP/1.1").headers["Content-Type"] == module.PLAIN


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"GET /\x00 HTTP/1.1\r\n\r\n", 421),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\r\n\r\n", 400),
        (b"GET / HTTP/9.9\r\n\r\n", 505),
        (b"GET /" + b"a" * (1 << 17) + b" HTTP/1.1\r\n\r\n", 414),
        (b"GET / HTTP/1.1\r\n" + b"A: b\r\n" * 200 + b"\r\n", 431),
        (b"GET / HTTP/1.1\r\nA: " + b"b" * (1 << 17) + b"\r\n\r\n", 431),
    ],
    ids=["zero", "tls", "version", "line", "headers", "header"],
)
def test_malformed_request_is_rejected(client: HttpClient, data: bytes, code: int) -> None:
    """The server rejects the request, and answers the next one."""
    answer = client.raw(data)
    assert not answer or parse_reply(answer).code == code
    assert client().code == 200


def test_http_0_9_client_is_disconnected(client: HttpClient) -> None:
    """HTTP/0.9 has no Host header to check."""
    assert client.raw(b"GET /\r\n\r\n") == b""


def test_slow_client_is_disconnected(client: HttpClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """The time limit also applies to a client that keeps sending single bytes."""
    monkeypatch.setattr(module, "REQUEST_SECONDS", 0.3)
    with client.connect() as connection:
        connection.sendall(b"GET / HTTP/1.1\r\nA: ")
        connection.settimeout(0.05)
        closed = False

        def is_closed() -> bool:
            nonlocal closed
            try:
                connection.sendall(b"b")
                closed = closed or connection.recv(1) == b""
            except TimeoutError:
                pass  # still connected
            except OSError:
                closed = True
            return closed

        eventually(is_closed, description="the end of its patience")
    monkeypatch.undo()
    assert client().code == 200


def test_connections_are_limited(client: HttpClient) -> None:
    connections = [client.connect() for _ in range(CONNECTIONS_MAX)]
    try:
        eventually(
            lambda: len(client.server._open) == CONNECTIONS_MAX, description="all connections"
        )
        assert client.raw(b"GET / HTTP/1.1\r\n\r\n") == b""
    finally:
        for connection in connections:
            connection.close()
    eventually(lambda: not client.server._open, description="all connections to close")
    assert client().code == 200


def test_exception_ends_only_one_request(
    client: HttpClient, capsys: pytest.CaptureFixture[str]
) -> None:
    assert client.raw(f"GET /broken HTTP/1.1\r\nHost: {client.server.name}\r\n\r\n".encode()) == b""
    assert client().code == 200
    assert "a bug" in capsys.readouterr().err


def test_server_listens_on_loopback_only(client: HttpClient) -> None:
    assert client.server.socket.getsockname()[0] == "127.0.0.1"


def test_used_port_is_refused(client: HttpClient) -> None:
    with pytest.raises(RefusedError, match=f"Cannot listen at {re.escape(client.server.name)}"):
        HttpServer(client.server.server_port, {})


@pytest.mark.parametrize(
    "listen",
    ["", "x", ":0", "0.0.0.0:0", "127.0.0.1:", "127.0.0.1:x", "[::1]:0", "localhost:0", "65536"],
)
def test_non_loopback_address_is_refused(listen: str) -> None:
    with pytest.raises(UsageError, match=re.escape(f"{listen} is not 127.0.0.1:PORT")):
        parse_port(listen)


def test_port_is_parsed() -> None:
    assert (parse_port("0"), parse_port("127.0.0.1:0"), parse_port("9100")) == (0, 0, 9100)


# --- actions and their token ---------------------------------------------------------------------


@pytest.fixture
def calls() -> list[str]:
    return []


@pytest.fixture
def guarded(calls: list[str]) -> Iterator[HttpClient]:
    """Return a client of a server with actions; `calls` gets each path that the server runs."""

    def record(path: str) -> Response:
        calls.append(path)
        return Response("text/plain", b"done")

    def refuse() -> Response:
        raise RefusedError("Not at the moment.")

    actions = {"/act": lambda: record("/act"), "/refuse": refuse}
    yield from serve(HttpServer(0, {"/": lambda: record("/")}, actions))


def test_actions_run_on_post_only(guarded: HttpClient, calls: list[str]) -> None:
    query = f"?token={guarded.server.token} HTTP/1.1"
    assert [guarded(f"{method} /act{query}").code for method in ("GET", "HEAD")] == [404, 404]
    assert guarded(f"PUT /act{query}").headers["Allow"] == "GET, HEAD, POST"
    assert calls == []
    assert guarded(f"POST /act{query}", f"Origin: {guarded.server.address}").body == "done"
    assert guarded(f"GET /{query}").body == "done"
    assert calls == ["/act", "/"]
    refused = guarded(f"POST /refuse{query}")
    assert (refused.code, refused.body) == (409, "Not at the moment.\n")


@pytest.mark.parametrize("start", ["GET /", "HEAD /", "POST /act", "GET /missing"])
def test_every_path_needs_the_token(start: str, guarded: HttpClient, calls: list[str]) -> None:
    token = guarded.server.token
    assert len(token) >= 32
    for query in ("", "?token=", f"?token={token[:-1]}", f"?token={token}x", "?token=%ff\xe9"):
        reply = guarded(f"{start}{query} HTTP/1.1")
        assert reply.code == 403
        assert token not in str(reply)
        assert "/act" not in reply.body
    assert calls == []


def test_actions_from_other_pages_are_refused(guarded: HttpClient, calls: list[str]) -> None:
    line = f"POST /act?token={guarded.server.token} HTTP/1.1"
    assert guarded(line, "Origin: http://other.example").code == 403
    assert guarded(line, "Origin: null").code == 403
    assert guarded(line, host="other.example").code == 421
    assert calls == []
