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
"""Flags that are dropped when a replica restarts itself, because they must act only once. They take
no value."""
LISTEN_FLAGS = {
    "peers": "listen",
    "clients": "clients",
    "admin": "admin",
    "redis": "redis",
    "health": "health",
}
"""For each address that a replica announces at its start, the name of the flag that sets it."""


def restart_commands(flags: Namespace, argv: Sequence[str], folder: str) -> RestartCommands | None:
    """Return two functions that build command lines for upgrading the replica in `folder`. One
    command checks the installed code, and the other restarts the replica with it.

    Return None if this process was not started as `engine kv serve` with `argv`, since its command
    line then cannot be repeated.
    """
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
    """Find the flags that asked for any free port, and return new values for them with the ports
    that the system has chosen, so that a restarted replica keeps its addresses."""
    options = {}
    for name, flag in LISTEN_FLAGS.items():
        host, colon, port = str(flags.get(flag)).rpartition(":")
        if port in ("0", "*") and name in addresses and not host.startswith("ipc:"):
            options[flag] = host + colon + str(addresses[name]).rstrip("/").rpartition(":")[2]
    return options


def restart_arguments(argv: Sequence[str], options: Mapping[str, str]) -> list[str]:
    """Return `argv` for a restart: without `ONE_TIME_FLAGS`, and with the values of the flags in
    `options` replaced."""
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
