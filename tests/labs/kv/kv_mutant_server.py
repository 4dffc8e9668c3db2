"""`engine` with a planted bug or a heap probe: the server of some labs' tests.

kv_mutant_server.py kv serve … [--plant BUG] [--heap-socket PATH]
"""

from __future__ import annotations

import os
import sys

sys.path.insert(0, os.path.abspath(f"{__file__}/../../.."))

from labs.kv import heap_probe
from labs.kv.kv_mutants import SERVER_BUGS

from engine_cmd.main import main

if "--heap-socket" in sys.argv:
    at = sys.argv.index("--heap-socket")
    heap_probe.serve(sys.argv[at + 1])
    del sys.argv[at : at + 2]
if "--plant" in sys.argv:
    at = sys.argv.index("--plant")
    for patch in SERVER_BUGS[sys.argv[at + 1]]:
        setattr(patch.owner, patch.name, patch.wrap(patch.owner.__dict__[patch.name]))
    del sys.argv[at : at + 2]
sys.exit(main())
