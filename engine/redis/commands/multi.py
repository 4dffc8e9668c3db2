"""MULTI, EXEC and WATCH: queued commands are executed in one store transaction."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from engine.kv import commands
from engine.kv.commands import KEYS_ONLY
from engine.kv.messages import READ
from engine.redis import replies
from engine.redis.commands.command_table import Command
from engine.redis.commands.connection_commands import OK, run_connection_command
from engine.redis.commands.simple_commands import StoreRequest
from engine.redis.commands.transaction import TRANSACTION_KEYS_MAX, Transaction
from engine.redis.lua.jobs import LuaCall
from engine.redis.replies import CommandError, EncodedReply, Reply, check_limit

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

NEVER_QUEUED = {"multi", "exec", "discard", "watch", "reset", "quit"}
"""Commands that are executed at once, even after MULTI."""
FORBIDDEN_IN_MULTI = {
    "scan", "keys", "dbsize", "randomkey", "flushall", "flushdb", "hello", "auth", "script"
}  # fmt: skip
QUEUED_MAX = 4096
QUEUED_BYTES_MAX = 1 << 20
"""Maximum bytes of all queued arguments: the writes must fit one store request."""


def queue_command(
    gateway: CommandGateway, client: Client, command: Command | LuaCall, args: Sequence[bytes]
) -> None:
    """Queue a command after MULTI. Raises CommandError if it cannot be queued; EXEC then fails."""
    assert client.queue is not None
    if command.name in FORBIDDEN_IN_MULTI:
        raise CommandError(f"ERR '{command.name}' is not supported between MULTI and EXEC")
    keys = command.keys(args)
    if keys:
        gateway.store.find_part(keys)
    if type(command) is LuaCall and command.name.startswith("evalsha"):
        # Each text counts once, because the queue keeps it even if the cache drops it.
        digests = (one.digest for one, _ in client.queue if type(one) is LuaCall)
        client.queued_bytes += 0 if command.digest in digests else len(command.text)
    client.queue.append((command, args))
    client.queued_bytes += sum(map(len, args))
    client.queued_keys.update(keys)
    too_long = "the transaction is too long: it may have"
    check_limit(too_long, len(client.queue), QUEUED_MAX, "commands")
    check_limit(too_long, client.queued_bytes, QUEUED_BYTES_MAX, "bytes")
    key_count = len(client.queued_keys | client.watched.keys())
    check_limit("a transaction may have", key_count, TRANSACTION_KEYS_MAX, "keys")
    client.stream.reply(replies.QUEUED)


def multi(gateway: CommandGateway, client: Client, args: Sequence[bytes]) -> None:
    if client.queue is not None:
        gateway.reply(client, CommandError("ERR MULTI calls can not be nested"))
        return
    client.queue = []
    gateway.reply(client, OK)


def discard(gateway: CommandGateway, client: Client, args: Sequence[bytes]) -> None:
    if client.queue is None:
        raise CommandError("ERR DISCARD without MULTI")
    client.end_transaction()
    gateway.reply(client, OK)


def exec_(gateway: CommandGateway, client: Client, args: Sequence[bytes]) -> None:
    queued, queue_failed, watched = client.queue, client.queue_failed, client.watched
    if queued is None:
        raise CommandError("ERR EXEC without MULTI")
    client.end_transaction()
    if queue_failed:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    key_commands = [(command, args) for command, args in queued if _uses_store(command)]

    def on_done(result: Reply) -> None:
        if type(result) is list:
            gateway.finish_command(client, _merge_replies(gateway, client, queued, result))
        elif result is None:
            gateway.finish_command(client, EncodedReply(replies.null_array(client.stream.resp3)))
        else:
            gateway.finish_command(client, result)

    if key_commands or watched:
        transaction = Transaction(key_commands, watched, on_done, time.monotonic_ns())
        part = gateway.store.find_part(transaction.keys)
        client.busy = True
        part.batches.add(transaction)
    else:
        gateway.reply(client, _merge_replies(gateway, client, queued, []))


def _uses_store(command: Command | LuaCall) -> bool:
    return isinstance(command, LuaCall) or command.run is not None


def _merge_replies(
    gateway: CommandGateway,
    client: Client,
    queued: Sequence[tuple[Command | LuaCall, Sequence[bytes]]],
    key_replies: list[Reply],
) -> list[Reply]:
    """Insert the replies of commands without keys between those of the transaction."""
    remaining = iter(key_replies)
    merged: list[Reply] = []
    for command, args in queued:
        if _uses_store(command):
            merged.append(next(remaining))
            continue
        try:
            merged.append(run_connection_command(gateway, client, command.name, args))
        except CommandError as error:
            merged.append(error)
    return merged


def watch(gateway: CommandGateway, client: Client, args: Sequence[bytes]) -> None:
    if client.queue is not None:
        gateway.reply(client, CommandError("ERR WATCH inside MULTI is not allowed"))
        return
    keys = [key for key in dict.fromkeys(args[1:]) if key not in client.watched]
    if (count := len(client.watched) + len(keys)) > TRANSACTION_KEYS_MAX:
        raise CommandError(f"ERR at most {TRANSACTION_KEYS_MAX} keys can be watched, not {count}")
    if not keys:
        gateway.reply(client, OK)
        return

    def on_revisions(responses: list[Any]) -> Reply:
        for key, (code, _, _, _, rows) in zip(keys, responses, strict=True):
            assert code == commands.OK
            client.watched[key] = rows[0][3] if rows else 0
        return OK

    ranges = [commands.key_range(key, None, 1, KEYS_ONLY) for key in keys]
    part = gateway.store.find_part([*client.watched, *keys])
    gateway.run_request(client, part, StoreRequest(READ, ranges, on_revisions))


COMMANDS: dict[str, Callable[[CommandGateway, Client, Sequence[bytes]], None]] = {
    "multi": multi,
    "exec": exec_,
    "discard": discard,
    "watch": watch,
}
