"""`Reply`: the reply to one HTTP request, if it is the file or a part of it.

Requests use the session of fsspec, but not its methods, which take any status below 400 for the
file, rewrite the escapes of a redirect, and drop the headers of a download.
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
from engine.mapreduce.inputs.decoding.compression import DamagedInput, decompress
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
"""Compressions by Content-Encoding. Other values are mistakes of servers, such as "utf-8"."""


class Reply:
    """A reply whose body has not been read. Raises an EngineError for any other status.

    With `part`, the request is for bytes [start, end); the server may send others, or all.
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
        """A cut body can be told from a complete one."""
        self.start, self.end, self.is_whole = 0, size, True
        """The body has bytes [start, end) of the file."""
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
        """Return bytes of the body as it is sent: fewer than `size` only at its end or an error."""
        data: bytes = self._run(_read, self._response.content, size)
        return data

    def pieces(self) -> Iterator[bytes]:
        """Yield the whole file without its encodings. Raises an EngineError."""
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
        """End the reply; its connection is kept if the body has arrived."""
        self._loop.call_soon_threadsafe(self._response.release)  # a finalizer must not wait


def name_with_target(url: str, target: str) -> str:
    """Return the name of a URL for a message, with that to which it was redirected, if any."""
    is_same = path_of_url(url).rstrip("/") == path_of_url(target).rstrip("/")
    return public_name(url) + ("" if is_same else f" (redirected to {public_name(target)})")


def cut_short(url: str, size: int) -> RequestFailed:
    """Return the error for a body that ends too early."""
    return request_failed(url, f"the data ends after {size:,} bytes")


def http_info(url: str) -> Info:
    """Return the size, version and type of the file at a URL, with retries."""
    return retry(url, partial(_request_info, url))


def _request_info(url: str) -> Info:
    """Return the headers of HEAD, or of GET if HEAD fails or has no length, as for many scripts."""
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
    """Return the start, end and total size in a Content-Range; no bytes if it is not valid."""
    found = re.fullmatch(r"bytes[ =]([0-9]+)-([0-9]+)/(?:([0-9]+)|\*)", text.strip().lower())
    if not found or length not in (None, int(found[2]) + 1 - int(found[1])):
        return 0, 0, None
    return int(found[1]), int(found[2]) + 1, int(found[3]) if found[3] else None


def _inflate(source: Source) -> Iterator[bytes]:
    """Yield the data of the encoding "deflate", which some servers send without its header."""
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
    """Return the response after all `redirects`. Other servers do not get the credentials."""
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
    """Return a URL in which only forbidden characters are escaped, as a signature needs it."""
    parts, make = urlsplit(url), import_module("yarl").URL
    rest = re.sub("%(?![0-9A-Fa-f]{2})", "%25", parts.path + (parts.query and f"?{parts.query}"))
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
