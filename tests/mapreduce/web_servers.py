"""HTTP servers on the loopback interface: one whose replies a test writes, and real ones."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from support import IN_CI, eventually

UNPRIVILEGED = 65534


class Request(NamedTuple):
    method: str
    target: str
    headers: Any
    body: bytes


class Answer(NamedTuple):
    """A reply. The header Content-Length is added, and a header with the value None is left out."""

    body: bytes = b""
    status: int = 200
    headers: Mapping[str, Any] = {}
    cut: int | None = None
    """Number of bytes of the body after which the connection is closed."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        request = Request(self.command, self.requestline.split()[1], self.headers, body)
        self.server.requests.append(request)
        answer = self.server.answer(request)
        self.close_connection = True
        with suppress(ConnectionError):  # a reader may need only a part
            self.send_response_only(answer.status)
            own = {"Content-Length": len(answer.body), "Connection": "close"}
            for name, value in {**own, **answer.headers}.items():
                if value is not None:
                    self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(answer.body[: answer.cut])

    do_HEAD = do_PUT = do_DELETE = do_GET  # noqa: N815

    def log_message(self, *_: Any) -> None:
        pass


class ScriptedServer(ThreadingHTTPServer):
    """Replies with the result of `answer`, and records its `requests`."""

    request_queue_size, daemon_threads = 64, False
    answer: Callable[[Request], Answer]

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[Request] = []

    def count(self, method: str = "GET") -> int:
        return sum(request.method == method for request in self.requests)


@contextmanager
def serving[Server: ThreadingHTTPServer](server: Server) -> Iterator[Server]:
    """Run a server in a thread, and close it at the end."""
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def with_ranges(request: Request, data: bytes, headers: Mapping[str, Any]) -> Answer:
    """Return the file, or the part of it that is requested."""
    if not request.headers["Range"]:
        return Answer(data, 200, headers)
    first, last = map(int, request.headers["Range"].removeprefix("bytes=").split("-"))
    return part_of(data, first, last + 1, headers)


def part_of(data: bytes, start: int, end: int, headers: Mapping[str, Any]) -> Answer:
    part = data[start:end]
    which = f"bytes {start}-{start + len(part) - 1}/{len(data)}"
    return Answer(part, 206, {"Content-Range": which, **headers})


# --- real servers --------------------------------------------------------------------------------

_NGINX = """
daemon off; master_process off; pid {home}/pid; events {{}}
http {{
    access_log off;
    client_body_temp_path {home}; proxy_temp_path {home}; fastcgi_temp_path {home};
    uwsgi_temp_path {home}; scgi_temp_path {home};
    server {{ listen {address}; root {site}; autoindex on; }}
}}
"""
_APACHE = """
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule autoindex_module /usr/lib/apache2/modules/mod_autoindex.so
LoadModule dir_module /usr/lib/apache2/modules/mod_dir.so
ServerName localhost
Listen {address}
PidFile {home}/pid
ErrorLog {home}/errors
DocumentRoot {site}
IndexOptions FancyIndexing HTMLTable Charset=UTF-8
Options Indexes FollowSymLinks
"""
_SERVERS = {
    "nginx": (_NGINX, "-e stderr -p {home} -c {home}/config"),
    "apache2": (_APACHE, "-X -d {home} -f {home}/config"),
    "caddy": ("", "file-server --browse --root {site} --listen {address}"),
}


@contextmanager
def real_server(name: str, site: Path, home: Path) -> Iterator[str]:
    """Serve a folder with index pages, and yield its URL. All users need access to both folders."""
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if not program:
        (pytest.fail if IN_CI else pytest.skip)(f"{name} is missing: apt-get install {name}")
    config, flags = _SERVERS[name]
    user = {"user": UNPRIVILEGED, "group": UNPRIVILEGED} if os.getuid() == 0 else {}
    with socket.socket() as reserved:  # no other test gets the port, but the server can bind it
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        host, port = reserved.getsockname()
        values = {"site": site, "home": home, "address": f"{host}:{port}"}
        (home / "config").write_text(config.format(**values))
        (home / "config").chmod(0o644)
        command = [program, *(flag.format(**values) for flag in flags.split())]
        with subprocess.Popen(command, cwd=home, env={"HOME": str(home)}, **user) as server:

            def is_listening() -> bool:
                assert server.poll() is None, f"{name} has ended"
                with socket.socket() as probe:
                    return not probe.connect_ex((host, port))

            try:
                eventually(is_listening, description=name)
                yield f"http://{host}:{port}"
            finally:
                server.kill()
