"""Format of `engine kv export` and `import`: JSON lines, with one object for each key.

    {"key": "greeting", "value": "hello"}
    {"key": "alive/a", "value": {"base64": "/w=="}, "lease": 7, "ttl": 28.5}

`ttl` is the remaining time in seconds. Keys with the same `lease` share one; the number has no
other meaning. A line may also be the output of `engine kv get --json` or `range --json`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

from engine.bounded_input import parse_json
from engine.errors import UsageError
from engine.kv.client.json_bytes import bytes_from_json, bytes_to_json
from engine.kv.client.operations import LEASE_SECONDS_MAX
from engine.record import Record

_FIELDS = {"key", "value", "lease", "ttl", "created", "modified", "version", "error"}
"""Fields of a record. The last four are those of `get --json`, and are not imported."""
_encode = json.JSONEncoder(ensure_ascii=False).encode


class KeyRecord(Record):
    """Key and its value. `ttl` is 0 for a permanent key; `lease` is 0 unless it may be shared."""

    key: bytes
    value: bytes
    lease: int = 0
    ttl: float = 0.0


def format_records(records: Iterable[KeyRecord]) -> bytes:
    """Return the lines of these records, in UTF-8."""
    lines = []
    for key, value, lease, ttl in records:
        expiry = f', "lease": {lease}, "ttl": {ttl}' if ttl else ""
        key_text, value_text = _encode(bytes_to_json(key)), _encode(bytes_to_json(value))
        lines.append(f'{{"key": {key_text}, "value": {value_text}{expiry}}}\n')
    return "".join(lines).encode()


def parse_records(lines: Iterable[str], name: str) -> Iterator[tuple[int, KeyRecord]]:
    """Yield each record of the file `name` with the number of its line. Raises UsageError."""
    for number, line in enumerate(lines, 1):
        if not line or line.isspace():
            continue
        try:
            for fields in _objects_of(line):
                yield number, _parse_record(fields)
        except ValueError as error:
            raise UsageError(f"{name}, line {number}: {error}.") from None


def _objects_of(line: str) -> list[Any]:
    """Return the object in a line, or those of `range --json`. Raises ValueError."""
    try:
        document = parse_json(line)
    except json.JSONDecodeError as error:
        raise ValueError(
            f"not valid JSON at column {error.pos + 1} ({error.msg.removesuffix(' at')}); each "
            "line must be one complete object"
        ) from None
    if isinstance(document, dict):
        if document.get("error"):
            raise ValueError(
                f"a failed command has left its error here: {document['error']!r:.200}"
            )
        if isinstance(document.get("keys"), list):
            return list(document["keys"])
    return [document]


def _parse_record(fields: Any) -> KeyRecord:
    if not isinstance(fields, dict):
        raise ValueError('a record must be an object, such as {"key": "k", "value": "v"}')
    if not fields.keys() <= _FIELDS:
        unknown = min(fields.keys() - _FIELDS)
        raise ValueError(f"unknown field {unknown!r:.60}; a record has key, value, ttl and lease")
    key, value = _parse_bytes(fields, "key"), _parse_bytes(fields, "value")
    lease, ttl = fields.get("lease"), fields.get("ttl")
    if lease is not None and (type(lease) is not int or lease < 0):
        raise ValueError('"lease" must be a whole number, 0 or more')
    if ttl is None:
        if lease:
            raise ValueError(
                f'the key {key[:60].decode(errors="replace")!r} has a lease but no "ttl", and '
                "would become permanent; `engine kv export` writes the remaining time"
            )
        return KeyRecord(key, value)
    if type(ttl) not in (int, float) or not 0 < ttl <= LEASE_SECONDS_MAX:
        raise ValueError(f'"ttl" must be a positive number of seconds, at most {LEASE_SECONDS_MAX}')
    return KeyRecord(key, value, lease or 0, ttl)


def _parse_bytes(fields: dict[str, Any], name: str) -> bytes:
    if name not in fields:
        raise ValueError(f'"{name}" is missing')
    try:
        return bytes_from_json(fields[name])
    except ValueError as error:
        raise ValueError(f'"{name}" {error}') from None
