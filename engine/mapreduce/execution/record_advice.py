"""Advice for errors in `map` that are probably caused by how the input was read, such as JSON that
was read as lines of text."""

from __future__ import annotations

import re
from typing import Any

from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.file_types import looks_like_json_lines
from engine.mapreduce.inputs.records.record_formats import LINES, format_advice, format_suffix

_DOCUMENTS = 'read JSON documents with records = "json"'


def record_advice(block: Block, record: Any, error: BaseException) -> str:
    """Return advice for an error that `map` has raised for a record of a block, or ""."""
    document = block.document
    if isinstance(error, KeyError) and isinstance(record, dict) and len(error.args) == 1:
        return _missing_key(block, record, error.args[0])
    if not isinstance(error, TypeError | AttributeError):
        return ""
    if document.format == "jsonl" and isinstance(record, list) and "list" in str(error):
        return f"the record is a whole JSON array; {_DOCUMENTS}"
    if document.format != LINES or not re.search(r"string indices|'str' object", str(error)):
        return ""
    if looks_like_json_lines(record.encode()):
        return 'the record is a line of text; read JSON lines with records = "jsonl"'
    if format_suffix(document.path) == ".json":
        return f"the record is a line of text; {_DOCUMENTS}"
    if document.path.lower().endswith(".zip"):
        return 'a zip file with one member is read by its own name; set records, such as "csv"'
    advice = format_advice(document.path, LINES)
    return f"the file is read as lines of text{advice}" if advice else ""


def _missing_key(block: Block, record: dict[Any, Any], key: Any) -> str:
    if not isinstance(key, str) or key in record:
        return ""
    for name in record:
        if isinstance(name, str) and _letters(name) == _letters(key) != "":
            return f"the record has {name!r:.80}"
    if block.document.format != "csv":
        return ""
    from engine.mapreduce.inputs.records.csv_layout import layout_from

    if key in layout_from(block.document.layout).names:
        return ""
    return (
        "if the keys of the record are not the names of the columns, see --csv-skip-lines, "
        "--csv-columns and --csv-delimiter"
    )


def _letters(name: str) -> str:
    return re.sub(r"[\W_]", "", name.casefold())
