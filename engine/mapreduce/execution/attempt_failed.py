"""`AttemptFailed`, the exception with which an executor ends a task."""

from __future__ import annotations

from engine.errors import reduce_exception


class AttemptFailed(Exception):
    """An attempt has failed; the fields are those of `messages.Failed`."""

    __reduce__ = reduce_exception

    def __init__(self, reason: str, text: str, run: int = 0, detail: str = "") -> None:
        super().__init__(text)
        self.reason, self.text, self.run, self.detail = reason, text, run, detail
