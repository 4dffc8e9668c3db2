"""`engine pb`: a key/value store on a primary and a backup, and its clients."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.terminal import data_writer, print_notice
from engine_cmd.flags import (
    CommandGroup,
    Parser,
    cluster_flag,
    connection_options,
    ensure_token_file,
    parse_client_flags,
    print_json,
    print_result,
    require_cluster,
    serve_flags,
)
from engine_cmd.kv.values import read_bytes

if TYPE_CHECKING:
    from engine.labs.primary_backup.client import Store

EXAMPLES = """\
examples:
  engine view serve --listen ipc:///run/me/views
  engine pb serve --cluster ipc:///run/me/views  # twice, for primary and backup
  export ENGINE_CLUSTER=ipc:///run/me/views
  engine pb put greeting hello && engine pb append greeting ' world'
  engine pb get greeting

get exits with 3 if the key does not exist. A VALUE of `-` is read from stdin.
"""
NO_KEY = 3


def serve(argv: list[str]) -> int:
    """run a store server; its data is in memory"""
    parser = PB.parser(
        "serve", "Run a store server until it is stopped. The view service assigns its role."
    )
    cluster_flag(parser, "the view service's address")
    serve_flags(parser)
    flags = parser.parse_args(argv)
    from engine.labs.primary_backup.process import serve as serve_store

    serve_store(
        flags.listen,
        require_cluster(flags.cluster, "VIEWS"),
        token=ensure_token_file(flags.listen, flags.token),
        via=dict(flags.via),
        as_json=flags.json,
    )
    return 0


def get(argv: list[str]) -> int:
    """print the value of a key"""
    parser = PB.parser("get", "Print the value of a key; exit code 3 if there is none.")

    def print_value(store: Store, flags: Namespace) -> int:
        value = store.get(flags.key)
        if flags.json:
            print_json({"key": flags.key, "value": value, "error": None})
        elif value is None:
            print_notice(f"there is no key {flags.key!a}.")
        else:
            # A value may have any bytes (`engine.wire.codec`).
            data_writer()(value.encode("utf-8", "surrogateescape") + b"\n")
            sys.stdout.flush()
        return NO_KEY if value is None else 0

    parser.add_argument("key", metavar="KEY")
    return _with_store(parser, print_value, argv)


def put(argv: list[str]) -> int:
    """set the value of a key"""
    return _change("put", "Set the value of a key.", argv)


def append(argv: list[str]) -> int:
    """append text to the value of a key"""
    description = "Append text to the value of a key; a missing key counts as empty."
    return _change("append", description, argv)


def _change(verb: str, description: str, argv: list[str]) -> int:
    parser = PB.parser(verb, description)

    def write(store: Store, flags: Namespace) -> int:
        value = flags.value
        if value == "-":
            from engine.labs.primary_backup.messages import VALUE_CHARACTERS_MAX

            hint = f" for the {VALUE_CHARACTERS_MAX:,} characters that a value may have"
            data = read_bytes(None, 4 * VALUE_CHARACTERS_MAX, hint=hint)
            value = data.decode("utf-8", "surrogateescape")
        if verb == "put":
            store.put(flags.key, value)
        else:
            store.append(flags.key, value)
        print_result(flags, {"key": flags.key})
        return 0

    parser.add_argument("key", metavar="KEY")
    parser.add_argument("value", metavar="VALUE", help="the text, or - to read stdin")
    return _with_store(parser, write, argv)


def _with_store(parser: Parser, action: Callable[[Store, Namespace], int], argv: list[str]) -> int:
    flags = parse_client_flags(parser, argv, "the view service's address")
    from engine.labs.primary_backup.client import Store

    with Store(require_cluster(flags.cluster, "VIEWS"), **connection_options(flags)) as store:
        return action(store, flags)


PB = CommandGroup("pb", EXAMPLES, (serve, get, put, append))
main = PB.main
