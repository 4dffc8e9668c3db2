"""JSON lines: each line that is not blank is one value."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import repeat
from operator import itemgetter
from typing import Any

from engine.errors import UsageError
from engine.kernels.fields import json_field
from engine.mapreduce.inputs.blocks import Block, Extracted, OnUnreadable, RecordReader
from engine.mapreduce.inputs.records.line_records import split_lines
from engine.mapreduce.inputs.records.record_formats import format_advice

_SPACE = " \t\r"


class JsonReader(RecordReader):
    """Reader of `records = "jsonl"`."""

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the value of each line that is not blank."""
        import json

        decoder, lines = json.JSONDecoder(), _lines(block)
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
                if not records and not block.offset:
                    _check_not_document(block.document.path, text)
                value, reason = line, str(error)
                if isinstance(error, json.JSONDecodeError):
                    column = error.colno + line.index(text)
                    reason = f"{error.msg.removesuffix(' at')} at column {column}"
                advice = format_advice(block.document.path, block.document.format)
                on_unreadable(len(records), f"the line is not one JSON value: {reason}{advice}")
            records.append(value)
        return records

    def field_values(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the values at the nested keys of the field."""
        _check_not_array(block)
        unreadable: dict[int, str] = {}
        values = records = self.records(block, unreadable.__setitem__)
        for key in self.reading.field.split("."):
            values = [value.get(key) if isinstance(value, dict) else None for value in values]
        for index, reason in unreadable.items():
            values[index] = records[index]
            on_unreadable(index, reason)
        return values

    def field_text(self, block: Block, separator: bytes) -> Extracted | None:
        """Return the field as the kernel extracts it."""
        _check_not_array(block)
        return json_field(block.data, tuple(self.reading.field.split(".")), separator)

    def field_names(self, block: Block, position: int) -> Sequence[str]:
        """Return the keys of a record."""
        end = block.data.find(b"\n", position) + 1 or len(block.data)
        line = block._replace(data=block.data[position:end])
        records = self.records(line, lambda index, reason: None)
        return [name for record in records if isinstance(record, dict) for name in record]

    def position(self, block: Block, index: int) -> int:
        """Return where a record begins in its block."""
        numbers = [number for number, text in enumerate(_lines(block)) if text.strip(_SPACE)]
        return super().position(block, numbers[index])


def _parse_regular(decoder: Any, lines: list[str]) -> list[Any] | None:
    """Return the values if each line is exactly one, in a loop without Python code; else None."""
    try:
        found = list(map(decoder.scan_once, lines, repeat(0)))  # which ends at a line without one
    except (ValueError, RecursionError):
        return None
    is_regular = len(found) == len(lines) and sum(map(itemgetter(1), found)) == sum(map(len, lines))
    return list(map(itemgetter(0), found)) if is_regular else None


def _check_not_array(block: Block) -> None:
    if not block.offset and re.match(rb"(\xef\xbb\xbf)?\s*\[\s*\{", block.data):
        _check_not_document(block.document.path, "[")


def _check_not_document(path: str, first_line: str) -> None:
    """Raise UsageError if the first line, which is not a JSON value, begins one of several
    lines."""
    if first_line in ("[", "{") or re.fullmatch(r"\[\s*\{(.*,)?", first_line):
        what, selector = ("array", ".[]") if first_line[0] == "[" else ("document", ".")
        raise UsageError(
            f"{path} is a JSON {what}, not JSON lines; write one object in each line, as "
            f"""`jq -c '{selector}'` does, or read it with records = "files" and json.loads."""
        )


def _lines(block: Block) -> list[str]:
    return split_lines(block.data.decode("utf-8", "replace"))
