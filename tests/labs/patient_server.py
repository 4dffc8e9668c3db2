"""`engine` whose teaching services never take a silent server for dead, so that a test decides when
they fail over: a lock server when a connection breaks, the view service when a server restarts."""

import sys
from functools import partial

from engine.labs.locks import process as locks
from engine.labs.views import process as views
from engine.sansio import SECOND
from engine_cmd.main import main

HOUR = 3600 * SECOND

if __name__ == "__main__":
    locks.Config = partial(locks.Config, failover_timeout=HOUR)
    # After a stall it would wait that long again, also for a backup whose connection has broken.
    locks.LockServer._on_loop_stalled = lambda self, now: None
    views.Config = partial(views.Config, dead_after=HOUR)
    sys.exit(main())
