"""`Reply`: sends one HTTP request for a file or a part of it, and reads the response.

Requests use fsspec's session but not its methods. Those treat any status below 400 as the file,
change the percent-escapes of a redirect, and do not return the headers of a download.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from importlib import import_module
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

from engine.errors import EngineError
from engine.mapreduce.inputs.decoding.decompression import DamagedInput, decompress
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.inputs.remote.remote_requests import (
    Info,
    RequestFailed,
    explain_errors,
    open_system,
    request_failed,
    retry,
    status_error,
)
from engine.mapreduce.inputs.remote.url_names import path_of_url

REDIRECTS_MAX = 10
_REDIRECTS, _WHOLE, _PARTIAL = (301, 302, 303, 307, 308), (200, 203), 206
_ENCODINGS = {
    "gzip": "gzip",
    "x-gzip": "gzip",
    "deflate": "deflate",
    "zstd": "zstd",
    "br": "brotli",
}
"""Maps the values of `Content-Encoding` to the names of compressions. Other values, such as
"utf-8", are mistakes of servers, and are ignored."""


class Reply:
    """The response to one HTTP request. The constructor sends the request and reads the headers. It
    raises an EngineError unless the status is 200, 203 or 206.

    `part` requests only the bytes [start, end). The server may send another range, or the whole
    file.
    """

    def __init__(self, url: str, method: str = "GET", part: tuple[int, int] | None = None) -> None:
        self._url = url
        headers = {"Accept-Encoding": "identity"}
        if part:
            headers["Range"] = f"bytes={part[0]}-{part[1] - 1}"
        system, _ = open_system(url)
        self._loop = system.loop
        self._run = partial(import_module("fsspec.asyn").sync, self._loop)
        redirects: list[str] = []
        try:
            with explain_errors(url):
                self._response = response = self._run(
                    _send, system, method, url, headers, redirects
                )
            found = response.headers
            if response.status not in (*_WHOLE, _PARTIAL):
                self.close()
                raise status_error(url, response.status, found)
        except EngineError as error:
            if redirects:
                name = public_name(url)
                error.args = (str(error).replace(name, name_with_target(url, redirects[-1]), 1),)
            raise
        codings = re.split("[, ]", ",".join(found.getall("Content-Encoding", ())).lower())
        self.encodings = [_ENCODINGS[name] for name in codings if name in _ENCODINGS]
        is_chunked = "chunked" in found.get("Transfer-Encoding", "").lower()
        size = None if is_chunked else response.content_length
        self.has_end = is_chunked or size is not None or bool(self.encodings)
        """True if a truncated body can be detected, because the response has a length, or is
        chunked or compressed."""
        self.start, self.end, self.is_whole = 0, size, True
        """The body holds the bytes [start, end) of the file. `is_whole` is True if that is the
        whole file."""
        if response.status == _PARTIAL:
            self.start, self.end, size = _parse_range(found.get("Content-Range", ""), size)
            self.is_whole = size is not None and (self.start, self.end) == (0, size)
        self.info: Info = {
            **{name: found.get(name) for name in ("ETag", "Last-Modified", "Date")},
            "size": None if self.encodings else size,
            "is_page": response.content_type in ("text/html", "application/xhtml+xml"),
            "media_type": response.content_type,
            "charset": response.charset,
            "url": str(response.url),
        }

    def read(self, size: int) -> bytes:
        """Return the next `size` bytes of the body, without decompressing them. Fewer are returned
        only at its end, or before an error."""
        data: bytes = self._run(_read, self._response.content, size)
        return data

    def pieces(self) -> Iterator[bytes]:
        """Yield the whole file, decompressed if it has a `Content-Encoding`. Raises an EngineError
        if it is incomplete or damaged."""
        if not self.is_whole:
            raise request_failed(self._url, "HTTP status 206, with only a part of the file")
        pieces: Iterator[bytes] = iter(partial(self.read, PIECE_BYTES), b"")
        size = 0
        try:
            with explain_errors(self._url):
                for name in reversed(self.encodings):
                    pieces = self._decode(name, Source(b"", pieces))
                for piece in pieces:
                    size += len(piece)
                    yield piece
        finally:
            self.close()
        if size < (self.info["size"] or 0):
            raise cut_short(self._url, size)

    def _decode(self, name: str, source: Source) -> Iterator[bytes]:
        try:
            if not source.fill(2) and self.end != 0:
                raise DamagedInput(f"the {name} data is missing")
            if name == "deflate":
                yield from _inflate(source)
            else:
                yield from decompress(public_name(self._url), source, name, lambda: None)
        except (DamagedInput, zlib.error) as error:
            raise request_failed(self._url, f"the reply is cut or damaged: {error}") from None

    def close(self) -> None:
        """Release the response. The connection is kept for reuse if the whole body has arrived."""
        self._loop.call_soon_threadsafe(self._response.release)  # a finalizer must not wait


def name_with_target(url: str, target: str) -> str:
    """Return a URL for a message, without credentials. If it was redirected to another path,
    "(redirected to TARGET)" follows."""
    is_same = path_of_url(url).rstrip("/") == path_of_url(target).rstrip("/")
    return public_name(url) + ("" if is_same else f" (redirected to {public_name(target)})")


def cut_short(url: str, size: int) -> RequestFailed:
    """Return the error for a body that ends too early."""
    return request_failed(url, f"the data ends after {size:,} bytes")


def http_info(url: str) -> Info:
    """Return the size, version and type of the file at a URL, with retries."""
    return retry(url, partial(_request_info, url))


def _request_info(url: str) -> Info:
    """Return the size, version and type of a remote file from a HEAD request. GET is used instead
    if HEAD fails or gives no length, as happens with many server-side scripts."""
    try:
        with explain_errors(url), closing(Reply(url, "HEAD")) as head:
            if head.info["size"]:
                return head.info
    except EngineError as error:
        if isinstance(error, RequestFailed) and (error.retry_after or error.status == 429):
            raise
    with closing(Reply(url)) as reply:
        return reply.info


def _parse_range(text: str, length: int | None) -> tuple[int, int, int | None]:
    """Parse a `Content-Range` header into (start, end, total size). An invalid header gives the
    empty range (0, 0, None)."""
    found = re.fullmatch(r"bytes[ =]([0-9]+)-([0-9]+)/(?:([0-9]+)|\*)", text.strip().lower())
    if not found or length not in (None, int(found[2]) + 1 - int(found[1])):
        return 0, 0, None
    return int(found[1]), int(found[2]) + 1, int(found[3]) if found[3] else None


def _inflate(source: Source) -> Iterator[bytes]:
    """Decompress a body with the `Content-Encoding` "deflate". It may lack the zlib header, which
    some servers omit."""
    head = source.fill(2)[:2]
    has_header = int.from_bytes(head) % 31 == 0 and head[:1] and head[0] & 15 == zlib.DEFLATED
    decoder = zlib.decompressobj(zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
    while head and not decoder.eof:
        if not (data := source.read(1 << 12)):  # which expands to at most 4 MB
            raise DamagedInput("the deflate data ends too early")
        yield decoder.decompress(data)


# --- in the thread of fsspec ---------------------------------------------------------------------


async def _send(
    system: Any, method: str, url: str, headers: dict[str, str], redirects: list[str]
) -> Any:
    """Send a request, follow its redirects, and return the final response. Each redirect's target
    is appended to `redirects`. Credentials are not passed on to another server."""
    session = await system.set_session()
    options = system.kwargs | {"headers": headers, "allow_redirects": False}
    target = _as_written(url, keeps_brackets="%" in url.partition("?")[2])
    for _ in range(REDIRECTS_MAX + 1):
        response = await session.request(method, target, **options)
        if response.status not in _REDIRECTS or "Location" not in response.headers:
            return response
        response.release()
        before, location = target, urljoin(str(target), response.headers["Location"])
        redirects.append(location)
        target = _as_written(location, keeps_brackets=True)
        if target.origin() != before.origin():
            options.pop("auth", None)
        elif before.raw_user is not None and target.raw_user is None:
            login = f"://{before.raw_authority.rpartition('@')[0]}@"
            target = _as_written(location.replace("://", login, 1), keeps_brackets=True)
    raise request_failed(url, f"it has more than {REDIRECTS_MAX} redirects, which is the limit", ())


def _as_written(url: str, *, keeps_brackets: bool) -> Any:
    """Return a `yarl.URL` that keeps the percent-escapes of `url` as they are, and escapes only
    forbidden characters. Normalizing them would break a signed URL."""
    parts, make = urlsplit(url), import_module("yarl").URL
    rest = f"{parts.path}?{parts.query}" if parts.query else parts.path
    rest = re.sub("%(?![0-9A-Fa-f]{2})", "%25", rest)
    safe = "%/?:@!$&'()*+,;=" + ("[]" if keeps_brackets else "")
    server = str(make(f"{parts.scheme}://{parts.netloc}")).rstrip("/")
    return make(server + quote(rest, safe, errors="surrogateescape"), encoded=True)


async def _read(content: Any, size: int) -> bytes:
    parts = []
    try:
        while size and (part := await content.read(size)):
            parts.append(part)
            size -= len(part)
    except Exception:
        if not parts or content.exception() is None:  # else the next read raises it again
            raise
    return b"".join(parts)
