"""Values of a replicated class as JSON, for histories and `--json`.

None, booleans, numbers, strings, lists, and dicts with string keys are written as plain JSON. Any
other value becomes `{"$python": its repr, "$base64": its encoding}`. The repr is only for human
readers.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from math import isfinite
from typing import Any

from engine.replicated.values import ATOMS, EXTENDED, ValueCodec

ENCODED = "$base64"
REPR_CHARS_MAX = 200


def to_json(codec: ValueCodec, value: Any) -> Any:
    """Convert a value into a form that `json` can write and `from_json` can restore. Raises
    UnsupportedValue."""
    if type(value) not in ATOMS and (data := codec.pack(value)).startswith(EXTENDED):
        # JSON and `repr` would repeat its shared objects, or exceed the limit of recursion.
        return {"$python": f"<{type(value).__name__}>", ENCODED: b64encode(data).decode()}
    return _to_json(codec, value)


def _to_json(codec: ValueCodec, value: Any) -> Any:
    kind = type(value)
    if value is None or kind in (bool, str) or (kind is float and isfinite(value)):
        return value
    if kind is int and value.bit_length() < 4096:  # Python refuses to print very long ones
        return value
    if kind is list:
        return [_to_json(codec, item) for item in value]
    if kind is dict and all(type(key) is str and key[:1] != "$" for key in value):
        return {key: _to_json(codec, item) for key, item in value.items()}
    return {"$python": short_repr(value), ENCODED: b64encode(codec.pack(value)).decode()}


def from_json(codec: ValueCodec, value: Any) -> Any:
    """Restore a value that `to_json` has converted. Raises UnsupportedValue, ValueError or
    TypeError."""
    if type(value) is list:
        return [from_json(codec, item) for item in value]
    if type(value) is not dict:
        return value
    if ENCODED in value:
        return codec.unpack(b64decode(value[ENCODED], validate=True))
    return {key: from_json(codec, item) for key, item in value.items()}


def short_repr(value: Any) -> str:
    """Return the beginning of a value's `repr`."""
    try:
        return repr(value)[:REPR_CHARS_MAX]
    except Exception:  # the user's own `__repr__`, or an integer of thousands of digits
        return f"<{type(value).__name__}>"
