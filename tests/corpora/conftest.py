"""Loopback web servers for the tests of fetching, and isolation from the network and from npm."""

import http.server
import os
import socket
from contextlib import ExitStack

import pytest
from mapreduce.web_servers import serving

from engine.corpora import npm


class Site(http.server.ThreadingHTTPServer):
    """Serves `pages` and records requests and their user agents.

    A page is bytes, a status, or a pair of headers and the bytes that follow them.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.pages, self.requests, self.agents = {}, [], set()
        self.url = f"http://127.0.0.1:{self.server_address[1]}"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        self.server.agents.add(self.headers["User-Agent"])
        page = self.server.pages.get(self.path, 404)
        status, page = (page, b"") if isinstance(page, int) else (200, page)
        headers, body = page if isinstance(page, tuple) else ({"Content-Length": len(page)}, page)
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def new_site():
    """Return a function that starts a server."""
    with ExitStack() as running:
        yield lambda: running.enter_context(serving(Site()))


@pytest.fixture
def site(new_site):
    return new_site()


@pytest.fixture(autouse=True)
def isolated(monkeypatch, tmp_path):
    """Hide npm, its configuration and proxies, and fail a test that looks up another host."""
    for name in list(os.environ):
        if name.lower().startswith("npm_config_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(tmp_path / "programs"))
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    monkeypatch.setattr(npm, "NPMRC_FILES", (".npmrc", "~/.npmrc"))
    monkeypatch.chdir(tmp_path)
    look_up, others = socket.getaddrinfo, []

    def loopback_only(host, *arguments, **options):
        if host.rpartition("@")[2] != "127.0.0.1":
            others.append(host)
        if host != "127.0.0.1":
            raise socket.gaierror("not the loopback address")
        return look_up(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", loopback_only)
    yield
    assert not others, "tests use loopback servers only"
