"""Conversion of the store's result codes into errors."""

from __future__ import annotations

from engine.bounded_input import over_limit
from engine.errors import (
    EngineError,
    NoSpaceError,
    NotFoundError,
    OutcomeUnknown,
    RefusedError,
    UsageError,
)
from engine.kv import commands
from engine.kv.commands import Answer
from engine.kv.quota import BY_DISK
from engine.kv.state.event_history import Compacted


class CompareFailed(EngineError):
    """A conditional write found that the key is not as expected; nothing was done. `modified` and
    `version` are the key's current revision and version, or 0 if it does not exist."""

    exit_code = 3

    def __init__(self, modified: int, version: int) -> None:
        now = "the key does not exist"
        if version:
            now = f"it has version {version} of revision {modified}"
        super().__init__(f"The key is not as expected: {now}.")
        self.modified, self.version = modified, version


RESPONSE_TOO_LARGE = (
    f"the response would be too large (it has more than {commands.READ_BYTES_MAX:,} bytes or "
    f"{commands.ROWS_MAX:,} keys, which are the limits): read fewer keys at a time"
)
_LIMIT_MESSAGES = {
    "key": "the key is too long{}",
    "value": "the value is too long{}",
    "request": "the request is too large{}",
    "space": "the store is full{}: delete keys, or see `engine kv quota`",
    "answer": RESPONSE_TOO_LARGE,
    "sessions": "the store has reached its limit of sessions{}",
    "leases": "the store has reached its limit of leases{}",
    "lease": "the lease would have too many keys{}",
    "range": "one request deletes at most {rows} keys{}: use the client's method `delete_range`",
}
"""Error messages for the answers TOO_LARGE and TOO_MANY, by the name of the exceeded limit. `{}` is
replaced by the actual size and the limit."""
NO_LEASE_FOR_KEY = (
    "The lease does not exist; in a sharded store it must exist in the shard of the key, and a "
    "lease that was granted for a key holds only keys of that key's shard."
)


def unwrap(
    answer: Answer, attempts: int, missing: str = "The key or lease does not exist."
) -> Answer:
    """Return the fields of a successful answer, or raise the error that its result code stands for.
    `missing` is the message for NOT_FOUND, unless the answer carries a message of its own."""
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
    if code == commands.TOO_LARGE and BY_DISK in answer[4:]:
        raise NoSpaceError(
            f"Nothing was done: the store is full{describe_figures(answer)}: delete keys, remove "
            "other files, or enlarge the disk."
        )
    if code in (commands.TOO_LARGE, commands.TOO_MANY):
        message = _LIMIT_MESSAGES.get(reason, "the store has reached its limit of {1}{0}")
        reason = message.format(describe_figures(answer), reason, rows=commands.ROWS_MAX)
    elif code != commands.REFUSED:
        raise UsageError(f"The store rejects the request as invalid: {reason}.")
    raise RefusedError(f"Nothing was done: {reason}.")


def describe_figures(refusal: Answer) -> str:
    """Format the size and the limit in a TOO_LARGE or TOO_MANY answer, such as " (10 of 10 leases
    are in use)". Return "" if the server has not sent them."""
    if len(refusal) < 4:
        return ""
    _, what, size, limit, *rest = refusal
    if BY_DISK in rest:
        return f" ({size:,} of {limit:,} bytes are in use, and the disk limits the quota)"
    if what in ("space", "sessions", "leases"):
        return f" ({size:,} of {limit:,} {'bytes' if what == 'space' else what} are in use)"
    return f" ({over_limit('it', size, limit, 'keys' if what in ('lease', 'range') else 'bytes')})"


def _revision_error(code: int, nearest: int) -> EngineError:
    """Return the error for a read at a compacted or future revision. Its message names `nearest`,
    the closest revision that can be read."""
    from decimal import Decimal  # `str` refuses the long revision of thousands of shards

    text = Decimal(nearest)
    if code == commands.FUTURE:
        return RefusedError(f"This revision does not exist yet: the latest one is {text}.")
    return Compacted(nearest, f"This revision is compacted: the oldest one available is {text}.")
