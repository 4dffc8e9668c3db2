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
    """Return the fields for the value of a row or an event; a container has a kind instead."""
    kind = getattr(value, "kind", None)
    return {"value": None, "kind": kind} if kind else {"value": bytes_to_json(value)}


def bytes_from_json(value: Any) -> bytes:
    """Return the bytes of a key or value. Raises ValueError, whose text follows its name."""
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
    except (TypeError, ValueError):
        raise ValueError("is not valid base64") from None
