"""Collects the store's responses to the requests that one Redis command has made."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import msgpack  # type: ignore[import-untyped]

from engine.redis.internal_errors import report_exception
from engine.redis.replies import EncodedReply

ResponsesCallback = Callable[[list[Any] | EncodedReply], None]
"""Callback that receives the list of the store's responses to a command's requests, or an error
reply instead."""


class ResponseReceiver(Protocol):
    """Interface of an object that has sent requests to the store. It receives each response, packed
    as msgpack, or an error reply."""

    def on_response(self, raw: bytes, /) -> None: ...
    def on_error(self, reply: EncodedReply, /) -> None: ...


class PendingCommand:
    """Collector of the store's responses to the requests that one Redis command has made. `on_done`
    is called once with all of them, or with an error reply."""

    __slots__ = ("expected", "on_done", "responses")

    def __init__(self, expected: int, on_done: ResponsesCallback) -> None:
        self.expected, self.on_done = expected, on_done
        self.responses: list[Any] = []

    def on_response(self, raw: bytes) -> None:
        self.responses.append(msgpack.unpackb(raw, use_list=False))
        if len(self.responses) == self.expected:
            try:
                self.on_done(self.responses)
            except Exception:
                self.on_done(report_exception())

    def on_error(self, reply: EncodedReply) -> None:
        if len(self.responses) < self.expected:
            self.expected = 0
            self.on_done(reply)
