"""Creation and limits of the buffers that collect a gateway's key/value requests, such as those for
GET and SET, into frames for the store."""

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
    """Return the idle time in seconds after which the gateway stops using a session, given the
    store's session timeout. It is at most a quarter of that timeout."""
    return min(SESSION_IDLE_SECONDS, session_timeout / SECOND / 4)


def new_request_buffer() -> RequestBuffer:
    """Return an empty buffer that collects key/value requests into frames for the store."""
    return RequestBuffer(
        encode_store_error, os.urandom, FRAME_REQUESTS_MAX, FRAME_BYTES, SESSION_IDLE_SECONDS
    )
