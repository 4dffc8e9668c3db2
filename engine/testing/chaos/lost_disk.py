"""Runs a replica that has lost its disk, so that the others replace it by a new member.

    python -m engine.testing.chaos.lost_disk ADDRESS OTHER,… PROGRAM ARGS

`engine kv serve` can replace members that announce a lost disk, but only `engine disk serve`
announces one. This module adds the announcement, with the addresses of the replica and of the
others (`engine.replica.disk_recovery`), and then runs PROGRAM, which is `engine` or a mutant.
"""

from __future__ import annotations

import sys

from engine.kv.server import request_handler
from engine.replica.disk_recovery import DiskRecovery


def main() -> None:
    """Run a replica in this process, and make it announce its new member ID to the others."""
    import runpy

    address, others, program = sys.argv[1:4]
    recovery = DiskRecovery(address, others.split(","))
    vars(request_handler)[DiskRecovery.__name__] = lambda: recovery
    del sys.argv[1:4]
    runpy.run_module(program, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
