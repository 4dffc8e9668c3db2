"""Helpers for subcommands that access keys, such as XGROUP CREATE. Each subcommand has its own
entry in the command table, under a name like `xgroup|create`. Its key is the word after the
subcommand."""

from __future__ import annotations

from engine.redis.datatypes.command import Args, Command, CommandFunction
from engine.redis.replies import CommandError, SimpleString


def subcommand(name: str, arity: int, flags: str, run: CommandFunction) -> Command:
    return Command(name, arity, flags, 2, 2, 1, run)


def help_command(name: str, text: str) -> Command:
    """Return the command table entry for the subcommand HELP of the command `name`, which replies
    with `text`."""
    usage = f"{name.upper()} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    lines = [usage, *text.splitlines(), "HELP", "    Prints this help."]
    reply = [SimpleString(line) for line in lines]
    return Command(f"{name}|help", 2, "readonly loading stale", run=lambda space, args: reply)


def subcommand_syntax_error(args: Args) -> CommandError:
    return CommandError(
        f"ERR unknown subcommand or wrong number of arguments for '{args[1].decode()}'. Try "
        f"{args[0].decode().upper()} HELP."
    )
