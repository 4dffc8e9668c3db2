"""Interface of the gateway for commands."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from engine.redis.replies import Reply

if TYPE_CHECKING:
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.redis.acl import Acl
    from engine.redis.commands.simple_commands import StoreRequest
    from engine.redis.net.networking import Client, RespListener
    from engine.redis.store.store_access import StoreAccess
    from engine.redis.store.store_part import StorePart
    from engine.replica.replica_process import ReplicaProcess


class CommandGateway(Protocol):
    """Part of `engine.redis.gateway.Gateway` that commands use; see there for the methods."""

    acl: Acl | None
    announced: str
    listener: RespListener
    store: StoreAccess
    replica: ReplicaProcess

    @property
    def request_handler(self) -> KvRequestHandler: ...
    @property
    def counts(self) -> dict[str, int]: ...
    def reply(self, client: Client, value: Reply) -> None: ...
    def finish_command(self, client: Client, value: Reply) -> None: ...
    def run_request(self, client: Client, part: StorePart, request: StoreRequest) -> None: ...
