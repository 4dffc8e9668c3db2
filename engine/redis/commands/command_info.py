"""COMMAND and its subcommands, which describe the command table."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from engine.redis.commands.client_commands import help_reply
from engine.redis.commands.command_table import BY_CATEGORY, COMMANDS, look_up, unknown_subcommand
from engine.redis.datatypes.command import Command
from engine.redis.datatypes.patterns import check_pattern, glob_matches
from engine.redis.replies import SYNTAX_ERROR, CommandError, Reply, SimpleString

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

Args = Sequence[bytes]
HELP = {
    "COUNT": "Return the number of commands.",
    "DOCS": "Return nothing: commands have no documentation here.",
    "GETKEYS <command> <arg> [<arg> ...]": "Return the keys among the arguments.",
    "INFO [<name> ...]": "Describe these commands, or all.",
    "LIST [FILTERBY (MODULE|ACLCAT|PATTERN) <value>]": "Return the names of commands.",
    "HELP": "Print this help.",
}
_NAMED_CATEGORIES = {
    "keyspace": "dbsize flushall flushdb keys randomkey scan",
    "admin": "role",
    "dangerous": "config flushall flushdb info keys role sentinel",
    "connection": "asking auth client command echo hello ping quit readonly readwrite reset select",
    "transaction": "discard exec multi unwatch watch",
    "scripting": "eval eval_ro evalsha evalsha_ro script",
}
"""Commands by ACL category, for the cases in which the category cannot be derived from the command
table."""


def run_command_info(gateway: CommandGateway, _: Client, args: Args) -> Reply:
    """Return the reply to COMMAND. Raises CommandError."""
    subcommand = args[1].upper() if len(args) > 1 else b"INFO"
    known = {
        name: command
        for name, command in COMMANDS.items()
        if gateway.store.is_sharded or not command.sharded
    }
    if subcommand == b"COUNT" and len(args) == 2:
        return len(known)
    if subcommand == b"LIST":
        return [command.name.encode() for command in _select_commands(known.values(), args[2:])]
    if subcommand == b"INFO":
        names = [one.decode("latin-1").lower() for one in args[2:]] or list(known)
        return [_describe(known[name]) if name in known else None for name in names]
    if subcommand == b"DOCS":
        return {}
    if subcommand == b"GETKEYS" and len(args) > 3:
        is_known = args[2].decode("latin-1").lower() in known
        return _find_keys(look_up(args[2:]) if is_known else None, args[2:])
    if subcommand == b"HELP" and len(args) == 2:
        return help_reply("COMMAND", HELP)
    raise unknown_subcommand("command", args, [usage.split()[0] for usage in HELP])


def _select_commands(commands: Collection[Command], options: Args) -> Collection[Command]:
    """Return the commands that the options of COMMAND LIST select. Raises CommandError."""
    if not options:
        return commands
    if len(options) != 3 or options[0].upper() != b"FILTERBY":
        raise SYNTAX_ERROR
    kind, value = options[1].upper(), options[2].lower()
    if kind == b"PATTERN":
        return [one for one in commands if glob_matches(check_pattern(value), one.name.encode())]
    if kind == b"ACLCAT":
        return [one for one in commands if value.decode("latin-1") in _categories(one)]
    if kind == b"MODULE":
        return []
    raise SYNTAX_ERROR


def _categories(command: Command) -> list[str]:
    """Return the ACL categories that Redis has for a command."""
    flags = command.flags.split()
    found = [name for name, names in _NAMED_CATEGORIES.items() if command.name in names.split()]
    found += [name for name, commands in BY_CATEGORY.items() if command in commands]
    if "readonly" in flags and "scripting" not in found:
        found.append("read")
    found += [flag for flag in ("write", "admin", "pubsub", "blocking") if flag in flags]
    return [*found, "fast" if "fast" in flags else "slow"]


def _describe(command: Command) -> list[Reply]:
    flags = [SimpleString(flag) for flag in command.flags.split() if flag != "wakes"]
    categories = [SimpleString(f"@{name}") for name in _categories(command)]
    key_positions = [command.first_key, command.last_key, command.key_step]
    return [command.name.encode(), command.arity, flags, *key_positions, categories, [], [], []]


def _find_keys(command: Command | None, args: Args) -> Reply:
    """Return the reply to COMMAND GETKEYS: the keys among `args`, which are a command's name and
    arguments. Raises CommandError."""
    if command is None:
        raise CommandError("ERR Invalid command specified")
    if not command.first_key and "movablekeys" not in command.flags:
        raise CommandError("ERR The command has no key arguments")
    if len(args) < abs(command.arity) or 0 < command.arity < len(args):
        raise CommandError("ERR Invalid number of arguments specified for command")
    return list(command.keys(args))
