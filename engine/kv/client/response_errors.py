"""Errors that the result codes of the store stand for."""

from __future__ import annotations

from typing import Any

from engine.errors import EngineError, NotFoundError, OutcomeUnknown, RefusedError, UsageError
from engine.kv import commands
from engine.kv.state.event_history import Compacted


class CompareFailed(EngineError):
    """The key is not as expected; nothing was done. `modified` and `version` are those of the
    key, or 0 if it does not exist."""

    exit_code = 3

    def __init__(self, modified: int, version: int) -> None:
        now = "the key does not exist"
        if version:
            now = f"it has version {version} of revision {modified}"
        super().__init__(f"The key is not as expected: {now}.")
        self.modified, self.version = modified, version


_LIMIT_MESSAGES = {
    "key": "the key is too long",
    "value": "the value is too long",
    "request": "the request is too large",
    "space": "the store is full: delete keys, or see `engine kv quota`",
    "answer": "the response would be too large: read fewer keys at a time",
}
NO_LEASE_FOR_KEY = (
    "The lease does not exist; in a sharded store it must exist in the shard of the key, and a "
    "lease that was granted for a key holds only keys of that key's shard."
)


def unwrap(
    answer: tuple[Any, ...], attempts: int, missing: str = "The key or lease does not exist."
) -> tuple[Any, ...]:
    """Return the fields of a successful response, or raise the error that its code stands for.
    `missing` is the message for NOT_FOUND, unless the merged answer of all shards has its own."""
    code, *rest = answer
    if code == commands.OK:
        return tuple(rest)
    if code == commands.COMPARE_FAILED:
        raise CompareFailed(rest[1], rest[2])
    if code == commands.NOT_FOUND:
        raise NotFoundError(rest[1] if rest[1:] else missing)
    if code in (commands.STALE, commands.SESSION_EXPIRED):
        if attempts <= 1:
            raise RefusedError("Nothing was done: the session has expired.")
        raise OutcomeUnknown(
            "The session has expired meanwhile, so the write may have been carried out."
        )
    if code in (commands.COMPACTED, commands.FUTURE):
        raise _revision_error(code, rest[-1])
    reason = str(rest[0]) if rest else ""
    if code == commands.TOO_LARGE:
        reason = _LIMIT_MESSAGES.get(reason, reason)
    elif (code, reason) == (commands.TOO_MANY, "range"):
        reason = f"one request deletes at most {commands.ROWS_MAX} keys: use `delete_range`"
    elif code == commands.TOO_MANY:
        reason = f"the store has reached its limit of {reason}"
    elif code != commands.REFUSED:
        raise UsageError(f"The store rejects the request as invalid: {reason}.")
    raise RefusedError(f"Nothing was done: {reason}.")


def _revision_error(code: int, nearest: int) -> EngineError:
    """Return the error for a revision that cannot be read, which names the nearest one that can."""
    from decimal import Decimal  # `str` refuses the long revision of thousands of shards

    text = Decimal(nearest)
    if code == commands.FUTURE:
        return RefusedError(f"This revision does not exist yet: the latest one is {text}.")
    return Compacted(nearest, f"This revision is compacted: the oldest one available is {text}.")


def older_release_error(action: str) -> RefusedError:
    return RefusedError(
        f"A replica runs an older release, which cannot {action}: upgrade all replicas."
    )
