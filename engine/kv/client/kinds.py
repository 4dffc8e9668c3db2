"""Tells strings from Redis containers (hashes, lists, sets, sorted sets, streams) in what a client
reads, and defines the error `WrongKind`."""

from __future__ import annotations

from typing import Any

from engine.errors import RefusedError
from engine.kv.containers import KIND_NAMES, KIND_SHIFT, STRING, VERSION_MASK
from engine.kv.containers import NoValue as NoValue


class WrongKind(RefusedError):
    """The `key` holds another `kind` of data than the request needs; nothing was done.

    `get`, `get_many`, `append` and `cas` raise it for a container (a Redis hash, list, set, sorted
    set or stream), and `members` raises it for a string. In a transaction, a container compares
    unequal to every value, and a `get` of it is answered with the code `commands.WRONG_KIND`.
    """

    def __init__(self, key: bytes, kind: str) -> None:
        super().__init__(key, kind)
        self.key, self.kind = key, kind

    def __str__(self) -> str:
        advice = "`get`" if self.kind == "string" else "`Store.members` or `engine kv get`"
        return f"The key {key_text(self.key)} holds a {self.kind}: read it with {advice}."


def key_text(key: bytes) -> str:
    """Return the beginning of a key in quotes, for a message."""
    return repr(key[:100].decode("utf-8", "backslashreplace"))


def kind_of(value: bytes) -> str:
    """Return the kind of a key, such as "string" or "hash", given the value that a read has
    returned for it."""
    return value.kind if type(value) is NoValue else KIND_NAMES[STRING]


def with_kind(fields: tuple[Any, ...], value_at: int, version_at: int) -> tuple[Any, ...]:
    """Convert the fields of a key or an event from the wire format to what programs see. For a
    container, the kind is moved from the top byte of the version into a `NoValue`, which replaces
    the value. `value_at` and `version_at` are the positions of those two fields."""
    version = fields[version_at]
    if version <= VERSION_MASK:
        return fields
    changed, value = list(fields), NoValue()
    value.kind = KIND_NAMES[version >> KIND_SHIFT]
    changed[value_at], changed[version_at] = value, version & VERSION_MASK
    return tuple(changed)
