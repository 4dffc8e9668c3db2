"""Messages of clients whose keys have the role `reader`."""

from __future__ import annotations

from engine.record import Record

READER = "reader"
READ_ONLY_KEY = "this key has the role reader, so it may only read"
"""Reason with which a server refuses other requests."""


class FromReader(Record):
    """Message of a reader, as a listener delivers it. It is wrapped and never batched, so code that
    handles the messages of other clients cannot carry it out by mistake."""

    message: object
