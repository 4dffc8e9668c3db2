"""Cuts JSON arrays and indented JSON documents into blocks in which each record is one line.

In such a block, each newline of the file has become a carriage return, and a newline was added
after each record. A position in the block can therefore be converted back to a byte offset and a
line number in the file.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from engine.errors import JobFailed
from engine.kernels.fields import json_cut, json_lines
from engine.kernels.lines import count_lines
from engine.mapreduce.inputs.blocks import Block, Document
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.file_types import DamagedFile
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX

PART_BYTES = 16 << 20
"""A JSON record above this size is read in several parts, if the job needs only the text of a field
from it."""
_PARTS = 16
"""Each part of an oversized JSON record has about `PART_BYTES` divided by this number."""
_BEGINNING = re.compile(rb"(?:\xef\xbb\xbf)?\s*([\[{])")


def is_json_lines(source: Source) -> bool:
    """Return whether a JSON file has one record on each line, judging by its first lines."""
    size = HEAD_BYTES
    while True:
        data = source.fill(size)
        if not (found := _BEGINNING.match(data, 0, size)):
            return True
        end = data.find(b"\n", found.end(), size) + 1 or min(size, len(data))
        if (rest := data[end : min(size, end + HEAD_BYTES)].lstrip(b"\r\n")).strip():
            break
        if len(data) < size:
            break
        if size >= PART_BYTES:
            return False
        size = min(8 * size, PART_BYTES)
    line = data[found.start(1) : end].rstrip()
    records, consumed, in_array = json_lines(line, False, True)
    if found[1] == b"[":  # each of several lines may be an array
        return not in_array and bool(rest.strip())
    if consumed == len(line):
        return not re.search(rb"\}\n *\{", records) and not line.endswith(b",")
    return rest.startswith(b"{") and not line.endswith((b"[", b":"))  # a damaged first line


def record_of_part(block: Block) -> int | None:
    """If a block is a part of a JSON record that is larger than `PART_BYTES`, return the offset at
    which that record begins. Otherwise return None."""
    document = block.document
    return document.layout[0] if document.format == "json" and document.layout else None


def cut_documents(
    document: Document, source: Source, block_bytes: int, allows_parts: bool
) -> Iterator[Block]:
    """Yield the records of a JSON file in blocks. The records are the items of a top-level array,
    and any other top-level values.

    With `allows_parts`, a record above `PART_BYTES` is cut into several smaller JSON values, each
    in a block of its own; see `record_of_part`.
    """
    offset, line, in_array, is_large = 0, 1, False, False
    size = block_bytes = min(block_bytes, PART_BYTES)
    owner = document
    while data := source.fill(size + 1):
        is_last, openers = len(data) <= size, b""
        lines, consumed, ends_in_array = json_lines(memoryview(data)[:size], in_array, is_last)
        if not consumed:
            if is_last:
                raise _incomplete(document, f"the value that begins in line {line}")
            if allows_parts and size >= PART_BYTES and not is_large:
                is_large, size = True, PART_BYTES // _PARTS
                owner = document._replace(layout=(offset,))
                continue
            cut = json_cut(data[:size]) if is_large else None
            if cut is None or cut[0] < size // 2:
                if size >= RECORD_BYTES_MAX:
                    raise JobFailed(
                        f"{document.path}: the JSON value that begins in line {line} is longer "
                        "than 64 MiB; write its records as an array, or one in each line."
                    )
                size = min(4 * size, PART_BYTES if size < PART_BYTES else RECORD_BYTES_MAX)
                continue
            comma, closers, openers = cut
            lines, consumed = json_lines(data[:comma] + closers, True, True)[0], comma + 1
        elif is_large:  # its last part
            consumed = lines.index(b"\n")
            lines = lines[: consumed + 1]
        else:
            owner, in_array = document, ends_in_array
        taken, is_large = source.read(consumed), bool(openers)
        if is_large:
            source.fill(1)  # which lets go of a long look ahead, or each part would copy it
            source.unread(openers)
        if b"\n" in lines:
            yield Block(owner, lines, offset, consumed - len(openers), line, 0)
        offset += consumed - len(openers)
        line += count_lines(taken) - count_lines(openers)
        size = PART_BYTES // _PARTS if is_large else block_bytes
    if in_array:
        raise _incomplete(document, "an array")


def _incomplete(document: Document, what: str) -> DamagedFile:
    return DamagedFile(
        f"{document.path}: the JSON ends within {what}; copy the file again, or look for a quote "
        "or bracket that is not closed."
    )
