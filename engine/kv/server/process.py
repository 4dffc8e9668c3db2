"""Process of a store replica: `engine.replica.process` with the store as its state machine."""

from __future__ import annotations

import os
from collections.abc import Callable
from time import monotonic

from engine.errors import EngineError, RefusedError
from engine.kv.server.disk_watch import DiskShare, DiskWatch
from engine.kv.server.memory_watch import MemoryWatch
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.process import serve as serve_member
from engine.replica.replica_process import Gateway
from engine.runtime.process_memory import economize_under_rlimit, measure_memory
from engine.storage.files import write_atomically
from engine.storage.member_dir import relative_to_cwd

QUARANTINE = "quarantine"
"""Name of the file that marks a replica's folder as corrupt, and keeps the replica from starting.
It contains the reason."""
START_BYTES = 24 << 20
"""Memory that an empty replica needs in addition to its code. Half of it is for the stacks of
threads."""
STABLE_SECONDS = 60
"""A replica that runs out of memory after running at least this long is worth restarting. An
earlier failure suggests that its data does not fit."""
Quarantine = Callable[[str], None]
"""Type of a function that permanently stops a corrupt replica. Its argument is the reason."""


def serve(
    config: ReplicaConfig,
    gateway_factory: Callable[[], Gateway] | None = None,
    make_handler: Callable[[KvStateMachine, Quarantine], KvRequestHandler] = KvRequestHandler,
    quota: int = 0,
    measure_disk: Callable[[], DiskShare] | None = None,
) -> None:
    """Run a store replica until a signal stops it.

    `make_handler` creates its request handler, and `gateway_factory` its Redis gateway, if it has
    one. `quota` is in bytes, or 0 for the default. `measure_disk` measures the replica's disk
    space, which may lower that default. Raises NotFoundError, RefusedError, UsageError or another
    EngineError.
    """
    check_quarantine(config.folder)
    path = os.path.join(relative_to_cwd(config.folder), QUARANTINE)

    def quarantine(reason: str) -> None:
        write_atomically(path, reason.encode() + b"\n", mode=0o600)
        raise _quarantine_error(config.folder, reason)

    economize_under_rlimit()
    memory = measure_memory().available
    if memory < START_BYTES:
        raise _out_of_memory(config.folder, "to start")
    handler = make_handler(KvStateMachine(GROUP), quarantine)
    watch = handler.admission.memory = MemoryWatch(measure_memory, quota)
    handler.admission.disk = DiskWatch(measure_disk)
    started_at = monotonic()
    try:
        serve_member(_fit_into_memory(config, memory), handler, gateway_factory)
        return
    except MemoryError:
        pass  # leave the handler to free the traceback's data: the error message needs memory
    if watch.is_reading_snapshot:
        # A restart loads the snapshot without also holding the old state, so it may fit.
        can_restart = watch.data > 0
    else:
        can_restart = monotonic() - started_at > STABLE_SECONDS or watch.has_room
    if not can_restart:
        raise _out_of_memory(config.folder, "for its data")
    raise EngineError(f"The replica in {config.folder} has run out of memory: start it again.")


def _fit_into_memory(config: ReplicaConfig, memory: int) -> ReplicaConfig:
    """Return `config` with the log's cache, segment size and length reduced to small shares of the
    available `memory`. The log's index is held in memory too, and recovery reads whole segments."""
    log = config.log._replace(
        cache_bytes=min(config.log.cache_bytes, memory // 32),
        segment_bytes=min(config.log.segment_bytes, memory >> 22 << 20),
    )
    limits = config.limits._replace(
        snapshot_bytes=min(config.limits.snapshot_bytes, memory // 4),
        snapshot_bytes_max=min(config.limits.snapshot_bytes_max, memory // 4),
    )
    return config._replace(log=log, limits=limits)


def _out_of_memory(folder: str, purpose: str) -> RefusedError:
    return RefusedError(
        f"The replica in {folder} has too little memory {purpose}: raise its limit (ulimit -d, "
        "ulimit -v, or that of its cgroup), or free memory on the machine, and start it again."
    )


def check_quarantine(folder: str) -> None:
    """Raise RefusedError if the replica in `folder` was found corrupt, and so must not start
    again."""
    path = os.path.join(relative_to_cwd(folder), QUARANTINE)
    if os.path.lexists(path):
        with open(path, encoding="utf-8", errors="replace") as file:
            raise _quarantine_error(folder, file.read(1000).strip())


def _quarantine_error(folder: str, why: str) -> RefusedError:
    return RefusedError(
        f"{folder} is in quarantine: {why}. Replace it (`engine kv member replace`), and keep the "
        "folder for an analysis."
    )
