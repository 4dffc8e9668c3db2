"""Process of a store replica: `engine.replica.process` with the store as its state machine."""

from __future__ import annotations

import os
from collections.abc import Callable

from engine.errors import RefusedError
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.process import Gateway
from engine.replica.process import serve as serve_member
from engine.storage.files import write_atomically
from engine.storage.member_dir import relative_to_cwd

QUARANTINE = "quarantine"
"""File in the folder of a corrupt replica that contains the reason."""
Quarantine = Callable[[str], None]
"""Stops a replica for good, with a reason."""


def serve(
    config: ReplicaConfig,
    gateway_factory: Callable[[], Gateway] | None = None,
    make_handler: Callable[[KvStateMachine, Quarantine], KvRequestHandler] = KvRequestHandler,
) -> None:
    """Run a replica until a signal stops it, with the gateway that `gateway_factory` creates, if
    any, and the request handler that `make_handler` creates. Raises NotFoundError, RefusedError,
    UsageError or another EngineError."""
    check_quarantine(config.folder)
    path = os.path.join(relative_to_cwd(config.folder), QUARANTINE)

    def quarantine(reason: str) -> None:
        write_atomically(path, reason.encode() + b"\n", mode=0o600)
        raise _quarantine_error(config.folder, reason)

    serve_member(config, make_handler(KvStateMachine(GROUP), quarantine), gateway_factory)


def check_quarantine(folder: str) -> None:
    """Raise RefusedError if the replica of a folder is in quarantine."""
    path = os.path.join(relative_to_cwd(folder), QUARANTINE)
    if os.path.lexists(path):
        with open(path, encoding="utf-8", errors="replace") as file:
            raise _quarantine_error(folder, file.read(1000).strip())


def _quarantine_error(folder: str, why: str) -> RefusedError:
    return RefusedError(
        f"{folder} is in quarantine: {why}. Replace it (`engine kv member replace`), and keep the "
        "folder for an analysis."
    )
