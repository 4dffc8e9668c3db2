"""Table of all Redis commands, with the number of arguments, the positions of the keys, and the
implementing function of each."""

from __future__ import annotations

from collections.abc import Sequence

from engine.redis.datatypes import (
    hashes,
    keys,
    lists,
    sets,
    sorted_sets,
    stream_consumers,
    stream_groups,
    stream_info,
    streams,
    strings,
)
from engine.redis.datatypes.command import Command, counted_keys, wrong_argument_count
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.replies import CommandError, Reply


def _run_subcommand(space: Keyspace, args: Sequence[bytes]) -> Reply:
    run = find_command(args).run
    assert run is not None
    return run(space, args)


def _parent(name: str, flags: str) -> Command:
    """Return the table entry for a command such as XGROUP, which only dispatches to its entries in
    `SUBCOMMANDS`."""
    return Command(name, -2, flags, run=_run_subcommand, find_keys=lambda args: args[2:3])


EVAL_COMMANDS = {"eval", "evalsha", "eval_ro", "evalsha_ro"}
BY_CATEGORY = {
    "keyspace": keys.COMMANDS,
    "string": strings.COMMANDS,
    "hash": hashes.COMMANDS,
    "list": lists.COMMANDS,
    "set": sets.COMMANDS,
    "sortedset": sorted_sets.COMMANDS,
    "stream": (
        *streams.COMMANDS,
        *stream_consumers.COMMANDS,
        _parent("xgroup", "write"),
        _parent("xinfo", "readonly"),
    ),
}
"""Commands that access keys, grouped by their ACL category."""

_COMMANDS = (
    *[command for commands in BY_CATEGORY.values() for command in commands],
    Command("evalsha", -3, "noscript movablekeys", find_keys=counted_keys(2)),
    Command("eval", -3, "noscript movablekeys", find_keys=counted_keys(2)),
    Command("evalsha_ro", -3, "readonly noscript movablekeys", find_keys=counted_keys(2)),
    Command("eval_ro", -3, "readonly noscript movablekeys", find_keys=counted_keys(2)),
    Command("publish", 3, "pubsub loading stale fast"),
    Command("subscribe", -2, "pubsub noscript loading stale"),
    Command("psubscribe", -2, "pubsub noscript loading stale"),
    Command("unsubscribe", -1, "pubsub noscript loading stale"),
    Command("punsubscribe", -1, "pubsub noscript loading stale"),
    Command("pubsub", -2, "pubsub loading stale"),
    Command("script", -2, "noscript"),
    Command("scan", -2, "readonly"),
    Command("keys", 2, "readonly"),
    Command("dbsize", 1, "readonly fast"),
    Command("randomkey", 1, "readonly"),
    Command("flushall", -1, "write"),
    Command("flushdb", -1, "write"),
    Command("multi", 1, "noscript loading stale fast allow_busy"),
    Command("exec", 1, "noscript loading stale skip_slowlog"),
    Command("discard", 1, "noscript loading stale fast allow_busy"),
    Command("watch", -2, "noscript loading stale fast allow_busy", 1, -1, 1),
    Command("unwatch", 1, "noscript loading stale fast allow_busy"),
    Command("ping", -1, "fast"),
    Command("echo", 2, "loading stale fast"),
    Command("select", 2, "loading stale fast"),
    Command("auth", -2, "noscript loading stale fast no_auth allow_busy"),
    Command("hello", -1, "noscript loading stale fast no_auth allow_busy"),
    Command("acl", -2, "noscript loading stale"),
    Command("info", -1, "loading stale"),
    Command("config", -2, "admin noscript loading stale"),
    Command("command", -1, "loading stale"),
    Command("client", -2, "noscript loading stale"),
    Command("cluster", -2, "loading stale"),
    Command("sentinel", -2, "admin noscript loading stale"),
    Command("role", 1, "noscript loading stale fast"),
    Command("readonly", 1, "loading stale fast"),
    Command("readwrite", 1, "loading stale fast"),
    Command("asking", 1, "fast", sharded=True),
    Command("reset", 1, "noscript loading stale fast no_auth allow_busy"),
    Command("quit", -1, "noscript loading stale fast no_auth allow_busy"),
    Command("time", 1, "loading stale fast"),
)
COMMANDS = {command.name: command for command in _COMMANDS}
BY_WORD = {command.name.encode(): command for command in _COMMANDS}
"""Commands by their name in lower case, as clients send it."""
SUBCOMMANDS = {
    command.name.encode(): command
    for command in (*stream_groups.SUBCOMMANDS, *stream_info.SUBCOMMANDS)
}
"""Subcommands that access keys, by names such as `xgroup|create`."""


def look_up(args: Sequence[bytes]) -> Command | None:
    """Return the table entry for the command in `args`; None if it is unknown. For XGROUP and
    XINFO, return the entry of the subcommand."""
    command = BY_WORD.get(args[0].lower())
    if command is not None and command.run is _run_subcommand and len(args) > 1:
        return SUBCOMMANDS.get(b"|".join(args[:2]).lower())
    return command


def find_command(args: Sequence[bytes]) -> Command:
    """Return the table entry for the command in `args`. Raises CommandError if there is no such
    command, or if it has the wrong number of arguments."""
    command = BY_WORD.get(args[0].lower())
    if command is None:
        raise unknown_command(args)
    if command.run is _run_subcommand and (command := look_up(args)) is None:
        raise unknown_subcommand(args[0].decode(), args)
    if not check_arity(command, len(args)):
        raise wrong_argument_count(command.name)
    return command


def check_arity(command: Command, count: int) -> bool:
    """Return whether `count` words, including the command's name, are a valid number for this
    command."""
    return count == command.arity or 0 < -command.arity <= count


def unknown_command(args: Sequence[bytes]) -> CommandError:
    shown = ""
    for arg in args[1:]:
        if len(shown) >= 128:
            break
        shown += f"'{arg[: 128 - len(shown)].decode('utf-8', 'surrogateescape')}' "
    unknown = args[0][:128].decode("utf-8", "surrogateescape")
    return CommandError(f"ERR unknown command '{unknown}', with args beginning with: {shown}")


def unknown_subcommand(name: str, args: Sequence[bytes], known: Sequence[str] = ()) -> CommandError:
    """Return the error for a subcommand that cannot be run: "wrong number of arguments" if its name
    is in `known`, and "unknown subcommand" otherwise."""
    subcommand = args[1].decode("utf-8", "surrogateescape")
    if subcommand.upper() in known:
        return wrong_argument_count(f"{name}|{subcommand.lower()}")
    return CommandError(f"ERR unknown subcommand '{subcommand[:128]}'. Try {name.upper()} HELP.")
