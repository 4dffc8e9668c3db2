"""Client for a single group of a sharded store: it queries the group's shards and configuration,
and converts an unsharded store into a group."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Unpack

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.admin.endpoints import ClusterEndpoints
from engine.kv.messages import Configuration, GetConfiguration
from engine.kv.sharding import ShardConfiguration
from engine.raft.messages import NOT_LEADER
from engine.replica.client import AdminClient
from engine.replica.client_messages import AdminReply
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner, Client, ClientOptions
from engine.sansio import Link, Nanos
from engine.shards.messages import GetShards, GroupShards, RequestSharding
from engine.waiting import Deadline, wait_until

WAIT_SECONDS = 30.0
SPLIT_SECONDS = 300.0
"""Timeout for an unsharded store to divide its keys into shards, which takes seconds per million
keys."""


class _GroupCall(RetryingCall[GroupShards | Configuration]):
    """Call that sends one request to all replicas of a group. `GetShards` is finished when the
    leader or all replicas have answered, and `GetConfiguration` when any replica has."""

    def __init__(
        self,
        servers: Sequence[str],
        request: GetShards | GetConfiguration,
        connected: set[str],
        timeout: Nanos | None,
    ) -> None:
        super().__init__(timeout, connected)
        self.answers: dict[int, GroupShards] = {}
        """Last answer of each replica."""
        self.configuration: ShardConfiguration | None = None
        self._servers, self._request = servers, request

    def send_request(self, now: Nanos) -> None:
        for server in self._servers:
            self.send(server, self._request, read_only=True)

    def on_message(self, now: Nanos, link: Link, message: object) -> None:
        if type(message) is GroupShards and message.number == self._request.number:
            self.answers[message.member] = message
            if message.leads or len(self.answers) == len(self._servers):
                self.finish(message)
        elif type(message) is Configuration and message.number == self._request.number:
            self.configuration = message.configuration
            self.finish(message)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        if up:
            self.send(link.principal, self._request, read_only=True)

    def timeout_text(self) -> str:
        return "No answer from the leader of a group"


class GroupClient(Client):
    """Client of a group's replicas at their client endpoints; a context manager."""

    def __init__(self, servers: Sequence[str], **options: Unpack[ClientOptions]) -> None:
        self._servers = tuple(servers)
        self._connected: set[str] = set()
        super().__init__(CallRunner(**options))

    def shards(self) -> GroupShards | None:
        """Return the shards of the group as reported by its leader or, if it has none, by the
        replica with the highest term. Return None if no replica answers."""
        answers = self._call(GetShards(0)).answers.values()
        return max(answers, key=lambda answer: (answer.leads, answer.term), default=None)

    def configuration(self) -> ShardConfiguration | None:
        """Return the shard configuration that the first replica to answer has adopted; None if no
        replica answers."""
        return self._call(GetConfiguration(0, -1)).configuration

    def wait_for_configuration(self, number: int) -> None:
        """Wait until the group has adopted configuration `number` or a later one, for at most
        `WAIT_SECONDS`. Return early if no leader of the group answers."""

        def is_done() -> bool:
            answer = self.shards()
            return not answer or not answer.leads or answer.configuration >= number

        wait_until(is_done, WAIT_SECONDS)

    def _call(self, request: GetShards | GetConfiguration) -> _GroupCall:
        request = request._replace(number=self._next_number())
        call = _GroupCall(self._servers, request, self._connected, self._runner.timeout_ns)
        with suppress(ConnectionFailed, RefusedError):
            self._runner.run(call)
        return call


class _ShardingClient(AdminClient):
    """Admin client that can also ask an unsharded store to become a group of a sharded store."""

    def request_sharding(
        self, group: int, shard_count: int, controllers: Sequence[str], *, holds_all: bool
    ) -> AdminReply:
        number = self._next_number()
        request = RequestSharding(number, group, shard_count, tuple(controllers), holds_all)
        reply: AdminReply = self._request(request)
        return reply


def enable_sharding(
    store: ClusterEndpoints,
    group: int,
    shard_count: int,
    controllers: Sequence[str],
    *,
    holds_all: bool = False,
) -> None:
    """Convert an unsharded store into group number `group` of a sharded store. Do nothing if it is
    that group already.

    `store` is the result of `engine.kv.admin.endpoints.resolve_cluster` for its admin endpoints.
    With `holds_all` it keeps its keys and starts with all shards; otherwise it must be empty.
    `controllers` are the peer endpoints of the shard controller. Raises RefusedError or
    ConnectionFailed.
    """
    deadline = Deadline(WAIT_SECONDS)
    while True:
        leader, _ = store.wait_for_leader()
        options = {**store.connection_options, **({"timeout": SPLIT_SECONDS} if holds_all else {})}
        with _ShardingClient(leader.admin, **options) as client:
            reply = client.request_sharding(group, shard_count, controllers, holds_all=holds_all)
        if not reply.reason:
            return
        if reply.reason != NOT_LEADER or not deadline.wait():
            raise RefusedError(f"Group {group} was not added: {reply.reason}.")
