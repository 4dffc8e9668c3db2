"""Command-line flags of all processes that run as Raft replicas."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd import health_flags
from engine_cmd.flags import Parser, ensure_token_file, float_between, non_negative_int

if TYPE_CHECKING:
    from engine.raft.config import Timeouts
    from engine.replica.config import ReplicaConfig, ServerLimits

SEGMENT_BYTES_MIN, SEGMENT_BYTES_DEFAULT = 4096, 64 << 20
SEGMENT_VARIABLE = "ENGINE_SEGMENT_BYTES"


def add_replica_flags(parser: Parser) -> None:
    """Add flags for the data folder, the endpoints and the timeouts."""
    parser.option("--dir", "DIR", "the member's data folder, made by `init`", required=True)
    parser.option(
        "--initial",
        "MEMBER=ENDPOINT,…",
        "at the first start, the founding members of the group; without them this member waits "
        "until it is added. At later starts, new addresses of members that have moved",
        default="",
    )
    for name, users in (("listen", "peers"), ("clients", "clients"), ("admin", "operators")):
        socket = "admin" if name == "admin" else users
        parser.option(
            f"--{name}",
            "ENDPOINT",
            f"address to listen at for {users} (default: DIR/{socket})",
            default="",
        )
    for name, users in (("", "peers"), ("-clients", "clients"), ("-admin", "operators")):
        help_text = f"address given to {users}, if it differs from the one this member listens on"
        parser.option(f"--advertise{name}", "ENDPOINT", help_text, default="")
    help_text = "after the loss of a majority, make this member the only voter; writes may be lost"
    parser.flag("--force-new-cluster", help_text)
    timing_flag(parser)
    election_timeout_flag(parser)
    health_flags.serve_flag(parser)
    help_text = (
        "maximum size of a log file; after each start the files begin at 4 MiB and double "
        f"(default: ${SEGMENT_VARIABLE}, or 64 MiB)"
    )
    parser.option("--segment-bytes", "N", help_text, type=non_negative_int)


class _WithFixedTiming(list[str]):
    """Choices that also accept `fixed`, which help, completion and errors do not list."""

    def __contains__(self, name: object) -> bool:
        return name == "fixed" or super().__contains__(name)


def timing_flag(parser: Parser, *, for_tests: bool = True) -> None:
    """Add `--timing`. The profile `fixed` is only for engine's own tests, so it is not shown."""
    choices = (_WithFixedTiming if for_tests else list)(["lan", "labs"])
    help_text = "timeout profile; labs has longer timeouts (default: lan)"
    parser.add_argument("--timing", choices=choices, default="lan", help=help_text)


def election_timeout_flag(parser: Parser) -> None:
    """Add `--election-timeout`."""
    from engine.replica.election_timeout import ELECTION_SECONDS

    help_text = (
        "elect a new leader after a silence of 1 to 2 times SECONDS; from 0.05 to 600 (default: "
        "0.15)"
    )
    parser.option("--election-timeout", "SECONDS", help_text, type=float_between(*ELECTION_SECONDS))


def election_timeout_arguments(flags: Namespace) -> list[str]:
    """Return the arguments that pass `--election-timeout` on to a child process; none if the flag
    was not given."""
    return [f"--election-timeout={flags.election_timeout}"] if flags.election_timeout else []


def _timeouts(flags: Namespace) -> Timeouts:
    from engine.raft.config import TIMEOUT_PROFILES
    from engine.replica.election_timeout import with_election_timeout

    profile, seconds = TIMEOUT_PROFILES[flags.timing], flags.election_timeout
    return with_election_timeout(profile, seconds) if seconds else profile


def default_segment_bytes() -> int:
    """Return the size of a log segment without `--segment-bytes`. Raises UsageError."""
    text = os.environ.get(SEGMENT_VARIABLE) or str(SEGMENT_BYTES_DEFAULT)
    if not text.isdecimal() or int(text) < SEGMENT_BYTES_MIN:
        raise UsageError(
            f"{SEGMENT_VARIABLE} is {text!r}: set it to a number of bytes, "
            f"{SEGMENT_BYTES_MIN} or more."
        )
    return int(text)


def replica_config(
    flags: Namespace, limits: ServerLimits, *, trace: str = "", cache_bytes: int | None = None
) -> ReplicaConfig:
    """Return the replica configuration for these flags. Raises UsageError.

    `cache_bytes` limits how much of the log's end stays in memory.
    """
    from engine.replica.config import ReplicaConfig, parse_members
    from engine.storage.segments import WalConfig

    endpoints = (flags.listen, flags.clients, flags.admin)
    segment_bytes = default_segment_bytes() if flags.segment_bytes is None else flags.segment_bytes
    if not SEGMENT_BYTES_MIN <= segment_bytes <= 64 << 30:
        raise UsageError(
            f"Log segments have {SEGMENT_BYTES_MIN} bytes or more, up to 64 GiB, not "
            f"{segment_bytes:,}."
        )
    tcp_endpoint = next((endpoint for endpoint in endpoints if endpoint.startswith("tcp://")), "")
    log = WalConfig(segment_bytes)
    if cache_bytes is not None:
        log = log._replace(cache_bytes=cache_bytes)
    return ReplicaConfig(
        flags.dir,
        *endpoints,
        advertised=(flags.advertise, flags.advertise_clients, flags.advertise_admin),
        initial_members=parse_members(flags.initial.split(",") if flags.initial else ()),
        timeouts=_timeouts(flags),
        limits=limits._replace(reserve=min(1 << 20, segment_bytes // 4)),
        log=log,
        token=ensure_token_file(tcp_endpoint, flags.token),
        via=dict(flags.via),
        trace=trace,
        as_json=flags.json,
        health=health_flags.health_address(flags),
        health_is_reserved=bool(getattr(flags, "parent", 0)),
    )
