"""Unexpected exceptions in commands. They are bugs, but must not end the replica: a client would
repeat its command at the other replicas, and end those too."""

from __future__ import annotations

import sys

from engine.redis.replies import EncodedReply
from engine.runtime.stderr_log import ThrottledLog, log_error

INTERNAL_ERROR = EncodedReply(
    b"-UNKNOWN internal error, see the replica's log: the command may have been executed\r\n"
)
"""Last reply of a connection: its state cannot be trusted after such an exception."""

_log = ThrottledLog(log_error)


def report_exception() -> EncodedReply:
    """Log the exception that is being handled, and return the reply to its command. The text of
    the exception is left out, since it may hold keys and values."""
    import traceback

    kind, _, frames = sys.exc_info()
    assert kind is not None
    calls = [f"{one.filename}:{one.lineno}" for one in reversed(traceback.extract_tb(frames))]
    _log.log(f"Redis command failed: this is a bug: {kind.__name__} at {', from '.join(calls)}")
    return INTERNAL_ERROR
