"""Small JSON encoder that writes the same text as `json.dumps`, without importing `json`.

Importing `json`, and with it `re` and `enum`, would add a tenth to the time of a small job, which
never needs to parse JSON. Strings are quoted by the same C functions that `json` uses.
"""

from __future__ import annotations

from _json import encode_basestring, encode_basestring_ascii

from engine.static_typing import Any, Callable

_CONSTANTS = {None: "null", True: "true", False: "false"}
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


class Encoded(str):
    """A string that already is JSON. `json_text` inserts it unchanged instead of quoting it."""

    __slots__ = ()


def json_text(value: Any, *, indent: int = 0, ensure_ascii: bool = True) -> str:
    """Return a value as JSON, on one line unless `indent` is given. Raises TypeError for types that
    JSON lacks, and for keys that are not strings."""
    quote = encode_basestring_ascii if ensure_ascii else encode_basestring
    return _encode(value, quote, "\n" if indent else "", " " * indent)


def _encode(value: Any, quote: Callable[[str], str], margin: str, step: str) -> str:
    if isinstance(value, str):
        return value if type(value) is Encoded else quote(value)
    if value is None or isinstance(value, bool):
        return _CONSTANTS[value]
    if isinstance(value, int):
        return int.__repr__(value)
    if isinstance(value, float):
        text = float.__repr__(value)
        return _NOT_FINITE.get(text, text)
    inner = margin + step
    if isinstance(value, dict):
        brackets = "{}"
        items = [f"{quote(key)}: {_encode(one, quote, inner, step)}" for key, one in value.items()]
    elif isinstance(value, list | tuple):
        brackets = "[]"
        items = [_encode(one, quote, inner, step) for one in value]
    else:
        raise TypeError(f"{type(value).__name__} has no JSON form")
    if not items:
        return brackets
    return f"{brackets[0]}{inner}{(',' + (inner or ' ')).join(items)}{margin}{brackets[1]}"
