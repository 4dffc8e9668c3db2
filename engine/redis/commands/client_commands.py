"""CLIENT and its subcommands: the name of a connection, and the list of all connections."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from engine.redis import acl
from engine.redis.commands.command_table import COMMANDS, unknown_subcommand
from engine.redis.datatypes.arguments import parse_integer
from engine.redis.replies import OK, SYNTAX_ERROR, CommandError, Reply, SimpleString, VerbatimString
from engine.runtime.tcp_ports import format_address

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

Args = Sequence[bytes]
HELP = {
    "GETNAME": "Return the name of this connection.",
    "ID": "Return the ID of this connection.",
    "INFO": "Describe this connection.",
    "LIST [TYPE <type> | ID <id> [<id> ...]]": "Describe the connections to this replica.",
    "NO-EVICT (ON|OFF)": "Has no effect: connections are not evicted.",
    "NO-TOUCH (ON|OFF)": "Has no effect: keys have no access time.",
    "SETINFO (LIB-NAME|LIB-VER) <value>": "Set the name or the version of the client library.",
    "SETNAME <name>": "Set the name of this connection.",
    "HELP": "Print this help.",
}
CLIENT_TYPES = (b"normal", b"master", b"replica", b"slave", b"pubsub")
HAVE_SUBCOMMANDS = ("acl", "client", "cluster", "command", "config", "pubsub", "script")
_FIRST_WORDS = re.compile(rb"(?:\*\d+\r\n\$\d+\r\n)?([a-z]+)(?:(?:\r\n\$\d+\r\n| )([a-z-]+))?")


def run_client_command(gateway: CommandGateway, client: Client, args: Args) -> Reply:
    """Return the reply to CLIENT. Raises CommandError."""
    subcommand, count = args[1].upper().decode("latin-1"), len(args)
    values = args[2:]
    if subcommand == "ID" and count == 2:
        return client.id
    if subcommand == "GETNAME" and count == 2:
        return client.name or None
    if subcommand == "SETNAME" and count == 3:
        client.name = check_printable("Client names", values[0])
        return OK
    if subcommand == "SETINFO" and count == 4:
        return _set_library_info(client, values)
    if subcommand in ("NO-EVICT", "NO-TOUCH") and count == 3:
        if values[0].upper() not in (b"ON", b"OFF"):
            raise SYNTAX_ERROR
        return OK
    if subcommand == "INFO" and count == 2:
        return VerbatimString(_describe(client))
    if subcommand == "LIST":
        selected = _select_clients(list(gateway.listener.clients.values()), values)
        return VerbatimString(b"".join(map(_describe, selected)))
    if subcommand == "REPLY" and count == 3 and values[0].upper() == b"ON":
        return OK
    if subcommand == "HELP" and count == 2:
        return help_reply("CLIENT", HELP)
    raise unknown_subcommand("client", args, [usage.split()[0] for usage in HELP])


def help_reply(name: str, subcommands: dict[str, str]) -> list[SimpleString]:
    """Return the reply to the subcommand HELP of the command `name`, such as CLIENT HELP. It lists
    `subcommands` with their descriptions."""
    lines = [f"{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for usage, description in subcommands.items():
        lines += [usage, f"    {description}"]
    return [SimpleString(line) for line in lines]


def check_printable(what: str, value: bytes) -> bytes:
    """Return `value` unchanged if it is safe to show in CLIENT LIST: printable ASCII without
    spaces. Otherwise raise CommandError, with `what` as the subject of the message."""
    if any(not 33 <= byte <= 126 for byte in value):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return value


def _set_library_info(client: Client, values: Args) -> Reply:
    option = values[0].lower()
    if option not in client.library_info:
        unknown = values[0].decode("utf-8", "surrogateescape")
        raise CommandError(f"ERR Unrecognized option '{unknown}'")
    client.library_info[option] = check_printable(option.decode(), values[1])
    return OK


def _select_clients(clients: list[Client], options: Args) -> list[Client]:
    """Return the clients that the options of CLIENT LIST select. Raises CommandError."""
    if not options:
        return clients
    if options[0].upper() == b"TYPE" and len(options) == 2:
        if options[1].lower() not in CLIENT_TYPES:
            unknown = options[1][:128].decode("utf-8", "surrogateescape")
            raise CommandError(f"ERR Unknown client type '{unknown}'")
        kinds = [b"pubsub" if client.subscription_count else b"normal" for client in clients]
        return [one for one, kind in zip(clients, kinds, strict=True) if kind == options[1].lower()]
    if options[0].upper() == b"ID" and len(options) > 1:
        try:
            ids = dict.fromkeys(map(parse_integer, options[1:]))
        except CommandError:
            raise CommandError("ERR Invalid client ID") from None
        by_id = {client.id: client for client in clients}
        return [by_id[client_id] for client_id in ids if client_id in by_id]
    raise SYNTAX_ERROR


def _describe(client: Client) -> bytes:
    """Return a client's line of CLIENT LIST."""
    now, in_multi = time.monotonic(), client.queue is not None
    fields = {
        "id": client.id,
        "addr": format_address(*client.address[:2]),
        "laddr": format_address(*client.local_address[:2]),
        "fd": client.socket.fileno(),
        "name": client.name.decode(),
        "age": int(now - client.connected_at),
        "idle": int(now - client.active_at),
        "flags": _flags(client),
        "db": client.database,
        "sub": len(client.subscriptions[0]),
        "psub": len(client.subscriptions[1]),
        "ssub": 0,
        "multi": len(client.queue or ()) if in_multi else -1,
        "watch": len(client.watched),
        "qbuf": client.stream.unread,
        "qbuf-free": 0,
        "argv-mem": 0,
        "multi-mem": client.queued_bytes,
        "rbs": 0,
        "rbp": 0,
        "obl": 0,
        "oll": 0,
        "omem": client.stream.unsent,
        "tot-mem": client.stream.memory_bytes,
        "events": "rw" if client.stream.unsent else "r",
        "cmd": _last_command(client),
        "user": acl.user_name(client),
        "redir": -1,
        "resp": 3 if client.stream.resp3 else 2,
        **{option.decode(): value.decode() for option, value in client.library_info.items()},
    }
    return (" ".join([f"{name}={value}" for name, value in fields.items()]) + "\n").encode()


def _flags(client: Client) -> str:
    """Return a client's flags in CLIENT LIST: P if subscribed, x in MULTI, b if blocked, or N."""
    flags = ""
    if client.subscription_count:
        flags += "P"
    if client.queue is not None:
        flags += "x"
    if client.is_waiting:
        flags += "b"
    return flags or "N"


def _last_command(client: Client) -> str:
    """Return the `cmd` field of CLIENT LIST: the name of the first command in the data last
    received from the client, or "NULL" if that is no known command."""
    words = _FIRST_WORDS.match(client.last_input.lower())
    if words is None or (name := words[1].decode()) not in COMMANDS:
        return "NULL"
    return f"{name}|{words[2].decode()}" if words[2] and name in HAVE_SUBCOMMANDS else name
