"""Format of `engine kv export` and `import`: JSON lines, with one object for each key.

    {"key": "greeting", "value": "hello"}
    {"key": "alive/a", "value": {"base64": "/w=="}, "lease": 7, "ttl": 28.5}

`ttl` is the remaining time in seconds. Keys with the same `lease` share one; the number has no
other meaning. A key that expires at a Unix time also has `expires_at_ms`, and an import then
ignores its `ttl` and `lease`. A line may also be the output of `engine kv get --json` or `range
--json`.

A container has the fields of `engine.kv.client.member_json` instead of a value. It never shares a
lease. A large one takes consecutive lines, which differ only in `part` and their members::

    {"key": "tags", "kind": "set", "members": ["a", "b"], "expires_at_ms": 1900000000000}
    {"key": "jobs", "kind": "list", "members": ["a", …], "part": 1, "parts": 2}
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

from engine.bounded_input import parse_json
from engine.errors import UsageError
from engine.kv.client.consumer_groups import check_references
from engine.kv.client.json_bytes import bytes_from_json, bytes_to_json
from engine.kv.client.kinds import key_text
from engine.kv.client.member_json import GROUP_FIELDS, add_members, members_to_json
from engine.kv.client.members import Rows
from engine.kv.client.operations import LEASE_SECONDS_MAX
from engine.kv.commands import INTEGER_MAX
from engine.record import Record

_FIELDS = {
    "key",
    "value",
    "lease",
    "ttl",
    "expires_at_ms",
    "created",
    "modified",
    "version",
    "error",
}
"""Fields allowed in a line of an import. `created`, `modified`, `version` and `error` appear in the
output of `get --json`, and are not imported."""
_CONTAINER_FIELDS = _FIELDS | {"kind", "members", "stream", "part", "parts", *GROUP_FIELDS}
PART_ROWS, PART_BYTES = 5000, 1 << 19
"""Number of stored members, and their bytes, at which a large Redis container (hash, list, …)
continues in another line of an export or another request of an import."""
_encode = json.JSONEncoder(ensure_ascii=False).encode


class KeyRecord(Record):
    """One key of an export or import, with its value and its expiry.

    It expires at the Unix time `expires_at` in milliseconds, or else after `ttl` seconds, or never
    if both are 0. Records with the same nonzero `lease` share a lease. A container has `rows`
    instead of a value.
    """

    key: bytes
    value: bytes
    lease: int = 0
    ttl: float = 0.0
    kind: str = "string"
    rows: Rows | None = None
    expires_at: int = 0


def split_rows(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[Rows]:
    """Split a container's (row, value) pairs into dicts of at most `PART_ROWS` rows and about
    `PART_BYTES` bytes."""
    part: Rows = {}
    size = 0
    for row, value in rows:
        part[row] = value
        size += len(row) + len(value)
        if size >= PART_BYTES or len(part) >= PART_ROWS:
            yield part
            part, size = {}, 0
    if part:
        yield part


def format_records(records: Iterable[KeyRecord]) -> bytes:
    """Format records as the JSON lines of an export, encoded in UTF-8."""
    lines: list[str] = []
    for key, value, lease, ttl, kind, rows, expires_at in records:
        if rows is not None:
            lines += _container_lines(key, kind, rows, ttl, expires_at)
            continue
        expiry = f', "lease": {lease}, "ttl": {ttl}' if ttl else ""
        if expires_at:
            expiry += f', "expires_at_ms": {expires_at}'
        key_json, value_json = _encode(bytes_to_json(key)), _encode(bytes_to_json(value))
        lines.append(f'{{"key": {key_json}, "value": {value_json}{expiry}}}\n')
    return "".join(lines).encode()


def _container_lines(key: bytes, kind: str, rows: Rows, ttl: float, at: int) -> Iterator[str]:
    expiry: dict[str, float] = {}
    if at:
        expiry["expires_at_ms"] = at
    elif ttl:
        expiry["ttl"] = ttl
    parts = list(split_rows(rows.items()))
    for number, part in enumerate(parts, 1):
        fields = {"key": bytes_to_json(key), **members_to_json(kind, part), **expiry}
        if len(parts) > 1:
            fields |= {"part": number, "parts": len(parts)}
        yield _encode(fields) + "\n"


def parse_records(lines: Iterable[str], name: str) -> Iterator[tuple[int, KeyRecord]]:
    """Yield each record of the file `name` with the number of its line. Raises UsageError."""
    number, container = 0, None
    try:
        for number, line in enumerate(lines, 1):
            if not line or line.isspace():
                continue
            for fields in _objects_of(line):
                if container is None and not (isinstance(fields, dict) and "kind" in fields):
                    yield number, _parse_record(fields)
                    continue
                container = container or _Parts(fields)
                if container.add(fields):
                    yield number, container.record
                    container = None
        if container is not None:
            raise container.missing_part()
    except ValueError as error:
        raise UsageError(f"{name}, line {number}: {error}.") from None


class _Parts:
    """Collects the consecutive lines of an export that make up one container. It is created from
    the `fields` of the first line. Raises ValueError."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self._count, self._next = fields.get("parts", 1), 1
        if type(self._count) is not int or self._count < 1:
            raise ValueError('"parts" must be a whole number, 1 or more')
        key = _parse_bytes(fields, "key")
        self._first = fields["key"], fields["kind"]
        self._rows: Rows = {}
        _, ttl, at = _parse_expiry(fields, key)
        self.record = KeyRecord(key, b"", 0, ttl, fields["kind"], self._rows, at)

    def add(self, fields: Any) -> bool:
        """Add the members in the next line of the container, and return whether that was its last
        line."""
        is_same = (
            isinstance(fields, dict) and (fields.get("key"), fields.get("kind")) == self._first
        )
        if not is_same or fields.get("part", 1) != self._next:
            raise self.missing_part()
        if unknown := fields.keys() - _CONTAINER_FIELDS:
            raise ValueError(
                f"unknown field {min(unknown)!r:.60}; a container has kind and members"
            )
        add_members(self._rows, fields)
        self._next += 1
        is_last: bool = self._next > self._count
        if is_last and self.record.kind == "stream":
            check_references(self._rows)
        return is_last

    def missing_part(self) -> ValueError:
        key = key_text(self.record.key)
        return ValueError(f"part {self._next} of {self._count} of the key {key} is missing")


def _objects_of(line: str) -> list[Any]:
    """Parse a line of an import, and return its records: the line's own object, or all keys if the
    line is the output of `range --json`. Raises ValueError."""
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
    lease, ttl, at = _parse_expiry(fields, key)
    return KeyRecord(key, value, lease, ttl, "string", None, at)


def _parse_expiry(fields: dict[str, Any], key: bytes) -> tuple[int, float, int]:
    """Return `lease`, `ttl` and `expires_at` of a record."""
    lease, ttl, at = fields.get("lease"), fields.get("ttl"), fields.get("expires_at_ms")
    if at is not None:
        if type(at) is not int or not 0 < at <= INTEGER_MAX:
            raise ValueError('"expires_at_ms" must be a Unix time in milliseconds')
        return 0, 0.0, at
    if lease is not None and (type(lease) is not int or lease < 0):
        raise ValueError('"lease" must be a whole number, 0 or more')
    if ttl is None:
        if lease:
            raise ValueError(
                f'the key {key[:60].decode(errors="replace")!r} has a lease but no "ttl", and '
                "would become permanent; `engine kv export` writes the remaining time"
            )
        return 0, 0.0, 0
    if type(ttl) not in (int, float) or not 0 < ttl <= LEASE_SECONDS_MAX:
        raise ValueError(f'"ttl" must be a positive number of seconds, at most {LEASE_SECONDS_MAX}')
    return lease or 0, ttl, 0


def _parse_bytes(fields: dict[str, Any], name: str) -> bytes:
    if name not in fields:
        raise ValueError(f'"{name}" is missing')
    try:
        return bytes_from_json(fields[name])
    except ValueError as error:
        raise ValueError(f'"{name}" {error}') from None
