"""Distribution of fast-path commands, such as GET and SET, among the shards of their keys.

`engine.kernels.resp` puts a client's fast-path commands into a `CommandBatch`, without looking at
the keys. Here each request of the batch goes to its shard, together with the requests of other
clients to the same shard. Once all responses to a batch have arrived, they are put back into the
original order and the replies are written, even if other clients are still waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.resp import CommandBatch
from engine.kv.commands import TOO_LARGE
from engine.kv.messages import READ, WRITE
from engine.redis.commands.pending_command import ResponseReceiver
from engine.redis.replies import OUTAGES, CommandError, pack_error_reply
from engine.redis.store.request_buffers import FRAME_BYTES, FRAME_REQUESTS_MAX

RESPONSE_BYTES_MAX = 8 << 20
"""Limit on the total size of the responses to one client's batch of reads. Responses beyond it are
discarded, and requested again once the client has read the earlier replies."""
TRUNCATED: bytes = msgpack.packb((TOO_LARGE, "answer"))

SubmitToShard = Callable[[int, int, ResponseReceiver, list[bytes]], None]
"""Sends requests to a shard in one frame. Arguments: the shard, `WRITE` or `READ`, the receiver of
the responses, and the packed requests."""


class DividedBatch:
    """Responses to one client's batch of commands, collected from several shards. `missing` is the
    number that have not arrived yet. `error` is one of `OUTAGES` if a shard has not answered."""

    __slots__ = ("_batch", "error", "missing", "responses")

    def __init__(self, batch: CommandBatch) -> None:
        self._batch, self.error = batch, b""
        self.responses, self.missing = [b""] * len(batch), len(batch)

    def finish(self) -> tuple[list[Any], list[Any], list[tuple[Any, CommandBatch]]]:
        """Write the replies to this batch of commands into the client's output, once all shards
        have responded. Return the three lists of `CommandBatch.on_response`: the clients that have
        no pending commands left, the responses to the gateway's own requests, and the commands to
        resend because their responses did not fit."""
        responses = self.responses
        if self._batch.mode == READ and sum(map(len, responses)) > RESPONSE_BYTES_MAX:
            _truncate(responses)
        head = b"\xdc%b\0" % (1 + len(responses)).to_bytes(2, "big")  # [number 0, response, …]
        return self._batch.on_response(head + b"".join(responses))


def _truncate(responses: list[bytes]) -> None:
    """Replace the responses beyond `RESPONSE_BYTES_MAX` by a marker, so that they are requested
    again later. The first response is always kept."""
    size = 0
    for position, response in enumerate(responses):
        size += len(response)
        if size > RESPONSE_BYTES_MAX and position:
            responses[position:] = [TRUNCATED] * (len(responses) - position)
            return


class DividedBatches:
    """Unsent key/value requests for the simple commands of all clients, such as GET and SET, sorted
    by shard. `find_shard` returns the shard of a key, or the error to reply with, such as MOVED."""

    def __init__(self, find_shard: Callable[[bytes], int | CommandError]) -> None:
        self._find_shard = find_shard
        self._unsent: dict[tuple[int, int], _ShardRequests] = {}
        """Key/value requests that have not been sent yet, by (shard, `READ` or `WRITE`)."""
        self._full: list[tuple[tuple[int, int], _ShardRequests]] = []
        """Groups of requests that have reached the size limit of one message and wait to be sent,
        each with its (shard, `READ` or `WRITE`)."""
        self._answered: list[DividedBatch] = []

    @property
    def has_work(self) -> bool:
        """Return whether there are requests to send, or replies to write."""
        return bool(self._unsent or self._full or self._answered)

    def add(self, batch: CommandBatch) -> None:
        """Sort a client's batch of fast-path commands into the unsent requests of their shards."""
        divided, mode, unsent = DividedBatch(batch), batch.mode, self._unsent
        _, *requests = msgpack.unpackb(batch.frame(), use_list=False)
        if mode == WRITE:  # without the session and the sequence number
            requests = [request[2:] for request in requests]
        for position, request in enumerate(requests):
            shard = self._find_shard(request[1])
            if isinstance(shard, CommandError):
                divided.responses[position] = pack_error_reply(str(shard))
                divided.missing -= 1
                continue
            target = shard, mode
            if target not in unsent:
                unsent[target] = _ShardRequests(self._answered)
            unsent[target].add(divided, position, msgpack.packb(request))
            if unsent[target].is_full:
                self._full.append((target, unsent.pop(target)))
        if not divided.missing:
            self._answered.append(divided)

    def send(self, submit: SubmitToShard) -> None:
        """Send the queued fast-path requests to their shards, with one `submit` call per frame."""
        frames = [*self._full, *self._unsent.items()]
        self._full.clear()
        self._unsent.clear()
        for (shard, mode), requests in frames:
            submit(shard, mode, requests, requests.packed)

    def take_answered(self) -> Sequence[DividedBatch]:
        """Remove and return the batches of commands for which all shards have responded."""
        answered = self._answered[:]
        self._answered.clear()
        return answered


class _ShardRequests:
    """Requests of several clients that go to one shard in one frame. It also receives the
    responses, and passes each to the batch of its client."""

    __slots__ = ("_answered", "_places", "_received", "_size", "packed")

    def __init__(self, answered: list[DividedBatch]) -> None:
        self._answered = answered
        self._places: list[tuple[DividedBatch, int]] = []
        self._received = self._size = 0
        self.packed: list[bytes] = []

    @property
    def is_full(self) -> bool:
        """Return whether these requests have reached the limit of one message to the shard, so that
        further ones need another message."""
        return self._size >= FRAME_BYTES or len(self.packed) == FRAME_REQUESTS_MAX

    def add(self, batch: DividedBatch, position: int, packed: bytes) -> None:
        self._places.append((batch, position))
        self.packed.append(packed)
        self._size += len(packed)

    def on_response(self, raw: bytes) -> None:
        """Pass the shard's next response to the batch of the client that made the request."""
        batch, position = self._places[self._received]
        self._received += 1
        batch.responses[position] = raw
        batch.missing -= 1
        if not batch.missing:
            self._answered.append(batch)

    def on_error(self, reply: bytes) -> None:
        """Answer all remaining requests with an error reply. Further calls for the same frame do
        nothing."""
        response = pack_error_reply(reply[1:-2].decode())
        while self._received < len(self._places):
            if reply in OUTAGES:
                self._places[self._received][0].error = reply
            self.on_response(response)
