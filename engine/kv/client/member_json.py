"""Members of containers in JSON, for `engine kv get --json` and exports::

    kind     an item of "members"
    hash     [field, value]
    list     element
    set      member
    zset     [member, score]           the score is a number, "inf" or "-inf"
    stream   [id, [field, value, …]]   the id is "MILLISECONDS-SEQUENCE"

A stream also has "stream": {"last_id": id, "entries_added": number, "max_deleted_id": id}. Its
consumer groups are in three further lists, with Unix times in milliseconds::

    groups      [group, last delivered id, entries read or null]
    consumers   [group, consumer, time last seen]
    pending     [group, id, consumer, time of the last delivery, deliveries]
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from math import isinf, isnan
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import containers
from engine.kv.client import consumer_groups
from engine.kv.client.consumer_groups import Consumer, Group, Pending
from engine.kv.client.json_bytes import bytes_from_json, bytes_to_json
from engine.kv.client.members import (
    STREAM_ID,
    Rows,
    format_stream_id,
    list_row,
    scores,
    stream_entries,
)
from engine.kv.commands import INTEGER_MAX
from engine.kv.containers import STREAM_HEAD, UNKNOWN_READ_COUNT

_STREAM_FORM = '{"last_id": "1-0", "entries_added": 1, "max_deleted_id": "0-0"}'


def members_to_json(kind: str, rows: Rows) -> dict[str, Any]:
    """Convert the stored rows of a container to JSON fields: "kind", "members", and for a stream
    also its head and consumer groups."""
    fields: dict[str, Any] = {"kind": kind}
    if b"" in rows and kind == "stream":
        last, added, deleted = STREAM_HEAD.unpack(rows[b""])
        last, deleted = format_stream_id(last), format_stream_id(deleted)
        fields["stream"] = {"last_id": last, "entries_added": added, "max_deleted_id": deleted}
    fields["members"] = _FORMATTERS[kind](rows)
    return fields | _groups_to_json(rows) if kind == "stream" else fields


def _groups_to_json(rows: Rows) -> dict[str, Any]:
    text, id_text = bytes_to_json, format_stream_id
    lists = {
        "groups": [
            [text(name), id_text(last_id), None if read == UNKNOWN_READ_COUNT else read]
            for name, last_id, read in consumer_groups.groups_in(rows)
        ],
        "consumers": [
            [text(group), text(name), seen]
            for group, name, seen in consumer_groups.consumers_in(rows)
        ],
        "pending": [
            [text(group), id_text(entry_id), text(consumer), delivered, deliveries]
            for group, entry_id, delivered, deliveries, consumer in consumer_groups.pending_in(rows)
        ],
    }
    return {name: items for name, items in lists.items() if items}


_FORMATTERS: Mapping[str, Callable[[Rows], list[Any]]] = {
    "hash": lambda rows: [[bytes_to_json(row), bytes_to_json(rows[row])] for row in rows],
    "list": lambda rows: list(map(bytes_to_json, rows.values())),
    "set": lambda rows: list(map(bytes_to_json, rows)),
    "zset": lambda rows: [
        [bytes_to_json(member), str(score) if isinf(score) else score]
        for member, score in scores(rows).items()
    ],
    "stream": lambda rows: [
        [name, list(map(bytes_to_json, fields))] for name, fields in stream_entries(rows)
    ],
}


# --- parsing --------------------------------------------------------------------------------------


def add_members(rows: Rows, fields: Mapping[str, Any]) -> None:
    """Parse the members in one JSON line of a container, and add them to `rows`, which holds those
    of its earlier lines. Raises ValueError."""
    kind, members = fields["kind"], fields.get("members")
    if not isinstance(kind, str) or kind not in _PARSERS:
        raise ValueError(f'"kind" must be one of {", ".join(_PARSERS)}')
    if not isinstance(members, list):
        raise ValueError(f'the {kind} has no list of "members"; `engine kv export` writes them')
    if kind == "stream" and not rows:
        rows[b""] = _stream_head(fields.get("stream"))
    parse, form = _PARSERS[kind]
    for position, member in enumerate(members, 1):
        try:
            row, value = parse(member, rows)
        except ValueError, OverflowError:
            raise ValueError(f"member {position} of the {kind} must be {form}") from None
        rows[row] = value
    if not rows:
        raise ValueError(f"a {kind} must have a member")
    for name in GROUP_FIELDS.keys() & fields.keys():
        if kind != "stream":
            raise ValueError(f'only a stream has "{name}"')
        parse_item, form = GROUP_FIELDS[name]
        try:
            rows.update([parse_item(*_list(item)).row() for item in _list(fields[name])])
        except ValueError, OverflowError, TypeError:
            raise ValueError(f'"{name}" must be a list of {form}') from None


def _list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise ValueError(value)
    return value


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= INTEGER_MAX:
        raise ValueError(value)
    return value


def _pair(member: Any) -> list[Any]:
    if len(pair := _list(member)) != 2:
        raise ValueError(member)
    return pair


def _hash_row(member: Any, _: Rows) -> tuple[bytes, bytes]:
    field, value = map(bytes_from_json, _pair(member))
    return field, value


def _list_row(member: Any, rows: Rows) -> tuple[bytes, bytes]:
    return list_row(len(rows)), bytes_from_json(member)


def _sorted_set_row(member: Any, _: Rows) -> tuple[bytes, bytes]:
    name, score = _pair(member)
    if score not in ("inf", "-inf") and (type(score) not in (int, float) or isnan(score)):
        raise ValueError(score)
    return containers.BY_MEMBER + bytes_from_json(name), containers.pack_score(float(score))


def _stream_row(member: Any, rows: Rows) -> tuple[bytes, bytes]:
    name, fields = _pair(member)
    row = _stream_id(name)
    if not isinstance(fields, list) or not fields or len(fields) % 2:
        raise ValueError(fields)
    if not any(row) or row > STREAM_HEAD.unpack(rows[b""])[0]:
        raise ValueError(name)
    return row, msgpack.packb(list(map(bytes_from_json, fields)))


def _stream_id(text: Any) -> bytes:
    if not isinstance(text, str) or not re.fullmatch(r"[0-9]{1,20}-[0-9]{1,20}", text):
        raise ValueError(text)
    return b"".join([int(part).to_bytes(STREAM_ID.size // 2) for part in text.split("-")])


def _stream_head(head: Any) -> bytes:
    try:
        last, deleted = _stream_id(head["last_id"]), _stream_id(head["max_deleted_id"])
        return STREAM_HEAD.pack(last, _number(head["entries_added"]), deleted)
    except ValueError, OverflowError, TypeError, KeyError:
        raise ValueError(f'"stream" must be an object like {_STREAM_FORM}') from None


def _group(name: Any, last_id: Any, read: Any) -> Group:
    count = UNKNOWN_READ_COUNT if read is None else _number(read)
    return Group(bytes_from_json(name), _stream_id(last_id), count)


def _consumer(group: Any, name: Any, seen: Any) -> Consumer:
    return Consumer(bytes_from_json(group), bytes_from_json(name), _number(seen))


def _pending(group: Any, entry_id: Any, consumer: Any, delivered: Any, deliveries: Any) -> Pending:
    group, consumer = bytes_from_json(group), bytes_from_json(consumer)
    return Pending(group, _stream_id(entry_id), _number(delivered), _number(deliveries), consumer)


_TEXT = 'a string or {"base64": "…"}'
_PARSERS: Mapping[str, tuple[Callable[[Any, Rows], tuple[bytes, bytes]], str]] = {
    "hash": (_hash_row, f"[FIELD, VALUE], each {_TEXT}"),
    "list": (_list_row, _TEXT),
    "set": (lambda member, _: (bytes_from_json(member), b""), _TEXT),
    "zset": (_sorted_set_row, '[MEMBER, SCORE], with a number, "inf" or "-inf"'),
    "stream": (_stream_row, '[ID, [FIELD, VALUE, …]], with an ID from "0-1" to "last_id"'),
}
"""For each kind of container: the function that parses one member from JSON, and a description of
the expected form for error messages."""
GROUP_FIELDS: Mapping[str, tuple[Callable[..., Group | Consumer | Pending], str]] = {
    "groups": (_group, "[GROUP, ID, ENTRIES_READ or null]"),
    "consumers": (_consumer, "[GROUP, CONSUMER, MILLISECONDS]"),
    "pending": (_pending, "[GROUP, ID, CONSUMER, MILLISECONDS, DELIVERIES]"),
}
"""For each JSON list about a stream's consumer groups: the function that parses one item, and a
description of the expected form for error messages."""
