"""Handling of unexpected exceptions in Redis commands. They are bugs, but must not crash the
replica: the client would repeat its command at the other replicas, and crash those too."""

from __future__ import annotations

import sys

from engine.redis.replies import EncodedReply
from engine.runtime.stderr_log import ThrottledLog, log_error

INTERNAL_ERROR = EncodedReply(
    b"-UNKNOWN internal error, see the replica's log: the command may have been executed\r\n"
)
"""Reply to a command that has raised an unexpected exception. The connection is closed after it,
since its state can no longer be trusted."""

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
