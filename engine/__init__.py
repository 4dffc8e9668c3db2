"""engine: MapReduce, a replicated key/value store, and small replicated services.

Every server and worker is a separate process. Protocol logic has no I/O (`sansio`), so it runs both
on real sockets and disks and in a simulator. The packages, lowest layer first; `tests/` check that
imports run downwards only:

0. `errors`; `record`: named tuples; `static_typing`; `json_text`; `closed_streams`; `waiting`;
   `kernels`: compiled loops, from `ext/`; `interpreted`: the source of compiled modules
1. `sansio`: core and environment; `sansio_server`: their loop; `wire.codec`, `wire.envelope`:
   encoding of messages
2. `rpc`: client calls with retries; `transfer`: pipelined downloads; `storage`: write-ahead log,
   snapshots, files; `wire`: ZeroMQ sockets; `verify`: linearizability and trace checkers
3. `runtime`: event loop, processes and threads
4. `raft`: the consensus algorithm; `replica`: a Raft member as a server process
5. `kv`: the replicated key/value store; `shards`: a store of several groups; `replicated`: a user's
   class on Raft
6. `mapreduce`: jobs, scheduler, coordinator, workers; `redis`: gateway for Redis clients;
   `corpora`: input texts
7. `web`: dashboard and pages of jobs
8. `labs`: teaching services; `testing`: simulator and fault injection; `bench`; `playground`.
   The layers below never import these.
9. `cmd/`, imported as `engine_cmd`: the command line, which `__main__` starts too

PYTEST_DONT_REWRITE: this marker keeps pytest from warning if engine was imported before pytest ran.
"""

import os
import sys

__version__ = "0.6.0"

if None in (sys.stdin, sys.stdout, sys.stderr):  # before any file of the engine is opened
    from engine.closed_streams import replace_closed_streams

    replace_closed_streams()

if os.environ.get("ENGINE_INTERPRETED") == "1":
    from engine.interpreted import use_source

    use_source()
