"""Deletion of a range of any size: the I/O-free logic that `Store` and `AsyncStore` share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from engine.errors import EngineError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest, Text, as_bytes
from engine.kv.client.reads import as_range_end
from engine.kv.client.response_errors import unwrap


class RangeDeletion:
    """Deletion of the keys from `start` to before `end`: with one request if the store accepts
    that, otherwise in parts, in the order of the keys.

    Run the requests of `requests` one after the other, inside `reporting_progress`.
    """

    def __init__(self, start: Text, end: Text | None) -> None:
        self._start, self._end = as_bytes(start), as_range_end(end)
        self.deleted = self.parts = 0
        """Numbers of the keys and of the parts that were deleted so far."""
        self._keys: list[bytes] = []
        """First keys of the rest of the range."""
        self._was_refused = False

    def requests(self) -> Iterator[PreparedRequest]:
        """Yield the next request when the last one has been run."""
        yield self._delete_before(self._end)
        while self._was_refused:
            page = operations.page(self._start, self._end, 0, commands.KEYS_ONLY)
            yield page._replace(decode=self._on_page)
            while self._keys:
                end = commands.next_key(self._keys[-1])
                yield self._delete_before(end)
                if self._was_refused:  # other clients have added keys to this part
                    del self._keys[len(self._keys) // 2 :]
                else:
                    self._start, self._keys = end, []
            yield self._delete_before(self._end)

    @contextmanager
    def reporting_progress(self) -> Iterator[None]:
        """Turn an error after the first part into OutcomeUnknown, with the number of keys."""
        try:
            yield
        except EngineError as error:
            if not self.deleted:
                raise
            raise OutcomeUnknown(
                f"Only a part of the range is known to be deleted, {self.deleted} keys: repeat the "
                f"request. The next part failed: {error}"
            ) from error

    def _delete_before(self, end: bytes | None) -> PreparedRequest:
        request = operations.delete_range(self._start, end)

        def decode(answer: tuple[Any, ...], attempts: int) -> int:
            self._was_refused = answer[:2] == (commands.TOO_MANY, "range")
            count: int = 0 if self._was_refused else request.decode(answer, attempts)
            self.deleted += count
            self.parts += count > 0
            return count

        return request._replace(decode=decode)

    def _on_page(self, answer: tuple[Any, ...], attempts: int) -> None:
        self._keys = [row[0] for row in unwrap(answer, attempts)[3]]
