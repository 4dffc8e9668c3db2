"""Subscriptions of a gateway's clients, and PUBLISH, which goes through the log of a shard."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from engine.kernels.request_frames import slot_of
from engine.redis.commands.client_commands import help_reply
from engine.redis.commands.sentinel import EVENT_CHANNELS
from engine.redis.datatypes.command import Args
from engine.redis.datatypes.keyspace import ANY_SLOT
from engine.redis.datatypes.patterns import PATTERN_BYTES_MAX, compile_glob
from engine.redis.executor.requests import COUNTS_SUBSCRIBERS, Result
from engine.redis.executor.subscribers import CHANNELS, PATTERNS
from engine.redis.replies import CommandError, EncodedReply, Push, check_limit, encode_reply
from engine.redis.store.jobs import Job, Pipeline, words_size
from engine.redis.store.message_feeds import MessageFeeds

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

UNREAD_BYTES_MAX = 32 << 20
"""Bytes of messages that a subscriber has not read, beyond which it is disconnected."""
SUBSCRIPTIONS_MAX = 100_000
"""Maximal number of channels and patterns that one connection may subscribe to."""
ALLOWED_IN_RESP2 = {
    "subscribe", "psubscribe", "unsubscribe", "punsubscribe", "ping", "quit", "reset"
}  # fmt: skip
"""Commands that a RESP2 client may still send while it is subscribed. Others are refused, since
RESP2 cannot tell their replies from published messages."""
HELP = {
    "CHANNELS [<pattern>]": "Return the channels that have subscribers.",
    "NUMPAT": "Return the number of patterns that have subscribers.",
    "NUMSUB [<channel> ...]": "Return the number of subscribers of each channel.",
    "HELP": "Print this help.",
}
_PREFIXES = b"", b"p"


class PubSub:
    """Pub/sub in one gateway: it tracks the subscriptions of its clients and delivers messages to
    them. `commands` maps each command name to its handler, which may raise CommandError."""

    def __init__(self, gateway: CommandGateway) -> None:
        self._gateway, store = gateway, gateway.store
        self._subscribers: tuple[dict[bytes, dict[Client, None]], ...] = {}, {}
        """Clients by channel, and by pattern."""
        self._globs: dict[bytes, re.Pattern[bytes]] = {}
        self._feeds = MessageFeeds(
            store.forwarder, store.connections, self._deliver, self._drop_all
        )
        self.commands: dict[str, Callable[[Client, Args], None]] = {
            "subscribe": partial(self._subscribe, CHANNELS),
            "psubscribe": partial(self._subscribe, PATTERNS),
            "unsubscribe": partial(self._unsubscribe, CHANNELS),
            "punsubscribe": partial(self._unsubscribe, PATTERNS),
            "publish": self._publish,
            "pubsub": self._pubsub,
        }

    @property
    def counts(self) -> dict[str, int]:
        return {"channels": len(self._subscribers[CHANNELS]), "patterns": len(self._globs)}

    # --- subscriptions ----------------------------------------------------------------------------

    def _subscribe(self, kind: int, client: Client, args: Args) -> None:
        gateway = self._gateway
        gateway.await_pipeline(client)
        check_limit("a subscription may have", max(map(len, args)), PATTERN_BYTES_MAX, "bytes")
        count = client.subscription_count + len(args) - 1
        check_limit("a connection may have", count, SUBSCRIPTIONS_MAX, "subscriptions")
        is_ready = False

        def on_ready(error: bytes) -> None:
            nonlocal is_ready
            is_ready = True
            names = () if error or client.stream.closed else args[1:]
            reply = EncodedReply(error or b"".join([self._add(kind, client, one) for one in names]))
            self._after_change(client)
            if client.busy:
                gateway.finish_command(client, reply)
            else:
                gateway.reply(client, reply)

        self._feeds.start(on_ready, gateway.store.clock())
        client.busy = not is_ready

    def _add(self, kind: int, client: Client, name: bytes) -> bytes:
        client.subscriptions[kind][name] = None
        clients = self._subscribers[kind].setdefault(name, {})
        clients[client] = None
        self._feeds.reports.set_count((kind, name), len(clients))
        if kind == PATTERNS and name not in self._globs:
            self._globs[name] = compile_glob(name)
        is_match = self._globs[name].fullmatch if kind == PATTERNS else name.__eq__
        if any(map(is_match, EVENT_CHANNELS)):
            self._gateway.start_sentinel()
        return _confirmation(client, _PREFIXES[kind] + b"subscribe", name)

    def _unsubscribe(self, kind: int, client: Client, args: Args) -> None:
        self._gateway.await_pipeline(client)
        for name in args[1:] or list(client.subscriptions[kind]) or [None]:  # type: ignore[list-item]
            self._remove(kind, client, name)
            self._gateway.write(
                client, _confirmation(client, _PREFIXES[kind] + b"unsubscribe", name)
            )
        self._after_change(client)

    def _remove(self, kind: int, client: Client, name: bytes) -> None:
        if name in client.subscriptions[kind]:
            clients = self._subscribers[kind][name]
            del client.subscriptions[kind][name], clients[client]
            self._feeds.reports.set_count((kind, name), len(clients))
            if not clients:
                del self._subscribers[kind][name]
                if kind == PATTERNS:
                    del self._globs[name]

    def forget(self, client: Client) -> None:
        """End all subscriptions of a client."""
        if client.subscription_count:
            for kind in CHANNELS, PATTERNS:
                for name in list(client.subscriptions[kind]):
                    self._remove(kind, client, name)
            self._stop_if_unused()

    def _after_change(self, client: Client) -> None:
        """Hold back a client's replies until the group leaders have recorded its changed
        subscriptions. So once the client has the reply to its SUBSCRIBE, any PUBLISH counts it as a
        subscriber."""

        def release() -> None:
            client.holds -= 1
            self._gateway.listener.mark_writable(client)

        client.holds += 1
        self._feeds.reports.when_reported(release)
        self._stop_if_unused()

    def _stop_if_unused(self) -> None:
        if not any(self._subscribers):
            self._feeds.stop(self._gateway.store.clock())

    # --- counts -----------------------------------------------------------------------------------

    def _pubsub(self, client: Client, args: Args) -> None:
        self._gateway.await_pipeline(client)
        shard, _ = self._gateway.store.locate(0, ())
        self._add_job(client, args, shard, is_write=False).scripts[COUNTS_SUBSCRIBERS] = b""

    def _publish(self, client: Client, args: Args) -> None:
        shard = self._gateway.store.shard_of_slot(slot_of(args[1]))
        self._gateway.await_other_shards(client, shard)
        self._add_job(client, args, shard, is_write=True)

    def _add_job(self, client: Client, args: Args, shard: int, *, is_write: bool) -> Pipeline:
        task = client.database, client.stream.resp3, ANY_SLOT, (args,), None
        job = Job(task, shard, words_size(args), is_write)

        def on_result(result: Result) -> None:
            assert isinstance(result, bytes)
            job.reply = self.complete_reply(args, result, task[1])

        job.on_result = on_result
        return self._gateway.add_job(client, job)

    def complete_reply(self, args: Args, reply: bytes, resp3: bool) -> bytes:
        """Return the reply for a client's PUBLISH or PUBSUB, given the leader's `reply`. The count
        of PUBLISH is raised to at least this gateway's own subscribers, which a new leader may not
        know yet. The gateway answers PUBSUB HELP itself."""
        if args[0].lower() == b"publish":
            own = sum([len(clients) for _, clients in self._receivers(args[1])])
            return b":%d\r\n" % own if reply.startswith(b":") and own > int(reply[1:]) else reply
        if args[1].upper() == b"HELP" and len(args) == 2:
            return encode_reply(help_reply("PUBSUB", HELP), resp3)
        return reply

    # --- messages ---------------------------------------------------------------------------------

    def _receivers(self, channel: bytes) -> list[tuple[tuple[bytes, ...], dict[Client, None]]]:
        """Return the clients that receive a message on `channel`, grouped by subscription. Each
        group comes with the first words of its message: `message`, or `pmessage` and the pattern.
        """
        by_channel, by_pattern = self._subscribers
        found: list[tuple[tuple[bytes, ...], dict[Client, None]]] = []
        if channel in by_channel:
            found.append(((b"message",), by_channel[channel]))
        for pattern, glob in self._globs.items():
            if glob.fullmatch(channel):
                found.append(((b"pmessage", pattern), by_pattern[pattern]))
        return found

    def _deliver(self, messages: Sequence[tuple[bytes, bytes]]) -> None:
        for channel, text in messages:
            for head, clients in self._receivers(channel):
                encoded = encode_reply((*head, channel, text), False)
                for client in list(clients):
                    self._send(client, encoded)

    def publish_here(self, channel: bytes, text_for: Callable[[Client], bytes]) -> None:
        """Publish on `channel` to this gateway's own subscribers only, without going through the
        store. `text_for` returns the message for each client."""
        for head, clients in self._receivers(channel):
            for client in list(clients):
                self._send(client, encode_reply((*head, channel, text_for(client)), False))

    def _send(self, client: Client, encoded: bytes) -> None:
        listener = self._gateway.listener
        client.stream.reply(b">" + encoded[1:] if client.stream.resp3 else encoded)
        listener.mark_writable(client)
        if client.stream.unsent > UNREAD_BYTES_MAX:
            listener.drop(client)
        else:
            listener.count_buffers(client)

    def _drop_all(self) -> None:
        """Disconnect all subscribers after published messages were lost. A closed connection is how
        Redis clients learn that they may have missed messages."""
        groups = [clients for table in self._subscribers for clients in table.values()]
        for client in {client for clients in groups for client in clients}:
            self._gateway.listener.drop(client)


def check_allowed(name: str) -> None:
    """Raise CommandError for a command that a subscriber with RESP2 may not send."""
    if name not in ALLOWED_IN_RESP2:
        raise CommandError(
            f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
            "RESET are allowed in this context"
        )


def _confirmation(client: Client, verb: bytes, name: bytes | None) -> bytes:
    return encode_reply(Push([verb, name, client.subscription_count]), client.stream.resp3)
