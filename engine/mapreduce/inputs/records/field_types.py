"""Describes the fields of a record and their types, for messages about `--field`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from engine.mapreduce.inputs.blocks import Block, Reading
from engine.mapreduce.inputs.file_types import FLAGS_THAT_LEAVE_OUT, UnreadableFile
from engine.mapreduce.inputs.partition_paths import partitions_of
from engine.mapreduce.inputs.records.field_reader import (
    TEXT_TYPE,
    field_names,
    field_path,
    is_index,
)
from engine.terminal import quote

_TOKEN = re.compile(r'"((?:[^"\\]++|\\.?)*+)(?:"\s*+(:)?|\Z)|[\[\]{}]|[\w.+-]+', re.DOTALL)
_TYPES = {"[": "a list", "{": "an object", "n": "null", "t": "a boolean", "f": "a boolean"}
_BYTES_MAX = 1 << 20
_DEPTH_MAX = 20
_LISTED_MAX = 12


def check_columns(
    reading: Reading, path: str, has: Callable[[str], bool], types: dict[str, str]
) -> None:
    """Raise UnreadableFile if a table has none of the columns of `--field`, or lacks that of
    `--by`. `has` tests for a column, and `types` describes the table for the message."""
    partitions = dict.fromkeys(partitions_of(path), TEXT_TYPE)
    for flag, option in (("--field", reading.field), ("--by", reading.group_field)):
        names = field_names(option)
        if option and not any(name in partitions or has(name) for name in names):
            reason = f"no column {' or '.join(map(repr, names))}"
            found = describe_types(partitions | types, names)
            message = (
                f"{path} has {reason} that can be read: it has {found}; correct {flag}, or leave "
                f"the file out with {FLAGS_THAT_LEAVE_OUT}."
            )
            raise UnreadableFile(message, reason, name=path)


def describe_record(reader: Any, block: Block, position: int, names: Sequence[str]) -> str:
    """Describe the record at `position` for a message about the missing fields `names`: list the
    fields that it does have."""
    partitions = dict.fromkeys(partitions_of(block.document.path), TEXT_TYPE)
    own = reader.field_types(block, position)
    return describe_types(own | {n: t for n, t in partitions.items() if n not in own}, names)


def describe_types(types: dict[str, str], names: Sequence[str] = ()) -> str:
    """Describe a record's fields for a message, as in "a number in 'id' and text in 'body',
    'title'".

    Fields that are not text are mentioned only if `names` asks for them. Among the text fields,
    those that resemble `names` come first.
    """
    paths = [".".join(key for key in field_path(name) if not is_index(key)) for name in names]
    wanted = [name if name in types else path for name, path in zip(names, paths, strict=True)]
    alike = tuple(name.casefold() for name in wanted)
    texts = [path for path, kind in types.items() if kind == TEXT_TYPE]
    texts.sort(key=lambda path: not path.strip().casefold().startswith(alike))
    listed = ", ".join(f"{_quoted(path):.80}" for path in texts[:_LISTED_MAX])
    if len(texts) > _LISTED_MAX:
        listed += ", …"
    named = (path for path, kind in types.items() if kind != TEXT_TYPE and path.casefold() in alike)
    parts = [f"{types[path]} in {path!r}" for path in named]
    parts.append(f"text in {listed}" if texts else "no text")
    return " and ".join(parts)


def _quoted(path: str) -> str:
    """Return a field's name quoted for a shell, with quotes even if it needs none."""
    return f"'{path}'" if quote(path) == path else quote(path)


def json_types(data: bytes) -> dict[str, str]:
    """Return the type of each field of a JSON record, by dotted path. Text fields come first, the
    longest first. The JSON may be truncated."""
    types: dict[str, str] = {}
    lengths: Counter[str] = Counter()
    containers: list[str] = []
    """The paths of the arrays and objects that are open. An item of an array has the same path as
    the array."""
    path = ""
    for token in _TOKEN.finditer(data[:_BYTES_MAX].decode("utf-8", "replace")):
        first = token[0][0]
        if token[2]:
            path = f"{containers[-1] if containers else ''}.{_unescaped(token[1][:100])}"
        elif first == '"':
            lengths[path] += len(token[1])
        elif first in "]}":
            path = containers.pop() if containers else ""
        else:
            name = _TYPES.get(first, "a number")
            if types.setdefault(path, name) == "a list" and first == "{":
                types[path] = "a list of objects"
            if first in "[{":
                containers.append(path)
            if len(containers) > _DEPTH_MAX:
                break
    found = {path: TEXT_TYPE for path, _ in lengths.most_common()}
    found |= {path: name for path, name in types.items() if path not in found}
    return {path[1:] or ".": name for path, name in found.items()}


def _unescaped(key: str) -> str:
    return re.sub(r"\\u([0-9a-fA-F]{4})", lambda found: chr(int(found[1], 16)), key)
