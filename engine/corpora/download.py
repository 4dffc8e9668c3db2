"""Download single files over HTTP, with a timeout and a size limit.

The usual environment variables apply: those for proxies, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine import __version__
from engine.waiting import pause

if TYPE_CHECKING:
    from http.client import HTTPResponse

TIMEOUT_SECONDS = 10
"""Timeout of each attempt to connect, and of each read."""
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
        with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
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
