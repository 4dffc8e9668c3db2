"""Readers for JSON lines, where each non-blank line is one record, and for JSON arrays and
documents."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import repeat
from operator import itemgetter
from typing import Any, BinaryIO

from engine.errors import UsageError
from engine.kernels.fields import json_field
from engine.mapreduce.inputs.blocks import Block, Document, OnUnreadable
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.mapreduce.inputs.records.field_reader import (
    Extracted,
    FieldReader,
    field_names,
    field_path,
    is_index,
)
from engine.mapreduce.inputs.records.json_documents import cut_documents, is_json_lines
from engine.mapreduce.inputs.records.line_records import split_lines
from engine.mapreduce.inputs.records.record_formats import format_advice

_SPACE = " \t\r"
_AS_WRITTEN = {
    "parse_int": str,
    "parse_float": str,
    "parse_constant": lambda name: None if name == "NaN" else name,
}
"""Hooks for `json` that keep numbers as text. pandas writes NaN for a missing value."""
_FAILURES_MAX = 100
"""Number of syntax errors in one record after which its brackets are only counted, since each
error takes time in proportion to its offset."""
_value_start = re.compile(r"(:\s*)?[\[{]")
_escaped_byte = re.compile("[\udc80-\udcff]")


class JsonReader(FieldReader):
    """Reader of `records = "jsonl"`. If the job has `--field` and a file turns out to be an array
    or indented JSON, it is read in the format "json" instead."""

    record_kind = "JSON record"

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Cut JSON lines into ranges of about `step` bytes, and return their end offsets. Returns
        None for other JSON, which can only be read from its beginning."""
        has_lines = self._has_lines(self.read_from(file, 0, 0))
        return super().split_ends(path, file, size, step) if has_lines else None

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all records of a document."""
        if self._has_lines(source):
            return super().read_stream(document, source, block_bytes)
        # The items of a list have other numbers in a part, and only one part has the group.
        paths = map(field_path, field_names(self.reading.field))
        needs_whole = self.reading.group_field or any(any(map(is_index, path)) for path in paths)
        allows_parts = bool(self.reading.field) and not needs_whole
        return cut_documents(document._replace(format="json"), source, block_bytes, allows_parts)

    def uses_returns(self, source: Source) -> bool:
        """Return whether the lines of a JSON file end with carriage returns alone.

        For a file that is not JSON lines, the answer is False at once if its beginning has no
        carriage return. Such a file may be one huge line, and searching for its end would take
        long.
        """
        has_lines = (
            self._has_lines(source) or source.fill(HEAD_BYTES).find(b"\r", 0, HEAD_BYTES) >= 0
        )
        return has_lines and super().uses_returns(source)

    def _has_lines(self, source: Source) -> bool:
        return not self.reading.field or is_json_lines(source)

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Parse each non-blank line of a block as JSON, and return the values."""
        return self._parse(block, on_unreadable)

    def _parse(self, block: Block, on_unreadable: OnUnreadable, **hooks: Any) -> list[Any]:
        import json

        decoder, lines = json.JSONDecoder(**hooks), _lines(block)
        if (records := _parse_regular(decoder, lines)) is not None:
            return records
        decode, records = decoder.raw_decode, []  # `json.loads` takes twice as long for short lines
        for line in lines:
            if not (text := line.strip(_SPACE)):
                continue
            try:
                value, end = decode(text)
                if end < len(text):
                    raise json.JSONDecodeError("Extra data", text, end)
            except (ValueError, RecursionError) as error:
                is_first = not records and not block.offset
                if is_first and block.document.format == "jsonl" and not self.reading.field:
                    _check_not_document(block.document, text)
                value, reason = self._explain(block, line, text, error)
                on_unreadable(len(records), reason)
            records.append(value)
        return records

    def count_merged(self, text: str) -> int:
        """Return the number of records in text that is not valid JSON. A lost line end, quote or
        bracket joins the following records to the damaged one."""
        import json

        decode, text = json.JSONDecoder().raw_decode, text.strip(_SPACE)
        opener = "[" if text.startswith("[") else "{"
        count = position = failures = 0
        while found := _value_start.search(text, position):
            is_member, start = found[1], found.end() - 1
            if not is_member and text[start] == opener:
                count += 1
            try:
                position = decode(text, start)[1]
            except RecursionError:
                break
            except ValueError as error:
                position, failures = max(start + 1, getattr(error, "pos", 0)), failures + 1
                if text[position - 1] == '"':  # an open string may have run into the next record
                    position = max(start + 1, text.rfind('"', start, position - 1))
                if failures == _FAILURES_MAX:
                    return count + text.count(opener, position) or 1
        return count or 1

    def _explain(self, block: Block, line: str, text: str, error: Exception) -> tuple[str, str]:
        """Return the text by which messages show a record that is not valid JSON, and the reason
        why it is not."""
        reason = str(error)
        if isinstance(error, ValueError) and hasattr(error, "colno") and hasattr(error, "msg"):
            reason = f"{error.msg.removesuffix(' at')} at column {error.colno + line.index(text)}"
        advice = format_advice(block.document.path, block.document.format)
        return line, f"the line is not one JSON value: {reason}{advice}"

    def extract(
        self, block: Block, name: str, separator: bytes, as_label: bool
    ) -> Extracted | None:
        """Extract the field `name` from all records of a block with the compiled kernel, or return
        None if the kernel cannot handle the block."""
        path = field_path(name)
        return json_field(block.data, path, separator, as_label, not self._leads_into(path))

    def _leads_into(self, path: tuple[str, ...]) -> bool:
        """Return whether a further `--field` names a key of the objects at `path`."""
        others = map(field_path, field_names(self.reading.field))
        return any(other != path and other[: len(path)] == path for other in others)

    def parse_fields(
        self, block: Block, names: Sequence[str], on_unreadable: OnUnreadable, as_label: bool
    ) -> list[list[str | None]]:
        """Parse a block with Python's `json`, and return one list for each field in `names`, with
        that field's text in each record."""
        unreadable: dict[int, str] = {}
        records = self._parse(block, unreadable.__setitem__, **_AS_WRITTEN)
        paths, rows = {name: field_path(name) for name in names}, []
        for index, record in enumerate(records):
            found = {name: _values_at(record, path) for name, path in paths.items()}
            if reason := unreadable.get(index) or self._problem(found):
                on_unreadable(index, reason)
            rows.append({} if reason else found)
        joiner = ", " if as_label else "\n\n"
        return [[_join(row.get(name, []), joiner) for row in rows] for name in names]

    def _problem(self, found: dict[str, list[Any]]) -> str:
        """Return why the values of a record's fields are not text, or ""."""
        for name, values in found.items():
            for value in values:
                if isinstance(value, dict):
                    if not self._leads_into(field_path(name)):
                        inner = ".".join((*field_path(name), next(iter(value))))
                        return f"{name!r} is an object; name a key in it, such as {inner!r:.100}"
                elif _escaped_byte.search(value) and not self.reading.selection.replaces_invalid:
                    return (
                        f"{name!r} has the escape of a byte that was never decoded; replace such "
                        "bytes with --replace-invalid"
                    )
        return ""

    def field_types(self, block: Block, position: int) -> dict[str, str]:
        """Return the type of each field of the record at `position`, by dotted path, for error
        messages."""
        from engine.mapreduce.inputs.records.field_types import json_types

        end = block.data.find(b"\n", position) + 1 or len(block.data)
        return json_types(block.data[position:end])

    def position(self, block: Block, index: int) -> int:
        """Return where a record begins in its block."""
        numbers = [number for number, text in enumerate(_lines(block)) if text.strip(_SPACE)]
        return super().position(block, numbers[index])


class JsonDocumentReader(JsonReader):
    """Reader of `records = "json"`; `json_documents` describes its blocks."""

    def _has_lines(self, source: Source) -> bool:
        return False

    def _explain(self, block: Block, line: str, text: str, error: Exception) -> tuple[str, str]:
        reason = getattr(error, "msg", str(error)).removesuffix(" at")
        if number := text.count("\r", 0, getattr(error, "pos", 0)):
            reason += f" in its line {number + 1}"
        return re.sub(r"\s+", " ", text), f"it is not valid JSON: {reason}"

    def position(self, block: Block, index: int) -> int:
        """Return where a record begins in its block, after the spaces before it."""
        rest = block.data.split(b"\n", index)[-1]
        return len(block.data) - len(rest.lstrip(b" \r"))

    def place(self, block: Block, position: int) -> str:
        """Describe a position in a block as a byte offset in the original document, for an error
        message."""
        return super().place(block, position - block.data.count(b"\n", 0, position))

    def line(self, block: Block, position: int) -> int:
        """Return the line number in the original document of a position in a block."""
        return block.line + block.data.count(b"\r", 0, position)


def _values_at(record: Any, path: tuple[str, ...]) -> list[Any]:
    """Return the texts, and the objects that are not empty, which a parsed JSON record has at the
    nested keys `path`. This is the Python equivalent of the kernel's `json_field`."""
    texts, waiting = [], [(record, 0)]
    while waiting:
        value, step = waiting.pop()
        key = path[step] if step < len(path) else None
        if isinstance(value, list):
            if key is not None and is_index(key):
                value, step = value[int(key) : int(key) + 1], step + 1
            waiting += zip(reversed(value), repeat(step))
        elif key is not None:
            if isinstance(value, dict):
                waiting.append((value.get(key), step + 1))
        elif isinstance(value, bool):
            texts.append(str(value).lower())
        elif value or value == "":
            texts.append(value)
    return texts


def _join(values: list[Any], joiner: str) -> str | None:
    texts = [value for value in values if isinstance(value, str)]
    return joiner.join(texts) if texts else None


def _parse_regular(decoder: Any, lines: list[str]) -> list[Any] | None:
    """Parse lines that each hold exactly one JSON value, in a fast loop that runs in C. Returns
    None if any line is blank, invalid or has more than its value."""
    try:
        found = list(map(decoder.scan_once, lines, repeat(0)))  # which ends at a line without one
    except ValueError, RecursionError:
        return None
    is_regular = len(found) == len(lines) and sum(map(itemgetter(1), found)) == sum(map(len, lines))
    return list(map(itemgetter(0), found)) if is_regular else None


def _check_not_document(document: Document, first_line: str) -> None:
    """Raise UsageError if a first line that is not valid JSON looks like the start of a multi-line
    array or document, which needs `records = "json"`."""
    if first_line in ("[", "{") or re.fullmatch(r"\[\s*\{(.*,)?", first_line):
        what = "array" if first_line[0] == "[" else "document"
        raise UsageError(
            f'{document.path} is a JSON {what}, not JSON lines; read it with records = "json".'
        )


def _lines(block: Block) -> list[str]:
    return split_lines(block.data.decode("utf-8", "replace"))
