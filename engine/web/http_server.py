"""Small HTTP server for browsers and programs on this computer.

It is built on the standard library's server, which is fast enough for a few kilobytes per second to
a few clients, and adds the safeguards that this server lacks:

* It listens only on the loopback address, and checks the Host header. So no external web page can
  read it through a browser under another name (DNS rebinding).
* A request has no body, and must be complete within seconds.
* The number of connections is limited.
* GET changes nothing. A server that shows users' records, or has actions, which are POST requests,
  requires a secret token in every URL, because all users of the computer can connect to it.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
from base64 import b64encode
from collections.abc import Callable, Mapping
from hashlib import sha256
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from secrets import compare_digest, token_urlsafe
from time import monotonic
from typing import Any, NoReturn
from urllib.parse import parse_qs

from engine.errors import EngineError, RefusedError, UsageError
from engine.record import Record
from engine.terminal import print_data, print_notice
from engine.wire.addresses import describe_listener

HOST = "127.0.0.1"
CONNECTIONS_MAX = 32
REQUEST_SECONDS = 5.0
"""Time limit for receiving a request and sending the response."""
POLL_SECONDS = 0.25
TOKEN_BYTES = 24
POLICY = "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
"""Content-Security-Policy for responses that are not pages. It forbids them to load anything."""
HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
}
PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
PLAIN = "text/plain; charset=utf-8"


class Response(Record):
    """Response for a path. `policy` is its Content-Security-Policy."""

    content_type: str
    body: bytes
    policy: str = POLICY


def source_hash(text: str) -> str:
    """Return the hash expression, `'sha256-…'`, with which a Content-Security-Policy allows this
    inline script or style."""
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"


def page_policy(script: str, style: str) -> str:
    """Return a Content-Security-Policy that lets a page use only this inline script and style, and
    send requests only to its own server."""
    return (
        f"{POLICY}; script-src {source_hash(script)}; style-src {source_hash(style)}; "
        "connect-src 'self'; img-src data:"
    )


ALLOWED_HOSTS = re.compile(r"(?i:127\.0\.0\.1|localhost)(:\d+)?", re.ASCII)
"""Pattern for the accepted Host headers. Any port is allowed, since a tunnel may use a different
one. An external site whose name resolves to 127.0.0.1 is refused, because the browser sends that
site's name."""
Paths = Mapping[str, Callable[[], Response]]


class HttpRequestHandler(BaseHTTPRequestHandler):
    """Handles one request per connection."""

    server: HttpServer
    timeout = REQUEST_SECONDS
    server_version, sys_version = "engine", ""

    def do_GET(self) -> None:
        """Respond with the content of the path."""
        self._respond(self.server.paths)

    def do_HEAD(self) -> None:
        """Respond with the headers only."""
        self._respond(self.server.paths)

    def do_POST(self) -> None:
        """Run the action of the path."""
        if self.server.actions:
            self._respond(self.server.actions)
        else:
            self.send_error(HTTPStatus.NOT_IMPLEMENTED)

    def _respond(self, paths: Paths) -> None:
        path, _, query = self.path.partition("?")
        hosts = self.headers.get_all("Host") or []
        origin = self.headers.get("Origin")
        if len(hosts) != 1 or not ALLOWED_HOSTS.fullmatch(hosts[0]):
            self.send_error(
                HTTPStatus.MISDIRECTED_REQUEST, f"This server only answers as {self.server.name}."
            )
        elif origin not in (None, f"http://{hosts[0]}"):
            self.send_error(HTTPStatus.FORBIDDEN, "Requests from other pages are refused.")
        elif not self.server.accepts(query):
            reason = "The token is missing or wrong: open the whole address that was printed."
            self.send_error(HTTPStatus.FORBIDDEN, reason)
        elif (respond := paths.get(path)) is None:
            available = " and ".join(paths)
            self.send_error(HTTPStatus.NOT_FOUND, f"Not found; available paths: {available}.")
        elif self.command == "POST":
            self._run_action(respond)
        else:
            self._send(HTTPStatus.OK, respond())

    def _run_action(self, action: Callable[[], Response]) -> None:
        try:
            status, response = HTTPStatus.OK, action()
        except EngineError as error:
            status, response = HTTPStatus.CONFLICT, Response(PLAIN, f"{error}\n".encode())
        self._send(status, response)

    def _send(self, status: int, response: Response) -> None:
        self.send_response(status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        self.send_header("Content-Security-Policy", response.policy)
        for name, value in HEADERS.items():
            self.send_header(name, value)
        if status == HTTPStatus.METHOD_NOT_ALLOWED:
            self.send_header("Allow", "GET, HEAD, POST" if self.server.actions else "GET, HEAD")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Send an error response as one plain sentence. Unlike that of the base class, it never
        echoes any part of the request."""
        self.close_connection = True
        if code == HTTPStatus.NOT_IMPLEMENTED:  # the handler has no method for this verb
            methods = "GET, HEAD and POST" if self.server.actions else "GET and HEAD"
            code, message = HTTPStatus.METHOD_NOT_ALLOWED, f"Only {methods} are allowed."
        if self.request_version == "HTTP/0.9":
            return  # HTTP/0.9 has no headers
        text = message if code in OWN_ERROR_TEXTS and message else HTTPStatus(code).phrase
        self._send(code, Response(PLAIN, text.encode() + b"\n"))

    def log_message(self, *_: object) -> None:
        """Suppress the log line for each request."""


OWN_ERROR_TEXTS = (404, 405, 403, 421)
"""HTTP status codes whose error messages come from this module, and so are safe to send. For all
other errors only the standard phrase is sent."""


class HttpServer(ThreadingHTTPServer):
    """HTTP server; the functions in `paths` (GET) and `actions` (POST) are called from threads.

    With `actions` or `is_private`, every request needs the query `token=` with the server's
    `token`. An action that raises an `EngineError` is answered with its message and status 409.
    Raises RefusedError if the port is in use.
    """

    daemon_threads = True
    block_on_close = False
    request_queue_size = CONNECTIONS_MAX

    def __init__(
        self, port: int, paths: Paths, actions: Paths | None = None, *, is_private: bool = False
    ) -> None:
        self.paths, self.actions = paths, actions or {}
        self.token = token_urlsafe(TOKEN_BYTES) if self.actions or is_private else ""
        self._open: dict[socket.socket, float] = {}
        """Open connections with their start times; changed by atomic operations from several
        threads."""
        try:
            super().__init__((HOST, port), HttpRequestHandler)
        except OSError as error:
            holder = f"; used by {describe_listener(f'tcp://{HOST}:{port}')}" if port else ""
            reason = f"Cannot listen at {HOST}:{port}: {error.strerror}{holder}."
            raise RefusedError(reason) from None
        self.name = f"{HOST}:{self.server_port}"
        self.address = f"http://{self.name}"

    def accepts(self, query: str) -> bool:
        """Return whether a request may be served: its query string has the server's secret token,
        or the server requires none."""
        if not self.token:
            return True
        given = parse_qs(query).get("token", [""])[0]
        return compare_digest(given.encode(), self.token.encode())

    def server_bind(self) -> None:
        """Bind the socket, skipping the reverse DNS lookup that the base class would do."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()
        self.server_name, self.server_port = HOST, self.server_address[1]

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Accept a new connection and return True, unless `CONNECTIONS_MAX` are open already."""
        if len(self._open) >= CONNECTIONS_MAX:
            return False
        self._open[request] = monotonic()
        return True

    def shutdown_request(self, request: Any) -> None:
        """Close a connection, and remove it from those that count as open."""
        self._open.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """Close the connections that have been open for longer than `REQUEST_SECONDS`, even if
        their clients are still sending."""
        oldest = monotonic() - REQUEST_SECONDS
        for request, started_at in list(self._open.items()):
            if started_at < oldest:
                try:
                    request.shutdown(socket.SHUT_RDWR)
                except OSError:
                    pass  # already closed

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore network errors of clients, and report other exceptions."""
        error = sys.exc_info()[1]
        if not isinstance(error, OSError):
            super().handle_error(request, client_address)


def parse_port(listen: str) -> int:
    """Return the port in an address of the form `127.0.0.1:PORT` or `PORT`. Port 0 means any free
    port. Raises UsageError for any other address."""
    host, _, port = listen.rpartition(":")
    is_valid = port.isascii() and port.isdecimal() and int(port) <= 65535
    if not is_valid or host not in ("", HOST) or listen.startswith(":"):
        raise UsageError(
            f"{listen} is not {HOST}:PORT: the server is only reachable from this computer."
        )
    return int(port)


def serve(listen: str, paths: Paths, *, as_json: bool, first: str = "/") -> NoReturn:
    """Serve `paths` over HTTP until a signal ends the process. At the start, print the URL of the
    path `first`.

    Raises UsageError, or RefusedError if the port is in use.
    """
    with HttpServer(parse_port(listen), paths) as server:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _exit)
        print_address(server.address + first, as_json=as_json)
        server.serve_forever(POLL_SECONDS)
    raise AssertionError("serve_forever returned")


def serve_text(listen: str, text: Callable[[], str], *, as_json: bool) -> NoReturn:
    """Serve /metrics for Prometheus until a signal ends the process. The function `text` is called
    for each request, and returns the response."""
    paths = {"/metrics": lambda: Response(PROMETHEUS, text().encode())}
    serve(listen, paths, as_json=as_json, first="/metrics")


def print_address(address: str, *, as_json: bool) -> None:
    """Print the address of the server, for the user or the calling program."""
    if as_json:
        print_data(json.dumps({"address": address, "pid": os.getpid()}), flush=True)
    else:
        print_notice(f"served at {address}")


def _exit(number: int, frame: object) -> NoReturn:
    raise SystemExit(0)
