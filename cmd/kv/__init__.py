"""`engine kv`: a replicated key/value store."""

from __future__ import annotations

from engine_cmd.flags import CommandGroup
from engine_cmd.kv import (
    admin,
    backup,
    lease,
    lock,
    members,
    monitoring,
    reads,
    serve,
    transfer,
    watch,
    writes,
)

EXAMPLES = """\
examples:
  engine kv up --replicas 3 --dir store  # runs until Ctrl-C
  export ENGINE_CLUSTER=store            # in another terminal
  engine kv put greeting hello
  engine kv get greeting
  engine kv watch --prefix g
  engine kv status

Name a cluster with --cluster or $ENGINE_CLUSTER: give the folder of `engine kv up` or
`engine kv init`, or the endpoints of its replicas. The verbs listed from status to backup need
admin endpoints; get and the verbs after it need client endpoints.

Exit codes: 3 not found or not as expected, 4 no leader or no replica reachable, 5 the outcome
is unknown, 6 refused.
"""

ADMIN_MODULES = (admin, serve, monitoring, members, backup)
CLIENT_MODULES = (reads, writes, watch, lease, lock, transfer)
VERBS = tuple(verb for module in ADMIN_MODULES + CLIENT_MODULES for verb in module.VERBS)
KV = CommandGroup("kv", EXAMPLES, VERBS)
main = KV.main
