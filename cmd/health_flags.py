"""The flag `--health`, with which replicas serve HTTP probes."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import Parser

if TYPE_CHECKING:
    from engine.kv.cluster_config import ReplicaInfo

GROUP_PORTS = 100
"""Distance between the first health ports of two consecutive groups of a sharded store."""
CONTROLLER_PORTS = 50
"""Distance from the first health port of group 1 to that of the shard controller."""


def serve_flag(parser: Parser) -> None:
    _health_flag(parser, "at this address")


def up_flag(parser: Parser) -> None:
    _health_flag(parser, "(replica 1 at this port, replica 2 at the next one, and so on)")


def group_flag(parser: Parser) -> None:
    _health_flag(
        parser,
        f"(the replicas of group 1 from PORT on, those of the controller from PORT + "
        f"{CONTROLLER_PORTS}, of group 2 from PORT + {GROUP_PORTS}, and so on)",
    )


def _health_flag(parser: Parser, where: str) -> None:
    help_text = (
        f"serve /health and /ready over HTTP {where}. PORT 0 picks a free port. HOST is 127.0.0.1 "
        "by default; give 0.0.0.0 to allow probes from other machines"
    )
    parser.option("--health", "[HOST:]PORT", help_text)


def health_address(flags: Namespace, offset: int = 0) -> tuple[str, int] | None:
    """Return the (host, port) of `--health` with `offset` added to the port, or None without the
    flag. Port 0 stays 0. Raises UsageError."""
    if flags.health is None:
        return None
    from engine.runtime.probe_server import USERS
    from engine.runtime.tcp_ports import PORT_MAX, parse_address

    host, port = parse_address(flags.health, USERS)
    if port and port + offset > PORT_MAX:
        raise UsageError(
            f"There is no port {port + offset} for {USERS}: give --health a lower one."
        )
    return (host, port + offset) if port else (host, 0)


def flags_of_group(flags: Namespace, group: int | None) -> list[str]:
    """Return the `--health` arguments to pass to `engine kv up` for one group of a sharded store.
    With `group` None, return those for the shard controller. Raises UsageError."""
    from engine.runtime.tcp_ports import format_address

    offset = CONTROLLER_PORTS if group is None else (group - 1) * GROUP_PORTS
    address = health_address(flags, offset)
    return ["--health", format_address(*address)] if address else []


def port_reserver(flags: Namespace, resources: ExitStack) -> Callable[[ReplicaInfo], str] | None:
    """Return a function that reserves the health port of a replica and returns its address, or None
    without `--health`.

    The ports stay reserved until `resources` is closed. This function and the returned one may
    raise EngineError.
    """
    from engine.runtime.probe_server import USERS
    from engine.runtime.tcp_ports import format_address, reserve_port

    def reserve(replica: ReplicaInfo) -> str:
        address = health_address(flags, replica.id - 1)
        assert address is not None
        reserved = resources.enter_context(reserve_port(*address, USERS))
        return format_address(address[0], reserved)

    return reserve if health_address(flags) else None
