"""`engine disk`: replicas that may lose their disks."""

from __future__ import annotations

from engine.errors import UsageError
from engine_cmd.flags import CommandGroup, connection_flags, non_negative_int
from engine_cmd.replica_flags import timing_flag

EXAMPLES = """\
example, a group of three (R lists the client endpoints of all replicas):
  R=ipc:///tmp/x/0,ipc:///tmp/x/1,ipc:///tmp/x/2
  engine disk serve --dir a --replicas $R --index 0            # also b and c
  engine disk serve --dir a --replicas $R --index 0 --restart  # later starts

A replica that is started with --restart and an empty folder has lost its disk. The other replicas
admit it as a new member and send it their data. If a majority of the replicas lose their disks, the
group stops serving.
"""


def serve(argv: list[str]) -> int:
    """run one replica until it is stopped"""
    parser = DISK.parser("serve", "Run the replica in this folder until it is stopped.")
    parser.option("--dir", "DIR", "folder for all files of the replica", required=True)
    help_text = (
        "client endpoints of all replicas, in the same order for each; a tcp endpoint also uses "
        "the two ports after it"
    )
    parser.option("--replicas", "ENDPOINT,…", help_text, required=True)
    help_text = "position of this replica in that list, from 0"
    parser.option("--index", "I", help_text, type=non_negative_int, required=True)
    parser.flag(
        "--restart",
        "give this at every start but the group's first; an empty folder then means a lost disk",
    )
    parser.option("--group", "N", "number of this group in a sharded store", type=non_negative_int)
    help_text = "client endpoints of the shard controllers, for --group"
    parser.option("--controllers", "ENDPOINT,…", help_text, default="")
    timing_flag(parser, for_tests=False)
    parser.flag("--json", "print one JSON object when the replica is ready")
    connection_flags(parser, "; created if missing")
    flags = parser.parse_args(argv)
    from engine.labs.disk_replica import DiskReplica, peers_endpoint, serve_disk_replica
    from engine.raft.config import TIMEOUT_PROFILES
    from engine.shards.group.request_handler import GroupIdentity

    if (flags.group is None) != (not flags.controllers):
        raise UsageError("A group of a sharded store needs both --group and --controllers.")
    identity = None
    if flags.group is not None:
        controllers = [peers_endpoint(client) for client in flags.controllers.split(",")]
        identity = GroupIdentity(flags.group, tuple(controllers))
    replica = DiskReplica(
        flags.dir,
        tuple(flags.replicas.split(",")),
        flags.index,
        flags.restart,
        identity,
        TIMEOUT_PROFILES[flags.timing],
        flags.token,
        tuple(flags.via),
        flags.json,
    )
    serve_disk_replica(replica)
    return 0


DISK = CommandGroup("disk", EXAMPLES, (serve,))
main = DISK.main
