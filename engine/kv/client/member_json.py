"""Members of containers in JSON, for `engine kv get --json` and exports::

    kind     an item of "members"
    hash     [field, value]
    list     element
    set      member
    zset     [member, score]           the score is a number, "inf" or "-inf"
    stream   [id, [field, value, …]]   the id is "MILLISECONDS-SEQUENCE"

A stream also has "stream": {"last_id": id, "entries_added": number, "max_deleted_id": id}.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from math import isinf, isnan
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import containers
from engine.kv.client.json_bytes import bytes_from_json, bytes_to_json
from engine.kv.client.members import STREAM_ID, Rows, format_stream_id, scores, stream_entries
from engine.kv.containers import STREAM_HEAD

_STREAM_FORM = '{"last_id": "1-0", "entries_added": 1, "max_deleted_id": "0-0"}'


def members_to_json(kind: str, rows: Rows) -> dict[str, Any]:
    """Return the fields of an object that has these rows."""
    fields: dict[str, Any] = {"kind": kind}
    if b"" in rows and kind == "stream":
        last, added, deleted = STREAM_HEAD.unpack(rows[b""])
        last, deleted = format_stream_id(last), format_stream_id(deleted)
        fields["stream"] = {"last_id": last, "entries_added": added, "max_deleted_id": deleted}
    return fields | {"members": _FORMATTERS[kind](rows)}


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
    """Add the members of an object to the rows of its earlier parts. Raises ValueError."""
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
        except (ValueError, OverflowError):
            raise ValueError(f"member {position} of the {kind} must be {form}") from None
        rows[row] = value
    if not rows:
        raise ValueError(f"a {kind} must have a member")


def _pair(member: Any) -> list[Any]:
    if not isinstance(member, list) or len(member) != 2:
        raise ValueError(member)
    return member


def _hash_row(member: Any, _: Rows) -> tuple[bytes, bytes]:
    field, value = map(bytes_from_json, _pair(member))
    return field, value


def _list_row(member: Any, rows: Rows) -> tuple[bytes, bytes]:
    position = containers.FIRST_POSITION + len(rows) * containers.POSITION_STEP
    return position.to_bytes(8), bytes_from_json(member)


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
        if type(added := head["entries_added"]) is int and 0 <= added < 1 << 63:
            return STREAM_HEAD.pack(last, added, deleted)
    except (ValueError, OverflowError, TypeError, KeyError):
        pass
    raise ValueError(f'"stream" must be an object like {_STREAM_FORM}')


_TEXT = 'a string or {"base64": "…"}'
_PARSERS: Mapping[str, tuple[Callable[[Any, Rows], tuple[bytes, bytes]], str]] = {
    "hash": (_hash_row, f"[FIELD, VALUE], each {_TEXT}"),
    "list": (_list_row, _TEXT),
    "set": (lambda member, _: (bytes_from_json(member), b""), _TEXT),
    "zset": (_sorted_set_row, '[MEMBER, SCORE], with a number, "inf" or "-inf"'),
    "stream": (_stream_row, '[ID, [FIELD, VALUE, …]], with an ID from "0-1" to "last_id"'),
}
"""Parser of a member of each kind, and the form that it accepts."""
