"""Redis gateway of a replica; to the event loop it is one more listener for clients.

Commands on the fast path are handled by `engine.kernels.resp` and never reach this module. Of the
others, some need one request to the store (`simple_commands`), some read before they write
(`optimistic_batches`), some go through many keys (`scan`), some run scripts (`script_commands`),
and most are about the connection (`connection_commands`). The commands of a connection are executed
one after the other.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

import msgpack  # type: ignore[import-untyped]

from engine.kernels.resp import CommandBatch, ProtocolError
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.commands import TOO_LARGE
from engine.kv.messages import ClientResponse
from engine.redis import replies
from engine.redis.acl import Acl
from engine.redis.commands import keyspace_commands, multi
from engine.redis.commands.command_table import EVAL_COMMANDS, Command, unknown_command
from engine.redis.commands.connection_commands import run_connection_command
from engine.redis.commands.pending_command import ResponseReceiver
from engine.redis.commands.scan import ScanCommands
from engine.redis.commands.script_commands import ScriptCommands
from engine.redis.commands.simple_commands import StoreRequest
from engine.redis.internal_errors import INTERNAL_ERROR, report_exception
from engine.redis.lua.process import LuaProcess
from engine.redis.net.inline_commands import split_args
from engine.redis.net.networking import Client, RespListener
from engine.redis.replies import CommandError, EncodedReply, Reply
from engine.redis.store.request_buffers import new_request_buffer
from engine.redis.store.store_access import StoreAccess
from engine.redis.store.store_part import StorePart
from engine.redis.store.whole_store import WholeStore
from engine.redis.users import UserList
from engine.runtime.tcp_ports import format_address
from engine.sansio import SECOND, Event, Link, Nanos, RequestBatch, earliest

if TYPE_CHECKING:
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.replica.replica_process import ReplicaProcess

ROLE = "redis"
LINK = Link(ROLE)
COMMAND_BYTES_MAX = 8 << 20
"""Maximum bytes of all arguments of a command: replicas reject longer frames, which would block
other commands. The same limit is in `engine.kernels.resp`."""
TIMER_INTERVAL: Nanos = SECOND // 4
"""Time between two checks for connections that have to be closed."""
NOT_SHARDED_YET = "LOADING this store is about to become a part of a sharded store"
HTTP_REQUEST = re.compile(rb"(GET|PUT|HEAD|DELETE) /|(POST|OPTIONS|CONNECT|PATCH) ")
"""Beginning of an HTTP request. A web page could send one to make a browser run commands, so such
connections are closed."""


class Gateway:
    """Serves Redis clients for the replica that it is attached to.

    `member_endpoints` returns the client endpoint of each member of the group; `token` is the path
    of the token file for endpoints on TCP. `listener_factory` makes the listener. `users` may log
    in; None accepts every client. If the store is sharded, `redirects` sends clients to the
    replicas that serve their keys, as in Redis Cluster. `awaits_shards` refuses clients until the
    store is sharded. `announce` is the address that CLUSTER and MOVED return, with port 0 for the
    one that it listens at. Raises EngineError if it cannot listen.
    """

    roles = frozenset({ROLE})
    replica: ReplicaProcess

    def __init__(
        self,
        address: tuple[str, int],
        member_endpoints: Callable[[], Mapping[int, str]],
        *,
        token: str | None = None,
        reuse_port: bool = False,
        users: UserList | None = None,
        listener_factory: Callable[..., RespListener] = RespListener,
        redirects: bool = False,
        awaits_shards: bool = False,
        announce: tuple[str, int] | None = None,
    ) -> None:
        self.request_buffer, self._token = new_request_buffer(), token
        self._lua = LuaProcess()
        self._scripts = ScriptCommands(self, self._lua)
        whole_store = WholeStore(
            self.request_buffer, member_endpoints, token, self._on_batch_done, self._lua.run
        )
        self.store: StoreAccess = whole_store
        self._attach_store = whole_store.attach
        self.scan_commands = ScanCommands(self)
        self.listener = listener_factory(
            address,
            self._on_connect,
            self.process_input,
            self._on_disconnect,
            reuse_port=reuse_port,
        )
        host, port = self.listener.address
        self.address = format_address(host, port)
        self.announced = format_address(announce[0], announce[1] or port) if announce else ""
        self.acl = None if users is None else Acl(users, self.listener)
        has_checks = users is not None or listener_factory is not RespListener
        self._timer_at: Nanos | None = 0 if has_checks else None
        self._redirects, self._awaits_shards = redirects, awaits_shards
        self.commands = 0
        """Number of commands that were not on the fast path."""

    def attach(self, replica: ReplicaProcess) -> None:
        """Set the replica that this gateway serves for."""
        self.replica = replica
        self._attach_store(replica)

    @property
    def request_handler(self) -> KvRequestHandler:
        return cast("KvRequestHandler", self.replica.request_handler)

    # --- listener interface -----------------------------------------------------------------------

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        return (self.listener.fileno(), self._lua.fileno(), *self.store.pollables())

    @property
    def counts(self) -> dict[str, int]:
        return {
            "port": self.listener.address[1],
            "clients": len(self.listener.clients),
            "commands": self.commands,
            **self.listener.counts,
            **self.store.counts,
            **self._lua.counts,
        }

    @property
    def needs_polling(self) -> bool:
        """Return whether there is work to do although nothing has arrived."""
        wakeup = self.next_wakeup
        return wakeup is not None and wakeup <= time.monotonic_ns()

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time at which to poll again if nothing arrives."""
        if self._must_use_shards:
            return 0
        timer_at = self._timer_at if self.listener.connection_count else None
        return earliest(self.store.next_wakeup, self._lua.next_wakeup, timer_at)

    @property
    def warning(self) -> str:
        """Return a problem that the operator should know about, or ""."""
        error = "" if self.acl is None else self.acl.users.load_error
        return f"No Redis user can log in any more: {error}" if error else self.listener.warning

    def poll(self, frames: int, size: int) -> list[Event]:
        """Handle what has arrived, and return request frames for this replica's own request
        handler."""
        now = time.monotonic_ns()
        if self._must_use_shards:
            self._use_shards()
        self.store.receive(now)
        self._lua.poll(now)
        if self._timer_at is not None and now >= self._timer_at:
            self._on_timer(now)
        self.listener.read_ready(now / SECOND)
        frames_to_execute = self.store.send_due(now)
        self.listener.flush()
        if not frames_to_execute:
            return []
        return [RequestBatch(tuple([(LINK, frame) for frame in frames_to_execute]))]

    def send(self, link: Link, value: object) -> bool:
        """Handle a message from this replica's own request handler."""
        self.store.handle_message(value, time.monotonic_ns())
        self.listener.flush()
        return True

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        """Handle the responses that the replica's own request handler made in a loop iteration."""
        now = time.monotonic_ns()
        for _, body in messages:
            sender, frames = msgpack.unpackb(body, use_list=False)
            self.store.handle_message(ClientResponse(sender, frames), now)
        self.listener.flush()

    def close(self, linger_ms: int = 0) -> None:
        self.listener.close()
        self._lua.close()
        self.store.close()

    def _on_batch_done(
        self,
        clients: list[Client],
        calls: list[tuple[ResponseReceiver, bytes | None]],
        truncated: list[tuple[Client, CommandBatch]],
        reply: bytes,
    ) -> None:
        """Deliver the responses to a batch, or `reply` if it failed.

        Single commands come first, because they block other commands of their connection.
        """
        for caller, response in calls:
            if response is None:
                caller.on_error(EncodedReply(reply))
            else:
                caller.on_response(response)
        for client, batch in truncated:
            client.postponed_batch = batch
        for client in (*clients, *[client for client, _ in truncated]):
            self.process_input(client)
            self.listener.mark_writable(client)

    @property
    def _must_use_shards(self) -> bool:
        """Return whether the store has become a sharded one."""
        return self.request_handler.is_sharded and not self.store.is_sharded

    def _use_shards(self) -> None:
        """Serve a store that has become a sharded one. Clients that are connected have to connect
        again, since their commands may have been sent to the unsharded store."""
        from engine.redis.store.sharded_store import ShardedStore

        for client in list(self.listener.clients.values()):
            self.listener.drop(client, graceful=True)
        self.store.close()
        self.request_buffer = new_request_buffer()
        self.store = ShardedStore(
            self.replica,
            self.request_buffer,
            self._token,
            self._on_batch_done,
            self._lua.run,
            self.announced or self.address,
            redirects=self._redirects,
        )
        self.scan_commands = ScanCommands(self)

    # --- connections -----------------------------------------------------------------------------

    def _on_connect(self, client: Client) -> None:
        if self._awaits_shards and not self.store.is_sharded:
            self.reject_input(client, NOT_SHARDED_YET)
            return
        self.store.on_client_connected()
        if self.acl is not None:
            self.acl.require_auth(client)

    def _on_timer(self, now: Nanos) -> None:
        """Close connections that have timed out or lost their permission."""
        self._timer_at = now + TIMER_INTERVAL
        self.listener.on_timer(now / SECOND)
        if self.acl is not None:
            self.acl.on_timer()

    def _on_disconnect(self, client: Client) -> None:
        if self.acl is not None:
            self.acl.on_disconnect(client)
        client.end_transaction()
        client.postponed_batch = None

    def process_input(self, client: Client) -> None:
        """Execute the commands of a connection until one has to wait."""
        stream = client.stream
        if client.postponed_batch is not None and not client.output_full and not stream.closed:
            self.store.add_batch(client.postponed_batch)
            client.postponed_batch = None
        while not (client.busy or client.discard_input or stream.closed or client.output_full):
            try:
                command = stream.next_command(self.request_buffer)
            except ProtocolError as error:
                self.reject_input(client, f"ERR Protocol error: {error}")
                return
            if command is None:
                self.store.on_input_handled()
                return
            try:
                self._handle_input(client, command)
            except Exception:
                self.finish_command(client, report_exception())

    def reject_input(self, client: Client, message: str) -> None:
        """Reply with an error and close the connection: the rest of its input cannot be parsed."""
        client.stream.reply(replies.encode_error(message))
        client.close_after_reply = client.discard_input = True
        self.listener.mark_writable(client)

    def _handle_input(self, client: Client, data: list[bytes] | bytes) -> None:
        if isinstance(data, bytes):
            if client.is_new and HTTP_REQUEST.match(data):
                self.listener.drop(client)
                return
            words = split_args(data)
            if words is None:
                self.reject_input(client, "ERR Protocol error: unbalanced quotes in request")
                return
            data = words
        client.is_new = False
        if data:
            self.commands += 1
            self._process_command(client, data)

    def _process_command(self, client: Client, args: list[bytes]) -> None:
        if args[0].lower() in (b"post", b"host:"):
            self.listener.drop(client)
            return
        try:
            if (size := sum(map(len, args))) > COMMAND_BYTES_MAX:
                raise CommandError(
                    replies.store_error((TOO_LARGE, "request", size, COMMAND_BYTES_MAX))
                )
            command = client.find_command(args)
            if command.sharded and not self.store.is_sharded:
                raise unknown_command(args)
            if command.name in EVAL_COMMANDS:
                script = self._scripts.resolve(client, command, args)
                if client.queue is None:
                    self._scripts.evaluate(client, script, args)
                else:
                    multi.queue_command(self, client, script, args)
            elif client.queue is not None and command.name not in multi.NEVER_QUEUED:
                multi.queue_command(self, client, command, args)
            elif command.name == "script":
                self._scripts.script(client, args)
            elif command.run is not None:
                self._run_key_command(client, command, args)
            elif command.name in self.scan_commands.commands:
                self.scan_commands.commands[command.name](client, args)
            elif command.name in keyspace_commands.COMMANDS:
                keyspace_commands.COMMANDS[command.name](self, client, args)
            elif command.name in multi.COMMANDS:
                multi.COMMANDS[command.name](self, client, args)
            else:
                self.reply(client, run_connection_command(self, client, command.name, args))
        except CommandError as error:
            if client.queue is not None:
                client.queue_failed = True
            self.reply(client, error)
        client.stream.no_fast_path = client.queue is not None

    def _run_key_command(self, client: Client, command: Command, args: Sequence[bytes]) -> None:
        client.busy = True
        try:
            self.store.run_command(command, args, partial(self.finish_command, client))
        except CommandError:
            client.busy = False
            raise

    # --- used by command handlers -----------------------------------------------------------------

    def reply(self, client: Client, value: Reply) -> None:
        """Send a reply."""
        client.stream.reply(replies.encode_reply(value, client.stream.resp3))
        self.listener.mark_writable(client)

    def run_request(self, client: Client, part: StorePart, request: StoreRequest) -> None:
        """Send requests to a part of the store, and finish the command with their result."""
        client.busy = True
        part.run_request(request, partial(self.finish_command, client))

    def finish_command(self, client: Client, value: Reply) -> None:
        """Send the reply of the command that was being executed, and go on with the next."""
        if client.discard_input and not client.busy:  # an internal error was its last reply
            return
        try:
            self.reply(client, value)
        except Exception:
            value = report_exception()
            self.reply(client, value)
        if value is INTERNAL_ERROR:
            client.close_after_reply = client.discard_input = True
        client.busy = False
        self.process_input(client)
