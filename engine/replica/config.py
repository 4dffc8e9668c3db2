"""Start parameters of a replica process."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from engine.errors import UsageError
from engine.raft.config import LAN_TIMEOUTS, Timeouts
from engine.record import Record
from engine.sansio import Nanos
from engine.storage.segments import WalConfig

GROUP = 1


class ServerLimits(Record):
    """Limits for snapshots, disk space and the apply loop."""

    snapshot_every: int = 100_000
    """Number of applied entries after which a snapshot is taken; 0 for never."""
    snapshot_bytes: int = 0
    """Size of applied entries after which a snapshot is taken; 0 for never."""
    snapshot_idle: Nanos = 0
    """Time without new entries after which a small snapshot is taken, so that an idle replica uses
    less of its disk; 0 for never."""
    snapshot_pause: int = 0
    """Length of the pause between two parts of a large snapshot, as a multiple of the time that the
    last part took to write. The pauses leave processor and disk to client requests."""
    reserve: int = 1 << 20
    """Log space in bytes that is reserved for terms and votes when the disk is full."""
    apply_bytes: int = 1 << 20
    """Size of the entries that are applied in one iteration of the event loop."""
    snapshot_bytes_max: int = 0
    """Upper bound for the amount of log between two snapshots. That amount starts at
    `snapshot_bytes`, and grows with the size of the last snapshot."""


class ReplicaConfig(Record):
    """Start parameters of a replica. If `peers`, `clients` or `admin` is "", that endpoint is a
    Unix socket in the data directory.

    `initial_members` has the peer addresses of the founding members by ID. After the first start,
    it only gives addresses at which to look for members that have moved.

    `via` maps the address of another server to that of a proxy or tunnel that leads to it. The
    replica then connects to the proxy instead, which is needed where it cannot reach the server
    directly.

    `token` is the path of the token file or of the key directory, for TCP. `advertised` are the
    addresses given to peers, clients and administrators, if they differ from the addresses that the
    replica listens on.
    """

    folder: str
    peers: str = ""
    clients: str = ""
    admin: str = ""
    initial_members: Mapping[int, str] = {}
    timeouts: Timeouts = LAN_TIMEOUTS
    limits: ServerLimits = ServerLimits()
    log: WalConfig = WalConfig()
    token: str | None = None
    via: Mapping[str, str] = {}
    trace: str = ""
    as_json: bool = False
    advertised: tuple[str, str, str] = ("", "", "")
    snapshots_kept: int = 2
    health: tuple[str, int] | None = None
    """Host and port for HTTP probes."""
    health_is_reserved: bool = False
    """True if a supervisor holds the port of `health` for this replica, so that the replica must
    bind it with SO_REUSEPORT."""
    has_log: bool = False
    """True if the log was created before this start. An empty log then means that its files were
    lost, and the replica refuses to start."""


def parse_members(texts: Iterable[str]) -> dict[int, str]:
    """Parse `MEMBER=ENDPOINT` texts. Raises UsageError."""
    members: dict[int, str] = {}
    for text in texts:
        number, _, address = text.partition("=")
        if not number.isdecimal() or not address:
            raise UsageError(f"{text!a} is not MEMBER=ENDPOINT.")
        members[int(number)] = address
    return members
