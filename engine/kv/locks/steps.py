"""Instructions that the lock protocol yields to its driver, which does the I/O."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from engine.kv.client.operations import PreparedRequest
from engine.record import Record


class Run(Record):
    """Instruction to run `request`, with `seconds` as its timeout, or with None the store's
    timeout."""

    request: PreparedRequest
    seconds: float | None = None


class AwaitDeletion(Record):
    """Instruction to watch `key` after the revision `after`, for at most `seconds`. The result is
    None if the key has changed, and otherwise the revision from which to keep watching."""

    key: bytes
    after: int
    seconds: float


type Steps[T] = Generator[Run | AwaitDeletion, Any, T]
"""Type of a generator that implements an operation of a lock without I/O. It yields `Run` and
`AwaitDeletion` instructions. The driver sends back each result, or throws the EngineError into it.
"""
