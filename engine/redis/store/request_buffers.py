"""Buffers in which the requests of the gateway become frames, with their limits."""

from __future__ import annotations

import os

from engine.kernels.resp import RequestBuffer
from engine.redis.replies import encode_store_error
from engine.sansio import SECOND, Nanos

FRAME_REQUESTS_MAX = 1000
"""Maximum number of requests in a frame."""
FRAME_BYTES = 1 << 19
SESSION_IDLE_SECONDS = 600.0
"""Idle time after which a session is no longer used, because the store expires idle sessions."""


def idle_seconds(session_timeout: Nanos) -> float:
    """Return the idle time after which a session is no longer used, for a limit of the store."""
    return min(SESSION_IDLE_SECONDS, session_timeout / SECOND / 4)


def new_request_buffer() -> RequestBuffer:
    """Return an empty buffer."""
    return RequestBuffer(
        encode_store_error, os.urandom, FRAME_REQUESTS_MAX, FRAME_BYTES, SESSION_IDLE_SECONDS
    )
