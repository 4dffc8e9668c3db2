"""`engine` without the flag `--listen`, and with a planted bug if there is one: server of the
`diskv` lab's tests.

diskv_server.py disk serve … --listen ENDPOINT [--plant BUG]

`Cluster` adds that flag to each command, but `engine disk serve` derives all its endpoints from
`--replicas`.
"""

from __future__ import annotations

import sys
from typing import Any

from engine.labs import disk_replica
from engine.labs.disk_replica import founder_id
from engine.raft.membership_change import MembershipChange
from engine.shards.group.request_handler import GroupIdentity
from engine.testing.simulator.mutation import Patch


def take_flag(flag: str) -> str:
    """Remove a flag from the command line and return its value, "" if it is not there."""
    if flag not in sys.argv:
        return ""
    at = sys.argv.index(flag)
    value = sys.argv[at + 1]
    del sys.argv[at : at + 2]
    return value


def own_founder_id() -> int:
    """Return the ID that this replica had as a founding member."""
    group, index = [
        int(sys.argv[sys.argv.index(flag) + 1]) if flag in sys.argv else None
        for flag in ("--group", "--index")
    ]
    assert index is not None
    return founder_id(None if group is None else GroupIdentity(group, ()), index)


def old_member_id(original: Any) -> Any:
    """Let a replica that has lost its disk return as the member that it was."""

    def create(path: str, member: int = 0) -> int:
        return int(original(path, member or own_founder_id()))

    return create


def ignored_restart(original: Any) -> Any:
    """Let a replica with an empty folder assume that its group is new."""
    return lambda replica: original(replica._replace(restart=False))


def voter_without_data(_: Any) -> Any:
    """Let a new member vote before it has any data."""
    return lambda self, member: True


BUGS = (
    Patch(disk_replica, "create_member_dir", old_member_id),
    Patch(disk_replica, "serve_disk_replica", ignored_restart),
    Patch(MembershipChange, "_has_caught_up", voter_without_data),
)

if __name__ == "__main__":
    from engine_cmd.main import main

    take_flag("--listen")
    bug = take_flag("--plant")
    for patch in BUGS:
        if patch.wrap.__name__ == bug:
            setattr(patch.owner, patch.name, patch.wrap(getattr(patch.owner, patch.name)))
    sys.exit(main())
