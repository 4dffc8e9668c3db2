"""Keys and values in JSON: UTF-8 text is a string, and other data is `{"base64": "…"}`."""

from __future__ import annotations

from typing import Any


def bytes_to_json(data: bytes) -> str | dict[str, str]:
    """Return text as a string, and other data as base64 in an object."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        from base64 import b64encode

        return {"base64": b64encode(data).decode()}


def value_to_json(value: bytes) -> dict[str, object]:
    """Return the JSON fields for the value of a key or an event: {"value": …}, or for a Redis
    container {"value": None, "kind": …}."""
    kind = getattr(value, "kind", None)
    return {"value": None, "kind": kind} if kind else {"value": bytes_to_json(value)}


def bytes_from_json(value: Any) -> bytes:
    """Decode a key or value that JSON gives as a string or as {"base64": "…"}. Raises ValueError
    with a text such as "is not valid base64", before which the caller puts the field's name."""
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise ValueError('is not valid Unicode; write other data as {"base64": "…"}') from None
    if not isinstance(value, dict) or value.keys() != {"base64"}:
        raise ValueError('must be a string or {"base64": "…"}')
    from base64 import b64decode

    try:
        return b64decode(value["base64"], validate=True)
    except TypeError, ValueError:
        raise ValueError("is not valid base64") from None
