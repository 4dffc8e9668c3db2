"""Cuts large Markdown into sections that are rendered one at a time."""

from __future__ import annotations

import re
from collections.abc import Iterator

from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.decoding.text_encodings import without_wide_encoding
from engine.mapreduce.inputs.extraction.kinds import KINDS, MARKDOWN, Refusal

_fence = re.compile(rb"\n {0,3}(`{3,}+(?=[^`\n]*$)|~{3,}+)(.*)", re.MULTILINE)


def sections(source: Source, size: int) -> Iterator[bytes]:
    """Yield a Markdown document in sections of about `size` bytes at most, cut between paragraphs
    if possible.

    A line is never cut, so a long line can make a section larger. Raises Refusal for a line that
    exceeds the size limit for a whole document.
    """
    source, fence = without_wide_encoding(source), b""
    while data := source.read(_section_size(source, size)):
        data = fence + b"\n" + data if fence else data  # code goes on in the next section
        fence = _open_fence(data)
        yield data


def _section_size(source: Source, size: int) -> int:
    """Return the size of the next section, which ends after a paragraph if that is possible."""
    while len(data := source.peek(size)) == size:
        for ends in ((b"\n\n", b"\n\r\n"), (b"\n",), (b"\r",)):
            if found := [at + len(end) for end in ends if (at := data.rfind(end)) >= 0]:
                return max(found)
        if size >= KINDS[MARKDOWN].bytes_max:
            raise Refusal(f"{KINDS[MARKDOWN].too_large} for one line")
        size *= 2
    return size


def _open_fence(data: bytes) -> bytes:
    """If a Markdown text ends inside a fenced code block, return the fence that opened it, such as
    `~~~`. Otherwise return b""."""
    opened = b""
    for fence, rest in _fence.findall(b"\n" + data):
        if not opened:
            opened = fence
        elif fence.startswith(opened) and not rest.strip():
            opened = b""
    return opened
