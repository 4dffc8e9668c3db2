"""Command line with which `engine kv serve` starts itself again during an upgrade."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.store_replica import RestartCommands

VERB = ("kv", "serve")
ONE_TIME_FLAGS = ("--force-new-cluster",)
"""Flags without a value that must not act again."""
LISTEN_FLAGS = {
    "peers": "listen",
    "clients": "clients",
    "admin": "admin",
    "redis": "redis",
    "health": "health",
}
"""Flag for each address that a replica announces."""


def restart_commands(flags: Namespace, argv: Sequence[str], folder: str) -> RestartCommands | None:
    """Return the command lines for the replica in a folder, or None if this process was not started
    with `argv`."""
    from engine.runtime.self_restart import program_of
    from engine.storage.member_dir import relative_to_cwd
    from engine.store_replica import RestartCommands

    if (program := program_of([*VERB, *argv])) is None:
        return None
    folder = relative_to_cwd(folder)
    first_path = os.path.abspath(folder)

    def start(addresses: Mapping[str, object]) -> list[str]:
        options = chosen_ports(vars(flags), addresses)
        if (path := os.path.abspath(folder)) != first_path:  # the folder of `kv up` was moved
            options["dir"] = path
        return [*program, *VERB, *restart_arguments(argv, options)]

    def check() -> list[str]:
        return [word for word in (*start({}), "--check") if word != "--json"]

    return RestartCommands(check, start)


def chosen_ports(flags: Mapping[str, object], addresses: Mapping[str, object]) -> dict[str, str]:
    """Return the flags that asked for any free port, with the port that the system has chosen."""
    options = {}
    for name, flag in LISTEN_FLAGS.items():
        host, colon, port = str(flags.get(flag)).rpartition(":")
        if port in ("0", "*") and name in addresses and not host.startswith("ipc:"):
            options[flag] = host + colon + str(addresses[name]).rstrip("/").rpartition(":")[2]
    return options


def restart_arguments(argv: Sequence[str], options: Mapping[str, str]) -> list[str]:
    """Return the arguments without one-time flags, and with other values for these options."""
    arguments, words = [], iter(argv)
    for word in words:
        name, equals, _ = word.partition("=")
        if name.startswith("--") and name[2:] in options:
            arguments += [name, options[name[2:]]]
            if not equals:
                next(words)
        elif word not in ONE_TIME_FLAGS:
            arguments.append(word)
    return arguments
