"""Extracts a large Markdown document section by section, in bounded memory.

The text is that of the uncut document. A link or footnote may be defined anywhere, so all sections
are first extracted into a temporary file. Those that use a label of another one are then extracted
again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from tempfile import TemporaryFile, gettempdir
from typing import IO, Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.text_encodings import (
    is_utf8_text,
    overrides_utf8,
    transcode,
    without_wide_encoding,
)
from engine.mapreduce.inputs.disk_reserve import DiskReserve
from engine.mapreduce.inputs.extraction.kinds import KINDS, MARKDOWN, Refusal
from engine.record import Record

LABEL_BYTES_MAX = 64 << 20
"""Limit of the memory for the labels of all links and footnotes of a document."""
_BYTES_PER_LABEL = 200
_bracketed = re.compile(rb"\[((?:[^\[\]\\]|\\.)++)\]")

Extract = Callable[[str, bytes, tuple[Any, ...]], bytes]
"""Calls the function `module:function` with data and further arguments in the helper process."""


class Section(Record):
    """What the extraction of one section passes on to the others."""

    rest: str
    """The Markdown after the cut, with which the next section begins."""
    opened: str
    """The start tags of the HTML elements that are open at the cut."""
    separator: str
    """The white space between the text of this section and that of the next."""
    labels: list[str]
    """The labels that this section defines. Those of footnotes begin with `^`."""


def section_texts(
    source: Source, option: str, size: int, extract: Extract, scratch: str | None, path: str
) -> Iterator[bytes]:
    """Yield the text of a Markdown document, which is read in sections of about `size` bytes.
    Raises Refusal if it cannot be cut within the limits."""
    with TemporaryFile(dir=scratch) as copy, TemporaryFile(dir=scratch) as spool:
        reserve = DiskReserve(scratch or gettempdir(), path, "--scratch")
        source = without_wide_encoding(source)
        if option and not option.startswith(("utf-16", "utf-32")):
            source = _decoded(source, option, copy, reserve)
        labels = _Labels()
        for request, section, text in _sections(source, size, extract):
            labels.add(section.labels)
            spool.write(msgpack.packb((request, section.separator, section.labels, text)))
            reserve.check(copy.tell() + spool.tell())
        spool.seek(0)
        before = b""
        for request, separator, own, text in msgpack.Unpacker(spool, max_buffer_size=0):
            if others := labels.used_in(request[0]) - set(own):
                _, text = _extract(extract, request, sorted(others))
            if text:
                yield before + text
                before = separator.encode()


def _decoded(source: Source, option: str, copy: IO[bytes], reserve: DiskReserve) -> Source:
    """Convert a document from the encoding `option`, unless it is in UTF-8."""

    def pieces() -> Iterator[bytes]:
        copy.seek(0)
        return iter(lambda: copy.read(PIECE_BYTES), b"")

    for piece in source:
        copy.write(piece)
        reserve.check(copy.tell())
    is_utf8 = not overrides_utf8(option) and is_utf8_text(pieces())
    return Source(b"", pieces() if is_utf8 else transcode(pieces(), option))


def _sections(
    source: Source, size: int, extract: Extract
) -> Iterator[tuple[tuple[Any, ...], Section, bytes]]:
    """Yield for each section its request to the helper process, and the two parts of the reply."""
    data, opened, is_first, is_last = b"", "", True, False
    while not is_last:
        data += _lines(source, max(size, len(data) // 2))
        if len(data) + len(opened) > KINDS[MARKDOWN].bytes_max:
            raise Refusal(f"{KINDS[MARKDOWN].too_large} for one block of Markdown")
        is_last = not source.peek(1)
        request = (data, opened, is_first, is_last)
        section, text = _extract(extract, request, ())
        if section:
            yield request, section, text
            data, opened, is_first = section.rest.encode(), section.opened, False


def _extract(
    extract: Extract, request: tuple[Any, ...], labels: Iterable[str]
) -> tuple[Section | None, bytes]:
    reply = extract("markdown_cuts:section_text", request[0], (*request[1:], tuple(labels)))
    line, _, text = reply.partition(b"\n")
    return Section(*json.loads(line)) if line else None, text


def _lines(source: Source, size: int) -> bytes:
    """Read whole lines of about `size` bytes, or one longer line."""
    while len(data := source.peek(size)) == size:
        if end := data.rfind(b"\n") + 1 or data.rfind(b"\r", 0, -1) + 1:
            return source.read(end)
        if size > KINDS[MARKDOWN].bytes_max:
            raise Refusal(f"{KINDS[MARKDOWN].too_large} for one block of Markdown")
        size = min(2 * size, KINDS[MARKDOWN].bytes_max + 1)
    return source.read(size)


class _Labels:
    """The labels of the links and footnotes that a document defines."""

    def __init__(self) -> None:
        self._by_key: dict[str, tuple[str, ...]] = {}
        self._size = 0

    def add(self, labels: Iterable[str]) -> None:
        """Add labels. Raises Refusal if all of them would take too much memory."""
        for label in labels:
            if label not in (alike := self._by_key.get(key := _key(label), ())):
                self._by_key[key] = (*alike, label)
                self._size += _BYTES_PER_LABEL + 2 * len(label)
        if self._size > LABEL_BYTES_MAX:
            raise Refusal(f"over the limit of {LABEL_BYTES_MAX >> 20} MiB for the labels of links")

    def used_in(self, data: bytes) -> set[str]:
        """Return the labels that a section may refer to."""
        texts = set(_bracketed.findall(data)) if self._by_key else ()
        keys = (_key(text.decode("utf-8", "replace")) for text in texts)
        return {label for key in keys for label in self._by_key.get(key, ())}


def _key(label: str) -> str:
    """Return a text that is equal for all spellings of a label, even across the lines of a
    quotation."""
    return "".join(label.replace(">", "").casefold().split())
