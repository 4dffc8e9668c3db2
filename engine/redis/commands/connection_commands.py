"""Commands about the connection and the server: they access no keys and are answered at once."""

from __future__ import annotations

import fnmatch
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from engine.redis import acl
from engine.redis.commands import info
from engine.redis.commands.client_commands import check_printable, help_reply, run_client_command
from engine.redis.commands.cluster_commands import run_cluster_command
from engine.redis.commands.command_info import run_command_info
from engine.redis.commands.command_table import unknown_subcommand
from engine.redis.datatypes.arguments import parse_database, parse_integer
from engine.redis.datatypes.command import wrong_argument_count
from engine.redis.replies import OK, SYNTAX_ERROR, CommandError, Reply, SimpleString

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

Args = Sequence[bytes]
_ACL_HELP = {"WHOAMI": "Return the user of this connection.", "HELP": "Print this help."}


def run_connection_command(gateway: CommandGateway, client: Client, name: str, args: Args) -> Reply:
    """Return the reply to the command. Raises CommandError."""
    return _HANDLERS[name](gateway, client, args)


def _ping(_: CommandGateway, client: Client, args: Args) -> Reply:
    if len(args) > 2:
        raise wrong_argument_count("ping")
    if client.subscription_count and not client.stream.resp3:
        return [b"pong", args[1] if len(args) > 1 else b""]
    return args[1] if len(args) > 1 else SimpleString("PONG")


def _select(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    database = parse_database(args[1])
    if database and gateway.store.nodes is not None:
        raise CommandError("ERR SELECT is not allowed in cluster mode")
    client.database = database
    return OK


def _time(_: CommandGateway, __: Client, args: Args) -> Reply:
    micros = time.time_ns() // 1000
    return [b"%d" % (micros // 1_000_000), b"%d" % (micros % 1_000_000)]


def _quit(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    client.close_after_reply = client.discard_input = True
    return OK


def _reset(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    client.end_transaction()
    gateway.pubsub.forget(client)
    client.stream.resp3, client.name, client.database = False, b"", 0
    if gateway.acl is not None:
        gateway.acl.require_auth(client)
    return SimpleString("RESET")


# --- authentication and client state --------------------------------------------------------------


def _auth(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    if len(args) > 3:
        raise SYNTAX_ERROR
    if len(args) == 2 and gateway.acl is None:
        raise CommandError(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    user = args[1] if len(args) == 3 else acl.DEFAULT_USER.encode()
    _authenticate(gateway, client, user, args[-1])
    return OK


def _authenticate(gateway: CommandGateway, client: Client, user: bytes, secret: bytes) -> None:
    """Log the client in. Without users, every connected client is the default user. Raises
    CommandError."""
    if gateway.acl is not None:
        gateway.acl.authenticate(client, user, secret)
    elif user != acl.DEFAULT_USER.encode():
        raise CommandError(acl.WRONG_PASSWORD)


def _acl(_: CommandGateway, client: Client, args: Args) -> Reply:
    if args[1].upper() == b"HELP" and len(args) == 2:
        return help_reply("ACL", _ACL_HELP)
    if args[1].upper() != b"WHOAMI" or len(args) > 2:
        raise unknown_subcommand("acl", args, tuple(_ACL_HELP))
    return acl.user_name(client).encode()


def _hello(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    version = 3 if client.stream.resp3 else 2
    name, credentials = client.name, None
    if len(args) > 1:
        try:
            version = parse_integer(args[1])
        except CommandError:
            raise CommandError("ERR Protocol version is not an integer or out of range") from None
        if version not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
    index = 2
    while index < len(args):
        option, arguments_left = args[index].upper(), len(args) - index - 1
        if option == b"AUTH" and arguments_left >= 2:
            credentials = args[index + 1], args[index + 2]
            index += 3
        elif option == b"SETNAME" and arguments_left >= 1:
            name = args[index + 1]
            index += 2
        else:
            unknown = args[index].decode("utf-8", "surrogateescape")
            raise CommandError(f"ERR Syntax error in HELLO option '{unknown}'")
    if credentials is not None:
        _authenticate(gateway, client, *credentials)
    if client.find_command is acl.find_unauthenticated_command:
        raise CommandError(acl.HELLO_REQUIRES_AUTH)
    client.stream.resp3, client.name = version == 3, check_printable("Client names", name)
    return {
        b"server": b"redis",
        b"version": info.REDIS_VERSION.encode(),
        b"proto": version,
        b"id": client.id,
        b"mode": b"standalone" if gateway.store.nodes is None else b"cluster",
        b"role": b"master",
        b"modules": [],
    }


# --- information about the server -----------------------------------------------------------------


def _info(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    return info.format_info(gateway, args, {})


def _config(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    if args[1].upper() != b"GET" or len(args) < 3:
        raise unknown_subcommand("config", args, ("GET",))
    settings = info.config_values(gateway)
    found: dict[bytes, bytes] = {}
    for pattern in args[2:]:
        for name in fnmatch.filter(settings, pattern.decode("latin-1").lower()):
            found[name.encode()] = settings[name].encode()
    return found


def _unwatch(_: CommandGateway, client: Client, args: Args) -> Reply:
    client.watched = {}
    return OK


def _ok(_: CommandGateway, __: Client, args: Args) -> Reply:
    return OK


_HANDLERS: dict[str, Callable[[CommandGateway, Client, Args], Reply]] = {
    "ping": _ping,
    "echo": lambda gateway, client, args: args[1],
    "select": _select,
    "time": _time,
    "quit": _quit,
    "reset": _reset,
    "auth": _auth,
    "acl": _acl,
    "hello": _hello,
    "client": run_client_command,
    "role": lambda gateway, client, args: [b"master", gateway.replica.applied_index, []],
    "info": _info,
    "config": _config,
    "command": run_command_info,
    "cluster": run_cluster_command,
    "readonly": _ok,
    "readwrite": _ok,
    "asking": _ok,
    "unwatch": _unwatch,
}
