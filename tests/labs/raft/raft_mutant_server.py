"""`engine` with a planted bug, or with smaller messages: server of some labs' tests.

raft_mutant_server.py raft serve … [--plant BUG] [--entries-max N]
"""

from __future__ import annotations

import os
import sys
from typing import Any

sys.path.insert(0, os.path.abspath(f"{__file__}/../../.."))

from labs.raft.raft_mutants import CORE_BUGS, PROCESS_BUGS

from engine.raft.node import Raft
from engine.testing.simulator.mutation import Patch
from engine_cmd.main import main


def take_flag(flag: str) -> str:
    """Remove a flag of this program from the command line and return its value."""
    if flag not in sys.argv:
        return ""
    at = sys.argv.index(flag)
    value = sys.argv[at + 1]
    del sys.argv[at : at + 2]
    return value


def in_messages_of(entries_max: int) -> Patch:
    """Limit the number of entries in a message."""

    def make(original: Any) -> Any:
        def begin(self: Raft, settings: Any, *rest: Any) -> None:
            original(self, settings._replace(entries_max=entries_max), *rest)

        return begin

    return Patch(Raft, "__init__", make)


bug, entries = take_flag("--plant"), take_flag("--entries-max")
patches = (CORE_BUGS | PROCESS_BUGS)[bug] if bug else ()
for patch in (*patches, *((in_messages_of(int(entries)),) if entries else ())):
    setattr(patch.owner, patch.name, patch.wrap(patch.owner.__dict__[patch.name]))
sys.exit(main())
