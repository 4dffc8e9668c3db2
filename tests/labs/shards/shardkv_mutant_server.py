"""`engine` with a planted bug of the sharded store: server of some labs' tests.

shardkv_mutant_server.py kv serve … --plant BUG

The bugs are those of the store's simulation and of `BUGS`.
"""

from __future__ import annotations

import sys
from typing import Any

from engine.kernels.request_frames import shard_of_frame
from engine.shards.group.group_state import GroupState
from engine.testing.simulations.shards.mutants import MUTANTS
from engine.testing.simulator.mutation import MutantTable

BUGS = MutantTable(MUTANTS)


@BUGS.patch(GroupState, "read")
def other_shards_are_empty(original: Any, self: GroupState, frame: bytes) -> Any:
    """Answer reads of shards that the group does not serve, as if they had no keys."""
    shard = shard_of_frame(frame)
    if shard in self.serving or not 0 <= shard < self.shard_count:
        return original(self, frame)
    return self.new_machine(shard).read(frame)


if __name__ == "__main__":
    from engine_cmd.main import main

    at = sys.argv.index("--plant")
    for patch in BUGS[sys.argv[at + 1]]:
        setattr(patch.owner, patch.name, patch.wrap(patch.owner.__dict__[patch.name]))
    del sys.argv[at : at + 2]
    sys.exit(main())
