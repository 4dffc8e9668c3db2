"""`engine` with a planted bug: raft_mutant_server.py raft serve … --plant BUG"""

import os
import sys

sys.path.insert(0, os.path.abspath(f"{__file__}/../../.."))

from labs.raft.raft_mutants import CORE_BUGS, PROCESS_BUGS

from engine_cmd.main import main

at = sys.argv.index("--plant")
bug = sys.argv[at + 1]
del sys.argv[at : at + 2]
for patch in (CORE_BUGS | PROCESS_BUGS)[bug]:
    setattr(patch.owner, patch.name, patch.wrap(patch.owner.__dict__[patch.name]))
sys.exit(main())
