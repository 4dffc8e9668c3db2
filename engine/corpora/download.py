"""Download single files over HTTP, with short timeouts and a size limit.

The usual environment variables apply: those for proxies, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from engine import __version__
from engine.waiting import pause

if TYPE_CHECKING:
    from http.client import HTTPResponse
    from urllib.request import OpenerDirector

CONNECT_SECONDS = 3.0
"""Timeout of a connection to one address."""
REACH_SECONDS = 7.0
"""Timeout for the name lookup and the connection attempts to all addresses together. It exceeds the
5 seconds after which resolvers try their second server."""
READ_SECONDS = 20.0
"""Timeout of each read, once connected."""
AGENT = f"engine-data-fetch/{__version__} (a few texts, one request after another)"
ROBOTS_BYTES_MAX = 1 << 20


class SourceUnavailable(Exception):
    """A source cannot deliver the texts now; the message has the reason. Another source may be
    tried."""


class Missing(SourceUnavailable):
    """The server has no such file."""


def without_credentials(url: str) -> str:
    """Return the URL without user name and password, so that it is safe to show and to store."""
    from urllib.parse import urlsplit, urlunsplit

    parts = urlsplit(url)
    return urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2]))


def get(url: str, *, limit: int) -> bytes:
    """Download `url` and return its body. Raises SourceUnavailable if that fails, or if the body
    has more than `limit` bytes."""
    import http.client
    import urllib.error
    import urllib.request

    display_url = without_credentials(url)
    if not url.startswith(("http://", "https://")):
        raise SourceUnavailable(f"{display_url}: only http and https addresses are read")
    request = urllib.request.Request(url, headers={"User-Agent": AGENT})
    try:
        with _opener().open(request, timeout=CONNECT_SECONDS) as response:
            return _read_body(response, limit, display_url)
    except urllib.error.HTTPError as error:
        kind = Missing if error.code in (404, 410) else SourceUnavailable
        raise kind(f"{display_url}: HTTP status {error.code}") from error
    except http.client.IncompleteRead as error:
        raise SourceUnavailable(f"{display_url}: the body ended before its last chunk") from error
    except (OSError, http.client.HTTPException, ValueError) as error:
        reason = getattr(error, "reason", None) or error
        raise SourceUnavailable(f"{display_url}: {reason}") from error


def _read_body(response: HTTPResponse, limit: int, display_url: str) -> bytes:
    """Return the body of a response. Raises SourceUnavailable if it exceeds `limit` or is shorter
    than its Content-Length, which `read(size)` does not check by itself."""
    length = response.length or 0
    body = response.read(limit + 1) if length <= limit else b""
    if max(length, len(body)) > limit:
        raise SourceUnavailable(f"{display_url}: longer than {limit:,} bytes")
    if len(body) < length:
        raise SourceUnavailable(
            f"{display_url}: the body ended after {len(body):,} of {length:,} bytes"
        )
    return body


class PoliteClient:
    """HTTP client for one website that obeys the site's robots.txt, and pauses between requests."""

    def __init__(self, site: str, pause: float) -> None:
        """Read the robots.txt of `site` (scheme and host). Raises SourceUnavailable."""
        from urllib.robotparser import RobotFileParser

        self.pause = pause
        self._first = True
        self._rules = RobotFileParser()
        try:
            text = self._request(f"{site}/robots.txt", ROBOTS_BYTES_MAX).decode("utf-8", "replace")
        except Missing:
            text = ""  # no rules
        self._rules.parse(text.splitlines())
        self.pause = max(pause, float(self._rules.crawl_delay(AGENT) or 0))

    def get(self, url: str, *, limit: int) -> bytes:
        """Wait for the pause between requests, then return the body of `url`. Raises Missing if
        there is no such file, and SourceUnavailable for other failures."""
        if not self._rules.can_fetch(AGENT, url):
            display_url = without_credentials(url)
            raise SourceUnavailable(f"{display_url}: the site's robots.txt excludes programs")
        return self._request(url, limit)

    def _request(self, url: str, limit: int) -> bytes:
        if not self._first:
            pause(self.pause)
        self._first = False
        return get(url, limit=limit)


def _connect_in_time(connect: Callable[[], None]) -> None:
    """Call `connect`, and give up after `REACH_SECONDS`. It runs in a thread, because a name lookup
    has no timeout of its own. Raises OSError."""
    import queue
    import threading

    outcome: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()

    def run() -> None:
        try:
            connect()
        except Exception as error:
            outcome.put(error)
        else:
            outcome.put(None)

    threading.Thread(target=run, daemon=True).start()
    try:
        error = outcome.get(timeout=REACH_SECONDS)
    except queue.Empty:
        raise TimeoutError(f"no connection within {REACH_SECONDS:g} seconds") from None
    if error is not None:
        raise error


def _opener() -> OpenerDirector:
    """Return an opener with one timeout for connecting and a longer one for reading."""
    import http.client
    import ssl
    import urllib.request

    class Plain(http.client.HTTPConnection):
        def connect(self) -> None:
            _connect_in_time(super().connect)
            self.sock.settimeout(READ_SECONDS)

    class Secure(http.client.HTTPSConnection):
        def connect(self) -> None:
            _connect_in_time(super().connect)
            self.sock.settimeout(READ_SECONDS)

    class OpenPlain(urllib.request.HTTPHandler):
        def http_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
            return self.do_open(Plain, request)

    class OpenSecure(urllib.request.HTTPSHandler):
        def https_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
            return self.do_open(Secure, request, context=ssl.create_default_context())

    return urllib.request.build_opener(OpenPlain, OpenSecure)
