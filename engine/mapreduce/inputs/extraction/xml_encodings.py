"""Converts XML of any size to UTF-8 while it is read."""

from __future__ import annotations

import re
from collections.abc import Iterator

from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.decoding.text_encodings import transcode, without_wide_encoding
from engine.mapreduce.inputs.extraction import charsets

_SAMPLE_BYTES = 1 << 20
_first_tag = re.compile(rb"[\s -=?-~]*")
_beyond_ascii = re.compile(rb"[\x1b\x80-\xff]")
"""Matches a byte that is not ASCII, or the escape with which ISO-2022 leaves it."""


def as_utf8(source: Source, option: str) -> Iterator[bytes]:
    """Yield an XML file in UTF-8. Bytes that cannot be decoded stay invalid.

    The encoding is chosen where the ASCII ends, because only there does a stale declaration show.
    """
    source = without_wide_encoding(source)
    declaration = found[0] if (found := _first_tag.match(source.peek(1024))) else b""
    for piece in source:
        is_ascii = piece.isascii() and 0x1B not in piece  # much faster than the search
        if not is_ascii and (found := _beyond_ascii.search(piece)):
            source.unread(piece[found.start() :])
            yield piece[: found.start()]
            break
        yield piece
    sample = declaration + source.peek(_SAMPLE_BYTES)
    encoding = charsets.encoding_of(sample, option, is_whole=False)
    is_utf8 = encoding in ("", "utf-8", charsets.WELL_FORMED)
    yield from source if is_utf8 else transcode(source, encoding)
