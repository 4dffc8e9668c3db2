"""MULTI, EXEC and WATCH. The gateway queues the commands of a transaction, and at EXEC sends them
together to the leader, which runs them atomically."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from engine.redis import replies
from engine.redis.commands.command_table import EVAL_COMMANDS
from engine.redis.commands.connection_commands import run_connection_command
from engine.redis.datatypes.command import Args, Command
from engine.redis.executor.deliveries import POPS
from engine.redis.executor.requests import Result
from engine.redis.replies import OK, CommandError, EncodedReply, Reply, check_limit, encode_reply
from engine.redis.store.jobs import Job, words_size

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

NEVER_QUEUED = {"multi", "exec", "discard", "watch", "reset", "quit"}
"""Commands that are executed at once, even after MULTI."""
FORBIDDEN_IN_MULTI = {
    "scan", "keys", "dbsize", "randomkey", "flushall", "flushdb", "hello", "auth", "script",
    "subscribe", "psubscribe", "unsubscribe", "punsubscribe", "sentinel",
}  # fmt: skip
_COUNTING = "publish", "pubsub"
_NO_WRITES = "select", "pubsub"
QUEUED_MAX = 50_000
WATCHED_KEYS_MAX = 20_000
QUEUED_BYTES_MAX = 8 << 20
"""Maximal total size of the commands and scripts in one transaction, which must fit into one
request frame."""


def queue_command(gateway: CommandGateway, client: Client, command: Command, args: Args) -> None:
    """Queue a command after MULTI. Raises CommandError if it cannot be queued; EXEC then fails."""
    assert client.queue is not None
    if command.name in FORBIDDEN_IN_MULTI:
        raise CommandError(f"ERR '{command.name}' is not supported between MULTI and EXEC")
    if command.name in EVAL_COMMANDS:
        args, text = gateway.scripts.resolve(command, args)
        if text is not None and args[1] not in client.queued_scripts:
            client.queued_scripts[args[1]] = text
            client.queued_bytes += len(text)
    if gateway.store.is_sharded and (keys := command.keys(args)):
        gateway.store.locate(client.database, keys)
        client.queued_keys += keys
    client.queue.append((command, args))
    client.queued_bytes += words_size(args)
    too_long = "the transaction is too long: it may have"
    check_limit(too_long, len(client.queue), QUEUED_MAX, "commands")
    check_limit(too_long, client.queued_bytes, QUEUED_BYTES_MAX, "bytes")
    gateway.write(client, replies.QUEUED)


def multi(gateway: CommandGateway, client: Client, args: Args) -> None:
    if client.queue is not None:
        gateway.reply(client, CommandError("ERR MULTI calls can not be nested"))
        return
    client.queue = []
    gateway.reply(client, OK)


def discard(gateway: CommandGateway, client: Client, args: Args) -> None:
    if client.queue is None:
        raise CommandError("ERR DISCARD without MULTI")
    client.end_transaction()
    gateway.reply(client, OK)


def abort(client: Client, error: CommandError) -> CommandError:
    """Discard the client's transaction because its EXEC command was refused with `error`, and
    return the EXECABORT error to reply with."""
    client.end_transaction()
    reason = str(error).removeprefix("ERR ")
    return CommandError(f"EXECABORT Transaction discarded because of: {reason}")


def exec_(gateway: CommandGateway, client: Client, args: Args) -> None:
    queued, scripts, size = client.queue, client.queued_scripts, client.queued_bytes
    if queued is None:
        raise CommandError("ERR EXEC without MULTI")
    watched = [(database, key, mod) for (database, key), mod in client.watched.items()]
    try:
        if client.queue_failed:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        keys = [*client.queued_keys, *[key for _, key, _ in watched]]
        shard, slot = gateway.store.locate(client.database, keys)
    except CommandError:
        client.end_transaction()
        raise
    gateway.await_other_shards(client, shard)
    client.end_transaction()
    executed = [(command, args) for command, args in queued if _is_executed(gateway, command)]
    if not watched and all(command.name == "select" for command, _ in executed):
        gateway.reply(client, [_run_here(gateway, client, *one) for one in queued])
        return
    task = client.database, client.stream.resp3, slot, [args for _, args in executed], watched
    is_write = any(
        "readonly" not in one.flags and one.name not in _NO_WRITES for one, _ in executed
    )
    job = Job(task, shard, size + words_size([key for _, key, _ in watched]), is_write)

    def on_result(result: Result) -> None:
        if isinstance(result, tuple | list):
            result = _merge_replies(gateway, client, queued, result)
        assert isinstance(result, bytes)
        job.reply = result

    job.on_result = on_result
    pipeline = gateway.add_job(client, job)
    pipeline.scripts |= scripts
    if executed and all(command.name in POPS for command, _ in executed):
        pipeline.add_pop(job)
    # Later commands must wait if the transaction has a command that runs in this gateway, or a
    # script whose shard is not known yet.
    pipeline.is_closed |= any(command.run is None for command, _ in queued)


def _is_executed(gateway: CommandGateway, command: Command) -> bool:
    """Return whether a command queued by MULTI has to be sent to the shard's leader at EXEC, rather
    than run by this gateway alone. SELECT is sent too, except in cluster mode."""
    if command.name == "select":
        return gateway.store.nodes is None
    return command.run is not None or command.name in EVAL_COMMANDS or command.name in _COUNTING


def _run_here(gateway: CommandGateway, client: Client, command: Command, args: Args) -> Reply:
    try:
        return run_connection_command(gateway, client, command.name, args)
    except CommandError as error:
        return error


def _merge_replies(
    gateway: CommandGateway,
    client: Client,
    queued: Sequence[tuple[Command, Args]],
    executed: Sequence[bytes],
) -> bytes:
    """Return the reply to EXEC, in the order of the queued commands. It merges the replies from the
    leader (`executed`) with those of the commands that this gateway runs itself."""
    remaining = iter(executed)
    merged: list[Reply] = []
    for command, args in queued:
        reply = next(remaining) if _is_executed(gateway, command) else None
        if reply is None or command.name == "select":
            merged.append(_run_here(gateway, client, command, args))
        elif command.name in _COUNTING:
            reply = gateway.pubsub.complete_reply(args, reply, client.stream.resp3)
            merged.append(EncodedReply(reply))
        else:
            merged.append(EncodedReply(reply))
    return encode_reply(merged, client.stream.resp3)


def watch(gateway: CommandGateway, client: Client, args: Args) -> None:
    if client.queue is not None:
        gateway.reply(client, CommandError("ERR WATCH inside MULTI is not allowed"))
        return
    gateway.await_pipeline(client)  # a key that the same batch writes has no revision yet
    database = client.database
    keys = [key for key in dict.fromkeys(args[1:]) if (database, key) not in client.watched]
    all_keys = [*[key for _, key in client.watched], *keys]
    check_limit("a connection may watch", len(all_keys), WATCHED_KEYS_MAX, "keys")
    check_limit("watched keys may have", words_size(all_keys), QUEUED_BYTES_MAX // 4, "bytes")
    if not keys:
        gateway.reply(client, OK)
        return
    shard, slot = gateway.store.locate(database, all_keys)
    job = Job((database, False, slot, [(b"watch", *keys)], None), shard, words_size(keys), False)

    def on_result(result: Result) -> None:
        assert isinstance(result, bytes)
        job.reply = result
        if result.startswith(b"*"):
            for key, line in zip(keys, result.split()[1:], strict=True):
                client.watched[database, key] = int(line[1:])
            job.reply = b"+OK\r\n"

    job.on_result = on_result
    gateway.add_job(client, job).is_closed = True


COMMANDS: dict[str, Callable[[CommandGateway, Client, Args], None]] = {
    "multi": multi,
    "exec": exec_,
    "discard": discard,
    "watch": watch,
}
