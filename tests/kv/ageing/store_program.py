"""`store_program.py DOSE LEAKS ARGUMENT…`: `engine` with few descriptors and the bounds of a dose.

Supervisors and replicas are forked, so they inherit both, and a restart costs no imports. With
LEAKS `planted`, replicas leak memory, descriptors and disk.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from importlib import import_module

from forked_process import STORE_VERBS, ForkingPopen
from kv.ageing.doses import DESCRIPTORS_MAX, DOSES, KIB

from engine.kv.admin import supervisor
from engine.raft import config
from engine.replica.request_handler import RequestHandler
from engine.sansio import SECOND
from engine.testing.kill_tests.temporary_store import REDIS_MODULES, REPLICA_MODULES
from engine_cmd.main import main


def plant_leaks(folder: str) -> None:
    """Keep 1 KiB for each entry of the log, and an open file for every hundredth."""
    apply, kept = RequestHandler.apply, []

    def apply_and_leak(handler: RequestHandler, first: int, entries: tuple) -> None:
        apply(handler, first, entries)
        for index in range(first, first + len(entries)):
            kept.append(os.urandom(KIB))
            if index % 100 == 0:
                os.write(tempfile.mkstemp(dir=folder)[0], bytes(16 * KIB))

    RequestHandler.apply = apply_and_leak


def run() -> None:
    dose, leaks = DOSES[sys.argv.pop(1)], sys.argv.pop(1)
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, DESCRIPTORS_MAX))
    # As by default, an idle group costs little processor time.
    seldom = config.FIXED_TIMEOUTS._replace(heartbeat=SECOND // 2)
    config.FIXED_TIMEOUTS = config.TIMEOUT_PROFILES["fixed"] = seldom
    for module in (*REPLICA_MODULES, *REDIS_MODULES):
        import_module(module)
    for path, value in dose.constants.items():
        module, _, name = path.rpartition(".")
        assert hasattr(import_module(module), name), path
        setattr(import_module(module), name, value)
    os.environ.pop("ENGINE_SEGMENT_BYTES", None)
    supervisor.RESTART_DELAYS = (0.0, 0.0, 0.0, 0.0)
    if leaks == "planted":
        plant_leaks(sys.argv[sys.argv.index("--dir") + 1])
    ForkingPopen.configure(dict.fromkeys(STORE_VERBS))
    subprocess.Popen = ForkingPopen
    main()
