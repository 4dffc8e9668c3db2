"""Interface of a *sink*: an `--out` that is not a local directory, but a store or a URL."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from engine.mapreduce.request import Request
from engine.record import Record


class SinkState(Record):
    """State of a sink: its manifest, and whether it has data."""

    manifest: dict[str, Any] | None = None
    """Manifest of the last job that has written to the destination, or has begun to."""
    complete: bool = False
    has_data: bool = False


class Sink(Protocol):
    """Destination that receives a finished output from a local directory."""

    name: str
    """URL for messages, without credentials."""
    identity: str
    """Canonical form of the URL, which is equal for all spellings of this destination."""

    def prepare(self, request: Request) -> Request:
        """Return the request with the format that the sink takes. Raises UsageError."""

    def inspect(self) -> SinkState:
        """Read the destination's manifest, and see whether it has data. Raises RefusedError if the
        job must not write there even with `--force`."""

    def load(self, folder: str, manifest: dict[str, Any]) -> None:
        """Replace what `inspect` has found by the output in `folder`, and then mark it complete.

        It can be repeated after an error or a kill. If it raises JobFailed, repeating it would
        never succeed.
        """

    def read_files(self) -> Iterator[tuple[str, Iterator[Any]]]:
        """Yield the name of each part of a complete output, with its records."""
