"""`engine shards`: a store that is divided among several groups of replicas."""

from __future__ import annotations

from engine_cmd.flags import CommandGroup
from engine_cmd.shards import backup, changes, hosts, up
from engine_cmd.shards.status import status as show_status

EXAMPLES = """\
examples:
  engine shards up --groups 2 --replicas 3 --dir store  # runs until Ctrl-C
  export ENGINE_CLUSTER=store                           # in another terminal
  engine kv put greeting hello
  engine shards status
  engine shards join --wait                             # start another group
  engine shards leave 2 --wait                          # move its shards away
  engine shards rebalance --dry-run
  engine shards backup store.backup
  engine shards init cluster --hosts db1,db2,db3        # for several hosts

The verbs of `engine kv` also work on a sharded store, and act on all its groups.

`up` can also shard a store that is running under `engine kv up`. Give it that store's folder: the
store becomes the first group and keeps serving.
"""

VERBS = (*up.VERBS, *hosts.VERBS, show_status, *changes.VERBS, *backup.VERBS)
SHARDS_COMMANDS = CommandGroup("shards", EXAMPLES, VERBS)
main = SHARDS_COMMANDS.main
