"""Interface through which the implementations of Redis commands use the gateway."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from engine.redis.replies import Reply

if TYPE_CHECKING:
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.redis.acl import Acl
    from engine.redis.datatypes.command import Args, Command
    from engine.redis.net.networking import Client, RespListener
    from engine.redis.store.jobs import Job, Pipeline
    from engine.redis.store.store_access import StoreAccess
    from engine.replica.replica_process import ReplicaProcess


class Subscriptions(Protocol):
    """Part of `engine.redis.commands.pubsub.PubSub` that other commands use."""

    def complete_reply(self, args: Args, reply: bytes, resp3: bool) -> bytes: ...
    def forget(self, client: Client) -> None: ...


class ScriptResolver(Protocol):
    """Part of `engine.redis.commands.script_commands.ScriptCommands` that MULTI uses."""

    def resolve(self, command: Command, args: Args) -> tuple[Args, bytes | None]: ...


class CommandGateway(Protocol):
    """Part of `engine.redis.gateway.Gateway` that commands use; see there for the methods."""

    acl: Acl | None
    address: str
    announced: str
    listener: RespListener
    store: StoreAccess
    replica: ReplicaProcess

    @property
    def pubsub(self) -> Subscriptions: ...
    @property
    def scripts(self) -> ScriptResolver: ...
    @property
    def request_handler(self) -> KvRequestHandler: ...
    @property
    def counts(self) -> dict[str, int]: ...
    def process_input(self, client: Client) -> None: ...
    def reply(self, client: Client, value: Reply) -> None: ...
    def write(self, client: Client, encoded: bytes) -> None: ...
    def finish_command(self, client: Client, value: Reply) -> None: ...
    def add_job(self, client: Client, job: Job) -> Pipeline: ...
    def start_sentinel(self) -> object: ...
    def await_pipeline(self, client: Client) -> None: ...
    def await_other_shards(self, client: Client, shard: int) -> None: ...
