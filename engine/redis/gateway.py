"""Redis gateway of a replica. The replica's event loop treats it as one more listener for clients.

Simple commands such as GET and SET take a compiled fast path (`engine.kernels.resp`), and never
reach this module. Other commands on keys are sent to the executor, which runs them at the leader of
their shard. Each such command, transaction or script is a `Job`. Consecutive jobs of one connection
are sent together, as its `Pipeline`.

The gateway itself handles commands that iterate over many keys (`scan`), and those about the
connection (`connection_commands`). The commands of a connection take effect in the order in which
they were sent.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, cast

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import slot_of
from engine.kernels.resp import CommandBatch, ProtocolError
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.messages import ClientResponse
from engine.redis import replies
from engine.redis.acl import Acl, Unauthenticated
from engine.redis.commands import info, keyspace_commands, multi, pubsub
from engine.redis.commands.command_table import EVAL_COMMANDS, unknown_command
from engine.redis.commands.connection_commands import run_connection_command
from engine.redis.commands.pending_command import ResponseReceiver
from engine.redis.commands.scan import ScanCommands
from engine.redis.commands.script_commands import ScriptCommands
from engine.redis.commands.sentinel import Sentinel
from engine.redis.databases import key_prefix
from engine.redis.datatypes.command import Command
from engine.redis.executor.deliveries import POPS
from engine.redis.executor.executor import Executor
from engine.redis.internal_errors import INTERNAL_ERROR, report_exception
from engine.redis.net.inline_commands import split_args
from engine.redis.net.networking import OUTPUT_HARD_LIMIT, Client, RespListener
from engine.redis.orderly_stop import OrderlyStop
from engine.redis.replies import NULLS, OUTAGES, CommandError, EncodedReply, Reply
from engine.redis.store.divided_command import (
    DIVISIBLE,
    SHORT_MGET_KEYS,
    DividedCommand,
    check_long_command,
    is_too_long,
)
from engine.redis.store.group_connections import GroupConnections, MemberConnections
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT
from engine.redis.store.jobs import Job, Pipeline, Slot, words_size
from engine.redis.store.store_access import StoreAccess
from engine.redis.users import UserList
from engine.runtime.tcp_ports import format_address
from engine.sansio import NEVER, SECOND, Event, Int64, Link, Nanos, RequestBatch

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
GIVEN_UP_MS = 1000
"""Milliseconds of silence after which a client that has closed its end of the socket counts as
gone, so that the elements of its non-blocking pop, such as LPOP, are put back. It is not 0 because
tools such as `nc` close their end right after the last command, but still read the replies."""
NO_LEADER = "Redis clients are disconnected, since no leader responds to their commands."
NOT_SHARDED_YET = "LOADING this store is about to become a part of a sharded store"
HTTP_REQUEST = re.compile(rb"(GET|PUT|HEAD|DELETE) /|(POST|OPTIONS|CONNECT|PATCH) ")
"""Beginning of an HTTP request. A web page could send one to make a browser run commands, so such
connections are closed."""


class _DeferredError(Exception):
    """Raised to postpone a command until all earlier commands of its connection have been
    answered."""


class Gateway:
    """Serves Redis clients for the replica that it is attached to. Raises EngineError if it cannot
    listen at `address`.

    * `member_endpoints` returns the client endpoint of each member of the group.
    * `token` is the path of the token file, for endpoints on TCP.
    * `users` are the users who may log in; with None, only this process's account is served.
    * `listener_factory` creates the listener.
    * `redirects` makes a sharded store send clients to the replicas that serve their keys, as in
      Redis Cluster.
    * `awaits_shards` refuses clients until the store is sharded.
    * `announce` is the address that CLUSTER and MOVED return. Port 0 stands for the listening port.
    * `is_inherited` means that this replica replaces another, which may still serve at `address`.
      The gateway then starts to listen only once this replica is a voter.
    """

    roles = frozenset({ROLE})
    replica: ReplicaProcess
    store: StoreAccess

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
        is_inherited: bool = False,
    ) -> None:
        self._member_endpoints, self._token = member_endpoints, token
        self.scripts, self._is_attached = ScriptCommands(self), False
        self.listener: RespListener = listener_factory(
            address,
            self._on_connect,
            self.process_input,
            self._on_disconnect,
            reuse_port=reuse_port,
            listens=not is_inherited,
        )
        self._awaits_vote = is_inherited
        host, port = self.listener.address
        self.address = format_address(host, port)
        self.announced = format_address(announce[0], announce[1] or port) if announce else ""
        self._unauthenticated = Unauthenticated(self.listener)
        self.acl = None if users is None else Acl(users, self.listener, self._unauthenticated)
        has_checks = users is not None or listener_factory is not RespListener
        self._timer_at: Nanos | None = 0 if has_checks else None
        self._redirects, self._awaits_shards = redirects, awaits_shards
        self._outage_until: Nanos = 0
        self.commands: Int64 = 0
        """Number of Redis commands that this gateway has handled in Python, rather than in the
        compiled code for simple commands such as GET and SET."""

    def attach(self, replica: ReplicaProcess) -> None:
        """Connect the gateway to the replica whose store it serves."""
        self.replica, self._is_attached = replica, True
        self._executor = cast("Executor", self.request_handler.start_executor())
        self.request_handler.redis_address = self.announced or self.address
        self._use_store(MemberConnections(replica, self._token, self._member_endpoints))

    def _use_store(self, connections: GroupConnections) -> None:
        self.store = StoreAccess(
            self.replica, connections, self._executor.lua, self._on_batch_done, self._on_returned
        )
        self.scan_commands, self.pubsub = ScanCommands(self), pubsub.PubSub(self)
        self._sentinel: Sentinel | None = None

    def start_sentinel(self) -> Sentinel:
        if self._sentinel is None:
            self._sentinel = Sentinel(self, self.pubsub.publish_here)
        return self._sentinel

    @property
    def request_handler(self) -> KvRequestHandler:
        return cast("KvRequestHandler", self.replica.request_handler)

    # --- listener interface -----------------------------------------------------------------------

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        others = self.store.connections.pollables() if self._is_attached else ()
        return (self.listener.fileno(), *others)

    @property
    def counts(self) -> dict[str, int]:
        return {
            "port": self.listener.address[1],
            "clients": len(self.listener.clients),
            "commands": self.commands,
            **self.listener.counts,
            **self.store.forwarder.counts,
            **self.store.lua.counts,
            **self.pubsub.counts,
        }

    @property
    def needs_polling(self) -> bool:
        """Return whether there is work to do although nothing has arrived."""
        wakeup = self.next_wakeup
        return wakeup is not None and wakeup <= time.monotonic_ns()

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time at which to poll again if nothing arrives."""
        if self._must_use_shards or (self._awaits_vote and self._can_take_over()):
            return 0
        wake_at = self.store.next_wakeup(time.monotonic_ns())
        if self._timer_at is not None and self.listener.connection_count:
            wake_at = min(wake_at, self._timer_at)
        if self._sentinel is not None:
            wake_at = min(wake_at, self._sentinel.next_wakeup())
        return None if wake_at == NEVER else wake_at

    @property
    def warning(self) -> str:
        """Return a problem that the operator should know about, or ""."""
        error = "" if self.acl is None else self.acl.users.load_error
        if error:
            return f"No Redis user can log in any more: {error}"
        return NO_LEADER if time.monotonic_ns() < self._outage_until else self.listener.warning

    @property
    def connection_use(self) -> tuple[int, int]:
        """Return (current number of client connections, maximal number)."""
        return self.listener.connection_count, self.listener.clients_max

    def poll(self, frames: int, size: int) -> list[Event]:
        """Process the input from Redis clients and the responses from other replicas. Return the
        resulting store requests that this replica has to execute itself, as an event for its loop.
        `frames` and `size` are ignored."""
        now = time.monotonic_ns()
        if self._must_use_shards:
            self._use_shards()
        if self._awaits_vote and self._can_take_over():
            self._awaits_vote = False
            self.listener.listen()
        self.store.receive(now)
        if self._timer_at is not None and now >= self._timer_at:
            self._on_timer(now)
        self.listener.read_ready(now / SECOND)
        if self._sentinel is not None:
            self._sentinel.poll(now)
        self.listener.flush()  # so that the next frame can confirm these replies
        frames_to_execute = self.store.send_due(now)
        self.listener.flush()
        if not frames_to_execute:
            return []
        return [RequestBatch(tuple([(LINK, frame) for frame in frames_to_execute]))]

    def send(self, link: Link, value: object) -> bool:
        """Receive a message, such as a response, that this replica sends to its own Redis gateway
        as it would to any client. Always return True."""
        self.store.handle_message(value, time.monotonic_ns())
        self.listener.flush()
        return True

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        """Receive the encoded responses to the store requests that this gateway has passed to its
        own replica, and send the resulting replies to the Redis clients."""
        now = time.monotonic_ns()
        for _, body in messages:
            sender, frames = msgpack.unpackb(body, use_list=False)
            self.store.handle_message(ClientResponse(sender, frames), now)
        self.listener.flush()

    def wind_down(self, *, is_restart: bool) -> Iterator[None]:
        """Begin an orderly stop, and return an iterator over its steps. The replica must keep
        running until the iterator is exhausted."""
        self._awaits_vote = False
        return OrderlyStop(self).steps(is_restart=is_restart)

    def close(self, linger_ms: int = 0) -> None:
        self.listener.close()
        if self._is_attached:
            self.store.connections.close()

    def _on_batch_done(
        self,
        clients: list[Client],
        calls: list[tuple[ResponseReceiver, bytes | None]],
        truncated: list[tuple[Client, CommandBatch]],
        reply: bytes,
    ) -> None:
        """Continue after the store has answered a batch of key/value requests. `reply` is the error
        reply if the batch has failed, and otherwise b"".

        * `clients` now have the replies to all their simple commands, such as GET, in their output.
        * `calls` pairs each request that the gateway made for another command with its response.
          They are delivered first, because those commands block their connections.
        * `truncated` pairs clients with commands to resend, because their responses did not fit.
        """
        for caller, response in calls:
            if response is None:
                caller.on_error(EncodedReply(reply))
            else:
                caller.on_response(response)
        for client, batch in truncated:
            client.postponed_batch = batch
        for client in (*clients, *[client for client, _ in truncated]):
            if reply and reply in OUTAGES:
                self._hang_up(client)
                self.listener.drop(client, graceful=True)  # the error is in its output
            self.process_input(client)
            self.listener.mark_writable(client)

    def _can_take_over(self) -> bool:
        """Return whether this replica is a voter and has caught up, so that it can take over the
        Redis port from the replica that it replaces."""
        raft = self.replica.raft
        return raft.membership.is_voter and self.replica.applied_index >= raft.commit_index

    @property
    def _must_use_shards(self) -> bool:
        """Return whether the store has become sharded while this gateway still treats it as
        unsharded."""
        return self.request_handler.is_sharded and not self.store.is_sharded

    def _use_shards(self) -> None:
        """Switch the gateway to sharded operation after the store has become sharded. This
        disconnects all clients, since their commands may have been sent to the unsharded store."""
        for client in list(self.listener.clients.values()):
            self.listener.drop(client, graceful=True)
        self.store.connections.close()
        self._use_store(GroupConnections(self.replica, self._token))
        if self._redirects:
            self.store.nodes = self.store.watch_nodes(self.announced or self.address)

    # --- connections -----------------------------------------------------------------------------

    def _on_connect(self, client: Client) -> None:
        if self.acl is None and self._unauthenticated.add_if_foreign(client):
            self._timer_at = self._timer_at or 0
            return
        if self._awaits_shards and not self.store.is_sharded:
            self.reject_input(client, NOT_SHARDED_YET)
            return
        self.store.connections.on_client_connected(time.monotonic_ns())
        if self.acl is not None:
            self.acl.require_auth(client)

    def _on_timer(self, now: Nanos) -> None:
        """Close connections that have timed out or lost their permission."""
        self._timer_at = now + TIMER_INTERVAL
        self.listener.on_timer(now / SECOND)
        self._unauthenticated.on_timer()
        if self.acl is not None:
            self.acl.on_timer()

    def _on_disconnect(self, client: Client) -> None:
        self._unauthenticated.discard(client)
        client.end_transaction()
        client.postponed_batch = client.deferred = None
        self.pubsub.forget(client)
        if client.pipeline is not None:
            self.store.end_wait(client.pipeline)

    def process_input(self, client: Client) -> None:
        """Execute the commands that a client has sent, until none is left or one has to wait."""
        stream = client.stream
        if client.postponed_batch is not None and not client.output_full and not stream.closed:
            self.store.add_batch(client.postponed_batch)
            client.postponed_batch = None
        while not (client.busy or client.discard_input or stream.closed or client.output_full):
            command: list[bytes] | bytes | None = client.deferred
            client.deferred = None
            try:
                command = command or stream.next_command(self.store.buffer)
            except ProtocolError as error:
                self.reject_input(client, f"ERR Protocol error: {error}")
                break
            if command is None:
                break
            try:
                self._handle_input(client, command)
            except Exception:
                self.reply(client, report_exception())
                client.close_after_reply = client.discard_input = True
                client.busy = client.pipeline is not None
        if stream.pending_count:
            self.store.on_plain_commands()
        if client.pipeline is not None:
            self._send_pipeline(client, client.pipeline)

    def reject_input(self, client: Client, message: str) -> None:
        """Reply with an error and close the connection: the rest of its input cannot be parsed."""
        self.write(client, replies.encode_error(message))
        client.close_after_reply = client.discard_input = True

    def _hang_up(self, client: Client) -> None:
        """Close a connection once its pending replies are sent, because no leader has answered its
        command. Client libraries retry after a closed connection, but not after an error reply."""
        if not self.store.is_stopping:
            self._outage_until = time.monotonic_ns() + 2 * FRAME_TIMEOUT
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
        try:
            if (size := sum(map(len, args))) > COMMAND_BYTES_MAX:
                check_long_command(args, size, COMMAND_BYTES_MAX)
            self._dispatch(client, client.find_command(args), args)
        except _DeferredError:
            client.deferred, client.busy = args, True
        except CommandError as error:
            if args[0].lower() in (b"post", b"host:"):
                self.listener.drop(client)
            elif args[0].lower() == b"exec" and len(args) > 1:
                error = multi.abort(client, error)
            client.queue_failed = client.queue is not None
            self.reply(client, error.with_traceback(None))
        if client.pipeline is not None and client.pipeline.is_closed:
            client.busy = True
        self._choose_path(client)

    def _choose_path(self, client: Client) -> None:
        """Decide whether compiled code may handle a connection's simple commands, such as GET and
        SET, without Python. It may not during MULTI, while other commands are pending, in a
        database other than 0, or while the client is subscribed."""
        is_special = client.queue is not None or client.pipeline is not None or client.database
        client.stream.no_fast_path = bool(is_special or client.subscription_count)

    def _dispatch(self, client: Client, command: Command, args: list[bytes]) -> None:
        name = command.name
        if client.subscription_count and not client.stream.resp3:
            pubsub.check_allowed(name)
        if command.sharded and not self.store.is_sharded:
            raise unknown_command(args)
        if client.queue is not None and name not in multi.NEVER_QUEUED:
            multi.queue_command(self, client, command, args)
        elif command.run is not None:
            self._run_key_command(client, command, args)
        elif name in EVAL_COMMANDS:
            self.scripts.evaluate(client, command, args)
        elif name in multi.COMMANDS:
            multi.COMMANDS[name](self, client, args)
        elif name in self.pubsub.commands:
            self.pubsub.commands[name](client, args)
        elif name == "script":
            self.scripts.script(client, args)
        elif name == "sentinel":
            self.await_pipeline(client)
            self.start_sentinel().run(client, args)
        elif name == "info":
            self.await_pipeline(client)
            info.run_info(self, client, args)
        elif name in self.scan_commands.commands:
            self.await_pipeline(client)
            self.scan_commands.commands[name](client, args)
        elif name in keyspace_commands.COMMANDS:
            self.await_pipeline(client)
            keyspace_commands.COMMANDS[name](self, client, args)
        else:
            if name not in ("ping", "echo", "select"):
                self.await_pipeline(client)
            self.reply(client, run_connection_command(self, client, name, args))

    # --- pipelines --------------------------------------------------------------------------------

    def _run_key_command(self, client: Client, command: Command, args: list[bytes]) -> None:
        store, database, is_write = self.store, client.database, "write" in command.flags
        if len(args) > 2 and command.name in DIVISIBLE and self._divide(client, command, args):
            return
        shard, slot = store.locate(database, command.keys(args) if store.is_sharded else ())
        task = database, client.stream.resp3, slot, (args,), None
        job, is_pop = Job(task, shard, words_size(args), is_write), command.name in POPS
        if command.find_timeout is not None and (timeout := command.find_timeout(args)) is not None:
            self.await_pipeline(client)
            job.timeout, job.is_hopeful = timeout, is_pop and client.was_served
        elif store.is_sharded and "wakes" in command.flags:
            self.await_other_shards(client, shard)
        pipeline = self.add_job(client, job)
        if is_pop:
            pipeline.add_pop(job)
        if job.timeout is not None:
            pipeline.is_closed = True

    def _divide(self, client: Client, command: Command, args: list[bytes]) -> bool:
        """Split a multi-key command such as MGET or DEL into several requests to shard leaders, if
        its keys may be in different shards or are too many for one request. Return whether it was
        split. In cluster mode, keys in different hash slots raise CommandError instead."""
        store, prefix = self.store, key_prefix(client.database)
        if store.nodes is not None:
            store.locate(client.database, args[1:])
        is_long_mget = command.name == "mget" and len(args) > 1 + SHORT_MGET_KEYS
        is_long = is_long_mget or is_too_long(args[1:])
        if not is_long and (not store.is_sharded or store.nodes is not None):
            return False
        pipeline = self._pipeline_of(client)
        pipeline.slots.append(
            DividedCommand(
                pipeline,
                (client.database, client.stream.resp3, 0, (args,), None),
                "write" in command.flags,
                lambda key: store.shard_of_slot(slot_of(prefix + key)),
            )
        )
        return True

    def _pipeline_of(self, client: Client) -> Pipeline:
        if client.pipeline is None:
            client.pipeline = Pipeline(client, time.monotonic_ns())
        return client.pipeline

    def add_job(self, client: Client, job: Job) -> Pipeline:
        """Queue a command, transaction or script (`job`) for sending to the leader of its shard.
        Return the client's pipeline, the group of commands with which it is sent."""
        pipeline = client.pipeline or self._pipeline_of(client)
        pipeline.slots.append(job)
        pipeline.add(job)
        return pipeline

    def await_pipeline(self, client: Client) -> None:
        """If earlier commands of the connection are unanswered, postpone the current command by
        raising `_DeferredError`. It is started again once they are answered."""
        if client.pipeline is not None:
            raise _DeferredError

    def await_other_shards(self, client: Client, shard: int) -> None:
        """Postpone the current command if the connection has earlier commands pending for a shard
        other than `shard`. Otherwise a blocked client that this command wakes might not see those
        earlier writes."""
        pipeline = client.pipeline if self.store.is_sharded else None
        if pipeline is not None and any(job.shard != shard for job in pipeline.unsent):
            raise _DeferredError

    def _send_pipeline(self, client: Client, pipeline: Pipeline) -> None:
        client.busy = True
        if not pipeline.in_flight and not client.output_full and not client.stream.closed:
            self.store.send_jobs(pipeline)
        if pipeline.wait is not None and client.close_after_reply:  # the client may be gone
            client.discard_input = True
            self.store.end_wait(pipeline)

    def _on_returned(self, pipeline: Pipeline) -> None:
        """Handle the leaders' results for a client's pipelined commands: send the client the
        replies that are next in order, and continue with its input."""
        client: Client = pipeline.client
        slots, stream = pipeline.slots, client.stream
        if pipeline.pop is not None and not stream.closed and _is_given_up(client, pipeline.pop):
            self.listener.drop(client, graceful=True)
        while slots and (reply := slots[0].reply) is not None:
            slot: Slot = slots.popleft()
            if reply in OUTAGES:
                self._hang_up(client)
                slots.clear()
            elif not stream.closed:
                stream.reply(bytes(reply))  # `reply` accepts only exact bytes
                slot.end = client.sent_bytes + stream.unsent
        if not slots:
            client.pipeline, client.busy = None, False
            self._choose_path(client)
        elif sum([len(slot.reply or b"") for slot in slots]) > OUTPUT_HARD_LIMIT:
            self.listener.drop(client)
        self.listener.mark_writable(client)
        self.process_input(client)

    # --- replies ----------------------------------------------------------------------------------

    def reply(self, client: Client, value: Reply) -> None:
        """Send a reply to a client, after the replies to its earlier commands."""
        self.write(client, replies.encode_reply(value, client.stream.resp3))

    def write(self, client: Client, encoded: bytes) -> None:
        """Send an already encoded reply to a client, after the replies to its earlier commands."""
        if client.pipeline is None:
            client.stream.reply(encoded)
            self.listener.mark_writable(client)
        else:
            client.pipeline.add_reply(encoded)

    def finish_command(self, client: Client, value: Reply) -> None:
        """Send the reply to a command that the gateway has answered asynchronously, and continue
        with the client's next command. If the reply means that no leader has answered, close the
        connection instead."""
        if client.discard_input and not client.busy:  # an internal error was its last reply
            return
        try:
            if type(value) is EncodedReply and value in OUTAGES:
                self._hang_up(client)
            else:
                self.reply(client, value)
        except Exception:
            value = report_exception()
            self.reply(client, value)
        if value is INTERNAL_ERROR:
            client.close_after_reply = client.discard_input = True
        client.busy = False
        self._choose_path(client)
        self.process_input(client)


def _is_given_up(client: Client, pop: Job) -> bool:
    """Return whether a client has gone away, and so would not read the elements that its pop
    command, such as BLPOP, has removed. Writing the reply would not reveal that, since the write
    would still succeed."""
    if pop.timeout is None:
        return client.has_left(GIVEN_UP_MS)
    return pop.reply is not None and pop.reply not in NULLS and client.has_left(0)
