"""Command line with which `engine kv serve` starts itself again during an upgrade."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from engine_cmd.flags import Parser

if TYPE_CHECKING:
    from engine.kv.server.process import Quarantine
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.kv.state.state_machine import KvStateMachine
    from engine.replica.config import ReplicaConfig
    from engine.replica.process import Gateway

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


def check_flag(parser: Parser) -> None:
    help_text = "only check that the code loads and that flags and keys are valid, then exit"
    parser.flag("--check", help_text)


def serve_restartable(
    flags: Namespace,
    argv: Sequence[str],
    config: ReplicaConfig,
    gateway_factory: Callable[[], Gateway] | None,
    listed_controllers: Callable[[], Sequence[str]] = tuple,
) -> None:
    """Run a replica until it is stopped, and replace this process when an operator requests a
    restart. With `--check`, only load the code and the keys. Raises EngineError."""
    from engine.kv.server.process import serve
    from engine.kv.server.restart import RestartHandler
    from engine.runtime.self_restart import RestartRequested, program_of, replace_process
    from engine.shards.group.request_handler import ShardRequestHandler
    from engine.storage.member_dir import relative_to_cwd

    served_class = None
    if flags.class_name:
        from engine.replicated.definition import load_class
        from engine.replicated.request_handler import ServedClass

        served_class = ServedClass(load_class(flags.class_name), relative_to_cwd(config.folder))
    if flags.check:
        _load_remaining_parts(config, has_gateway=gateway_factory is not None)
        return
    program, folder = program_of([*VERB, *argv]), relative_to_cwd(config.folder)
    first_path = os.path.abspath(folder)

    def command(options: dict[str, str]) -> list[str]:
        assert program is not None
        if (path := os.path.abspath(folder)) != first_path:  # the folder of `kv up` was moved
            options["dir"] = path
        return [*program, *VERB, *restart_arguments(argv, options)]

    def check_command() -> list[str]:
        return [word for word in (*command({}), "--check") if word != "--json"]

    def create_handler(state: KvStateMachine, quarantine: Quarantine) -> KvRequestHandler:
        handler: KvRequestHandler
        if served_class is not None:
            handler = served_class.create_handler(state.group, quarantine, flags.accept_replay)
        else:
            handler = ShardRequestHandler(state, quarantine)
            handler.listed_controllers = listed_controllers
        if program is not None:
            handler.maintenance.restarts = RestartHandler(check_command)
        return handler

    try:
        serve(config, gateway_factory, create_handler, flags.quota)
    except RestartRequested as restart:
        replace_process(command(chosen_ports(vars(flags), restart.addresses)))


def _load_remaining_parts(config: ReplicaConfig, *, has_gateway: bool) -> None:
    """Load the modules and keys that a replica loads while it opens its sockets."""
    from importlib import import_module

    from engine.wire.keyring import Keyring
    from engine.wire.token_auth import is_keyring_path

    import_module("engine.wire.listening_socket")
    if has_gateway:
        import_module("engine.redis.gateway")
    uses_tcp = any(one.startswith("tcp://") for one in (config.peers, config.clients, config.admin))
    if uses_tcp and config.token and is_keyring_path(config.token):
        import_module("engine.wire.curve_server")
        Keyring(config.token)


def chosen_ports(flags: Mapping[str, Any], addresses: Mapping[str, object]) -> dict[str, str]:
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
