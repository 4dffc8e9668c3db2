"""Decodes the messages of a native client (`Store`, `AsyncStore`), and rewrites them for faults."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.messages import (
    EXECUTE,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    Watch,
    WatchEvents,
    WrongShard,
)
from engine.kv.sharding import shard_in
from engine.replica.client_messages import Forward, Rejected
from engine.testing.chaos.client_faults.requests import (
    ATTACH,
    GRANT,
    RELEASE,
    RENEW,
    Client,
    Reply,
    Request,
)
from engine.testing.chaos.proxy.zmtp import LONG, Message
from engine.wire import codec, envelope
from engine.wire.schema import class_by_kind

_KEYED = commands.operations_with("key") | commands.operations_with("start")
_LEASE_POSITIONS = commands.operations_with("lease")
_LEASE_USES = {commands.LEASE_KEEP_ALIVE: RENEW, commands.LEASE_REVOKE: RELEASE}
_IN_ALL_SHARDS = {*_LEASE_USES, commands.DELETE_RANGE, commands.RANGE, commands.INFO}
CALLS_MAX = 256


class Calls:
    """Maps the messages of native clients to the calls that caused them, across all connections.

    It recognises a retry of an earlier request, and the requests that one call sends to all shards.
    """

    def __init__(self) -> None:
        self.sessions: dict[bytes, Request] = {}
        """Last write of each session."""
        self._rejected: dict[tuple[str, bytes], Request] = {}
        self._parts: dict[commands.Command, tuple[Request, set[int]]] = {}
        """For each recent command that goes to all shards: its first request, and the shards that
        it has been sent to so far."""

    def request(self, row: commands.Command, mode: int, number: int) -> Request:
        """Return the `Request` that represents `row`, one command in a client's message. A retry
        gets the same object as the first attempt."""
        session, sequence, command = (row[0], row[1], row[2:]) if mode == WRITE else (b"", 0, row)
        last, request = self.sessions.get(session), _request(command)
        if last and last.sequence == sequence:
            return last
        if not session and (rejected := self._rejected.pop((request.name, request.key), None)):
            return rejected
        request.session, request.sequence = session, int(sequence)
        request.is_settled = last is not None and request.sequence < last.sequence
        if command[0] in _IN_ALL_SHARDS or (command[0] == commands.LEASE_GRANT and command[2]):
            self._join_parts(request, command, shard_in(number))
        return request

    def _join_parts(self, request: Request, command: commands.Command, shard: int) -> None:
        first, shards = self._parts.pop(command, (request, {shard}))
        if shard in shards:
            self._parts[command] = request, {shard}
        else:
            request.first_part, self._parts[command] = first, (first, shards | {shard})
        if len(self._parts) > CALLS_MAX:
            del self._parts[next(iter(self._parts))]

    def on_rejected(self, requests: list[Request]) -> None:
        self._rejected |= {(one.name, one.key): one for one in requests if not one.session}


class NativeClient(Client):
    def __init__(self, peer: int, calls: Calls) -> None:
        super().__init__(peer)
        self._calls = calls
        self._frames: dict[int, list[Request]] = {}
        self._watches: dict[int, Request] = {}

    def requests_in(self, message: Message) -> list[Request]:
        content, found = _decode(message), []
        if isinstance(content, Watch):
            if content.credit:
                self._watches.setdefault(content.number, Request("watch", content.start))
            else:
                self._watches.pop(content.number, None)
        elif isinstance(content, ClientRequest | ClientRequests) and content.mode != EXECUTE:
            with suppress(ValueError, TypeError, LookupError):  # the store will refuse it
                for number, *rows in _frames(content):
                    # Probes belong to no call. They always pass, so that the client repeats what a
                    # fault has dropped, which shows that it still waits.
                    calls = [] if rows in ([commands.READ_PROBE], [commands.WRITE_PROBE]) else rows
                    self._frames[number] = [
                        self._calls.request(row, content.mode, number) for row in calls
                    ]
                    found += self._frames[number]
        return found

    def replies_in(self, message: Message) -> list[Reply]:
        content, found = _decode(message), []
        if isinstance(content, Rejected | WrongShard):
            for number in content.numbers:
                self._calls.on_rejected(self._frames.pop(number, []))
        elif isinstance(content, ClientResponse):
            for number, *answers in _frames(content):
                requests = self._frames.pop(number, [Request("", b"") for _ in answers])
                found += [_reply(*pair) for pair in zip(requests, answers, strict=False)]
        return found

    def watch_in(self, message: Message) -> Request | None:
        content = _decode(message) if self._watches else None
        if isinstance(content, WatchEvents) and content.events:
            return self._watches.get(content.number)
        return None

    def unanswered(self) -> list[Request]:
        return [request for requests in self._frames.values() for request in requests]


def _request(command: commands.Command) -> Request:
    operation, parts = commands.OPERATIONS[command[0]], commands.operations_in(command)
    keys = [b"" + part[1] for part in parts if part[0] in _KEYED]
    request = Request(operation.name, keys[0] if keys else b"", operation.is_write, keys=keys)
    if operation.code == commands.LEASE_GRANT:
        request.lease_use = GRANT
    elif operation.code == commands.PUT_TTL:
        request.lease_use, request.ttl = GRANT, command[3] / 1000
    elif operation.code in _LEASE_USES:
        request.lease_use, request.lease = _LEASE_USES[operation.code], int(command[1])
    for part in parts:
        if part[0] in _LEASE_POSITIONS and (lease := part[_LEASE_POSITIONS[part[0]]]) > 0:
            request.lease_use, request.lease = ATTACH, lease
    return request


def _reply(request: Request, answer: commands.Answer) -> Reply:
    succeeded = answer[0] == commands.OK and (request.name != "txn" or answer[2])
    if succeeded and request.lease_use == GRANT and request.name == "put":
        request.lease = answer[3]
    elif succeeded and request.lease_use == GRANT:
        request.lease, request.ttl = answer[2], answer[3] / 1000
    return Reply(request, succeeded, answer[0] == commands.NOT_FOUND)


# --- changed messages ----------------------------------------------------------------------------


def without_effect(message: Message, positions: Collection[int]) -> bytes:
    """Return the message with the writes at these positions replaced by a command that changes
    nothing. The store still answers them."""
    content = _decode(message)
    nothing = commands.lease_keep_alive(commands.INTEGER_MAX)
    frames = _replace_rows(content, positions, 2, nothing)
    if isinstance(content, ClientRequest):
        return _encode(message, content._replace(frame=frames[0]))
    return _encode(message, content._replace(frames=frames))


def with_expired_sessions(message: Message, positions: Collection[int]) -> bytes:
    """Return the message with the answers at these positions replaced by "session expired", which a
    client gets after a very long outage."""
    content = _decode(message)
    frames = _replace_rows(content, positions, 0, (commands.SESSION_EXPIRED,))
    return _encode(message, content._replace(frames=frames))


def as_compacted(message: Message) -> bytes:
    """Turn a message with watch events into the "compacted" notice that a lagging watch
    receives."""
    content = _decode(message)
    return _encode(message, content._replace(since=0, compacted=content.after, events=()))


def _replace_rows(
    content: Any, positions: Collection[int], kept: int, rest: commands.Command
) -> tuple[bytes, ...]:
    """Return the frames of a message, with some of the commands or answers in them rewritten.

    `positions` selects these commands or answers, counted across all frames. Each keeps its first
    `kept` fields, followed by `rest`.
    """
    frames, first = [], 0
    for number, *rows in _frames(content):
        new = [row[:kept] + rest if at in positions else row for at, row in enumerate(rows, first)]
        frames.append(commands.pack_frame(number, *new))
        first += len(rows)
    return tuple(frames)


def _frames(content: ClientRequest | ClientRequests | ClientResponse) -> list[Any]:
    frames = [content.frame] if isinstance(content, ClientRequest) else content.frames
    return [msgpack.unpackb(frame, use_list=False) for frame in frames if frame]


def _decode(message: Message) -> Any:
    try:
        kind, _, _, body = envelope.unpack(message.raw[message.begin :])
        content = codec.decode(kind, body)
    except codec.DecodeError:
        return None
    return content.request if isinstance(content, Forward) else content


def _encode(original: Message, content: object) -> bytes:
    kind, cluster, link, _ = envelope.unpack(original.raw[original.begin :])
    if class_by_kind[kind] is Forward:
        content = Forward(content)
    frame = envelope.pack(kind, cluster, link, codec.encode(content)[1])
    return bytes([LONG]) + len(frame).to_bytes(8, "big") + frame
