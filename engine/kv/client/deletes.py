"""Deletion of a range of any size: the I/O-free logic that `Store` and `AsyncStore` share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from engine.errors import EngineError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.response_errors import unwrap


class RangeDeletion:
    """Deletes the keys of a range. It first tries the single request `whole`. If the range is too
    large for that, it deletes the range piece by piece, in key order.

    The caller runs each request that `requests` yields, one after the other, inside
    `reporting_progress`.
    """

    def __init__(self, whole: PreparedRequest) -> None:
        self._whole = whole
        _, self._start, self._end = whole.command
        self.deleted = self.parts = 0
        """Progress so far: the number of deleted keys, and in `parts` the number of requests that
        deleted any."""
        self._keys: list[bytes] = []
        """Keys at the start of the remaining range, which the next request will delete."""
        self._was_refused = False

    def requests(self) -> Iterator[PreparedRequest]:
        """Yield the requests to run. The caller must run each before it takes the next, since the
        result decides what follows."""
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
        """Turn an error in the block into OutcomeUnknown if some keys were already deleted. Its
        message gives their number."""
        try:
            yield
        except EngineError as error:
            if not self.deleted:
                raise
            raise OutcomeUnknown(
                f"Only a part of the range is known to be deleted, {self.deleted} keys: repeat the "
                f"request. The next part failed: {error}"
            ) from error

    def _delete_before(self, end: bytes) -> PreparedRequest:
        request = self._whole._replace(command=(commands.DELETE_RANGE, self._start, end))

        def decode(answer: tuple[Any, ...], attempts: int) -> int:
            self._was_refused = answer[:2] == (commands.TOO_MANY, "range")
            count: int = 0 if self._was_refused else request.decode(answer, attempts)
            self.deleted += count
            if count:
                self.parts += 1
            return count

        return request._replace(decode=decode)

    def _on_page(self, answer: tuple[Any, ...], attempts: int) -> None:
        self._keys = [row[0] for row in unwrap(answer, attempts)[3]]
