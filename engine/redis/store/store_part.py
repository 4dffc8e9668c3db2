"""Sending of native key/value requests from the gateway to one shard, or to an unsharded store."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.resp import CommandBatch, RequestBuffer
from engine.kv import commands
from engine.kv.commands import COUNT_ONLY, OK, RANGE, TOO_LARGE, WITH_LEVEL
from engine.kv.messages import READ, WRITE
from engine.kv.sharding import UNSHARDED
from engine.kv.state.limits import Limits
from engine.kv.upgrade_rule import PREVIOUS_LEVEL
from engine.redis.commands.pending_command import (
    PendingCommand,
    ResponseReceiver,
    ResponsesCallback,
)
from engine.redis.replies import EncodedReply
from engine.redis.store.forwarder import Forwarder
from engine.redis.store.in_flight_frame import InFlightFrame
from engine.redis.store.request_buffers import idle_seconds
from engine.replica.batching import AdaptiveBatching
from engine.sansio import NEVER, SECOND, Nanos

ATOMIC_REQUESTS_MAX = 900
"""Number of requests that are certain to fit into one frame, which the store executes atomically.
More requests are split over several frames."""

BatchCallback = Callable[
    [list[Any], list[tuple[Any, Any]], list[tuple[Any, CommandBatch]], bytes], None
]
"""Callback for a finished batch of key/value requests. Its arguments are the clients that have no
pending commands left, the responses to the gateway's own requests, the commands to resend because
their responses did not fit, and the error reply (b"" if the batch succeeded)."""


class _BatchFrame(InFlightFrame):
    """In-flight frame that carries a batch of native requests, such as those of fast-path GET and
    SET commands."""

    __slots__ = ("_batch", "_part", "_result")

    def __init__(self, part: StorePart, batch: CommandBatch) -> None:
        frame, number = batch.frame(), batch.number
        if part.route.shard != UNSHARDED:
            number, begin = part.forwarder.next_number(part.route), 4 if frame[0] == 0xDC else 2
            frame = frame[:begin] + number.to_bytes(8) + frame[begin + 8 :]  # behind the header
        super().__init__(part.route, number, batch.mode, frame, batch.mode == WRITE)
        self._part, self._batch = part, batch

    def on_response(self, response: bytes, now: Nanos) -> bool:
        self._result = self._batch.on_response(response)
        return True

    def finish(self, error: bytes, now: Nanos) -> None:
        self._part.on_frame_done(self.mode, now)
        owners, calls, truncated = self._batch.fail(error) if error else self._result
        self._part.on_batch_done(owners, calls, truncated, error)


class _ProbeFrame(InFlightFrame):
    """In-flight frame that reads a shard's replicated time and limits. It is repeated while the
    shard's group has too low a format level."""

    __slots__ = ("_part", "limits", "time")

    def __init__(self, part: StorePart) -> None:
        number = part.forwarder.next_number(part.route)
        level = commands.key_range(b"", None, 0, COUNT_ONLY | WITH_LEVEL)
        frame = commands.pack_frame(number, commands.get_info(), commands.get_limits(), level)
        super().__init__(part.route, number, READ, frame, False)
        self._part = part

    def on_response(self, response: bytes, now: Nanos) -> bool:
        _, (info, limits, count) = commands.unpack_answers(response)
        if max(count[5:], default=0) < PREVIOUS_LEVEL:  # the lowest levels are not reported
            self._part.forwarder.wait_for_level(self, now)
            return False
        self.time, self.limits = info[2], Limits(*limits[2][: len(Limits._fields)])
        return True

    def finish(self, error: bytes, now: Nanos) -> None:
        self._part.on_probed(self, error, now)


class StorePart:
    """Sends the plain key/value requests in `buffer`, such as get and put, to one shard, or to an
    unsharded store. It also caches the shard's time and limits, which `probe` reads. No request is
    sent before a probe has found `PREVIOUS_LEVEL`, since a lower format level may still show keys
    that have expired.

    For an unsharded store, one frame of reads and one of writes are in flight at a time, while the
    next ones fill up. Frames for a shard are sent at once, since each shard gets only a few of the
    clients' requests.
    """

    def __init__(
        self,
        shard: int,
        forwarder: Forwarder,
        buffer: RequestBuffer,
        on_batch_done: BatchCallback,
        clock: Callable[[], Nanos],
    ) -> None:
        self.forwarder, self.route = forwarder, forwarder.route_to(shard)
        self.buffer, self.on_batch_done, self.clock = buffer, on_batch_done, clock
        self.time, self.limits = 0, Limits()
        """Results of the last `probe`: the shard's replicated time (new sessions start at it), and
        its limits."""
        self._was_probed = False
        self.probed_until: Nanos = 0
        self._probe_callbacks: list[Callable[[bytes], None]] = []
        self._batching = AdaptiveBatching(), AdaptiveBatching()
        self._in_flight, self._sent_counts = [0, 0], [0, 0]

    # --- requests ---------------------------------------------------------------------------------

    def submit(self, mode: int, owner: ResponseReceiver, packed: list[bytes]) -> None:
        """Queue encoded key/value requests so that they are sent to the shard in one message.
        `mode` is `READ` or `WRITE`. `owner` receives their responses, or an error reply."""

        def proceed(error: bytes) -> None:
            if error:
                owner.on_error(EncodedReply(error))
                return
            self.buffer.now = self.clock() / SECOND
            self.buffer.submit(mode, owner, packed)
            self.forwarder.wake(self)

        if mode == WRITE and self.route.shard != UNSHARDED and self.clock() >= self.probed_until:
            self.probe(proceed)
        else:
            proceed(b"")

    def probe(self, on_done: Callable[[bytes], None]) -> None:
        """Wait for the shard's group to reach `PREVIOUS_LEVEL`, and read the shard's
        replicated time and limits into this object. Then call `on_done` with b"", or with an error
        reply."""
        self._probe_callbacks.append(on_done)
        if len(self._probe_callbacks) == 1:
            self.forwarder.add(_ProbeFrame(self), self.clock())

    def on_probed(self, frame: _ProbeFrame, error: bytes, now: Nanos) -> None:
        callbacks, self._probe_callbacks = self._probe_callbacks, []
        if not error:
            self.time, self.limits, self._was_probed = frame.time, frame.limits, True
            idle_max = idle_seconds(self.limits.session_timeout)
            self.buffer.session_created_at, self.buffer.session_idle_max = self.time, idle_max
            self.probed_until = now + int(idle_max * SECOND)
        for callback in callbacks:
            callback(error)

    def call(
        self, mode: int, requests: Sequence[commands.Command], on_done: ResponsesCallback
    ) -> None:
        """Send requests to the store and call `on_done` with all responses.

        Requests that do not fit one frame are split over several. Reads whose responses were too
        long to share a frame are sent again.
        """
        responses: list[Any] = [None] * len(requests)
        remaining = list(range(len(requests)))

        def on_responses(new_responses: list[Any] | EncodedReply) -> None:
            if isinstance(new_responses, EncodedReply):
                on_done(new_responses)
                return
            truncated = []
            for index, response in zip(remaining[:ATOMIC_REQUESTS_MAX], new_responses, strict=True):
                responses[index] = response
                if mode == READ and _is_truncated(requests[index], response):
                    truncated.append(index)
            remaining[:ATOMIC_REQUESTS_MAX] = truncated
            if remaining:
                send()
            else:
                on_done(responses)

        def send() -> None:
            packed = [msgpack.packb(requests[index]) for index in remaining[:ATOMIC_REQUESTS_MAX]]
            self.submit(mode, PendingCommand(len(packed), on_responses), packed)

        send()

    # --- frames -----------------------------------------------------------------------------------

    def due_at(self, now: Nanos) -> Nanos:
        return min(self._mode_due_at(WRITE, now), self._mode_due_at(READ, now))

    def _mode_due_at(self, mode: int, now: Nanos) -> Nanos:
        is_plain = self.route.shard == UNSHARDED
        if (is_plain and self._in_flight[mode]) or not (pending := self.buffer.pending(mode)):
            return NEVER
        batching = self._batching[mode]
        return batching.deadline if is_plain and not batching.should_send(pending, now) else now

    def send_due(self, now: Nanos) -> None:
        for mode in (WRITE, READ):
            if self._mode_due_at(mode, now) <= now:
                batches = [batch for batch in self.buffer.take(mode) if len(batch)]
                self._sent_counts[mode] = sum(map(len, batches))
                for batch in batches:
                    self.add_batch(batch, now)

    def add_batch(self, batch: CommandBatch, now: Nanos) -> None:
        """Send a batch of key/value requests to the shard, in a frame of its own."""
        self._in_flight[batch.mode] += 1
        frame = _BatchFrame(self, batch)
        if self._was_probed:
            self.forwarder.add(frame, now)
        else:
            self.probe(partial(self._add_probed, frame))

    def _add_probed(self, frame: _BatchFrame, error: bytes) -> None:
        if error:
            frame.finish(error, self.clock())
        else:
            self.forwarder.add(frame, self.clock())

    def on_frame_done(self, mode: int, now: Nanos) -> None:
        self._in_flight[mode] -= 1
        if not self._in_flight[mode] and self.route.shard == UNSHARDED:
            pending = self.buffer.pending(mode)
            self._batching[mode].on_replies_sent(self._sent_counts[mode], pending, now)
            self.forwarder.wake(self)


def _is_truncated(request: commands.Command, response: Sequence[Any]) -> bool:
    """Return whether the response to a read is incomplete, because the other responses in its frame
    left no space for it."""
    if response[0] != OK:
        return bool(response[0] == TOO_LARGE)
    return request[0] == RANGE and response[2] and not response[4]
