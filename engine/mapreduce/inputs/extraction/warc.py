"""The pages of a web archive: responses and resources of WARC, and the texts of WET."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from typing import Any

from fastwarc.warc import ArchiveIterator

from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, DamagedInput, Source
from engine.mapreduce.inputs.extraction import charsets, kinds
from engine.mapreduce.inputs.extraction.kinds import (
    KINDS,
    WARC,
    WET,
    NoText,
    Page,
    PartialText,
    Refusal,
)

_PAGE_TYPES = ("response", "resource", "conversion")
_TEXT_TYPES = ("text/html", "application/xhtml+xml", "text/plain", "application/pdf", "")
_BYTES_MAX = KINDS[WARC].bytes_max
_HEADER_BYTES = 32 << 10
_content_type = re.compile(rb"\n(?i:content-type):[ \t]*([^\r\n]*)")
_is_encoded = re.compile(rb"(?:[^\r\n]++\r?\n)*?(?i:content-encoding: *+(?!identity|none)\w)").match
_success = re.compile(rb"HTTP/[\d.]+ +2")


class _Reader:
    """File-like wrapper that lets the WARC library read a `Source`. It saves an exception of the
    source in `error`, because the library would replace it by one of another class."""

    def __init__(self, source: Source) -> None:
        self._source, self._position = source, 0
        self.error: Exception | None = None

    def read(self, size: int) -> bytes:
        try:
            data = self._source.read(size)
        except Exception as error:
            self.error = error
            raise
        self._position += len(data)
        return data

    def tell(self) -> int:
        return self._position


def pages(source: Source) -> Iterator[Page]:
    """Yield a `Page` for each page in a web archive. Its `data` is None if its media type or HTTP
    status shows that it has no text. Raises DamagedInput."""
    reader = _Reader(source)
    try:
        for record in ArchiveIterator(reader, parse_http=False, stream_detect=False):
            if page := _page_of(record):
                yield page
    except (OSError, ValueError) as error:
        raise (reader.error or DamagedInput(str(error))) from None
    if reader.error:
        raise reader.error


def _page_of(record: Any) -> Page | None:
    headers, size = record.headers, record.content_length
    if headers.get("Content-Length") is None:
        raise DamagedInput("the header of a record is incomplete")
    url, record_type = headers.get("WARC-Target-URI", "").strip("<>"), headers.get("WARC-Type")
    kind, media_type = WET if record_type == "conversion" else WARC, headers.get("Content-Type", "")
    is_page = record_type in _PAGE_TYPES and not url.startswith(("metadata:", "urn:", "dns:"))
    data = record.reader.read(min(size, _HEADER_BYTES)) if is_page else b""
    is_http = media_type.startswith("application/http")
    if is_http:
        headers_end = data.find(b"\r\n\r\n")
        found = _content_type.search(data, 0, headers_end if headers_end >= 0 else len(data))
        media_type = found[1].decode("latin-1") if found else ""
    has_text = is_page and _without_parameters(media_type) in _TEXT_TYPES
    has_text = has_text and not (is_http and not _success.match(data))
    if has_text and len(data) < size <= _BYTES_MAX:
        data += record.reader.read()
    left = size - len(data)
    while left and (piece := record.reader.read(min(left, PIECE_BYTES))):
        left -= len(piece)
    if left:
        raise DamagedInput("the last record is incomplete")
    if not has_text:
        return Page(kind, url, None) if is_page else None
    refusal = KINDS[kind].too_large if size > _BYTES_MAX else ""
    return Page(kind, url, data, (media_type, is_http), refusal)


def _without_parameters(media_type: str) -> str:
    return re.split("[;, ]", media_type.strip().lower(), maxsplit=1)[0]


def record_text(
    data: bytes, option: str, media_type: str, is_http: bool
) -> str | bytes | PartialText:
    """Return the text of one page of a web archive. With `is_http`, `data` is a whole HTTP
    response, and otherwise only its body.

    Raises NoText if the page has no text, and Refusal if its text cannot be read.
    """
    body = _http_body(data) if is_http else data
    found = re.search(r"""charset\s*=\s*["']?([\w.:-]+)""", media_type, re.I)
    label, media_type = found[1] if found else "", _without_parameters(media_type)
    kind = kinds.kind_of("", body)
    if kind == kinds.PDF:
        from engine.mapreduce.inputs.extraction.pdf import pdf_text

        return pdf_text(body, option)
    if kind in kinds.WITHOUT_TEXT or file_types.is_packed("", body):
        if is_http and media_type and data.endswith(body) and _is_encoded(data):
            raise Refusal("a response whose content encoding is damaged or unsupported")
        raise NoText
    if kind == kinds.HTML or "html" in media_type:
        from engine.mapreduce.inputs.extraction.web_pages import html_text

        return html_text(body, option, label)
    if media_type != "text/plain":
        raise NoText
    return charsets.to_utf8(body, option, label)


def _http_body(response: bytes) -> bytes:
    """Return the body of a stored HTTP response, with its transfer and content encodings undone.

    If decoding fails, fewer decodings are tried, because some crawlers store the decoded body under
    the original headers.
    """
    stored = b"WARC/1.1\r\nContent-Type: application/http\r\nContent-Length: %d\r\n\r\n%b\r\n\r\n"
    stored %= (len(response), response)
    for decoded in ("all", "content", "transfer", "none"):
        with suppress(OSError):
            record = next(ArchiveIterator(BytesIO(stored), parse_http=False, stream_detect=False))
            record.parse_http(decoded, quirks_mode=True)
            body: bytes = record.reader.read(_BYTES_MAX + 1)
            is_deflated = record.http_headers.get("Content-Encoding") == "deflate"
            if is_deflated and decoded in ("transfer", "none"):
                with suppress(zlib.error):  # without zlib's header, as some servers send it
                    body = zlib.decompressobj(-zlib.MAX_WBITS).decompress(body, _BYTES_MAX + 1)
            if len(body) > _BYTES_MAX:
                raise Refusal(f"over the limit of {_BYTES_MAX >> 20} MiB when it is decoded")
            return body
    raise Refusal("a damaged response of HTTP")
