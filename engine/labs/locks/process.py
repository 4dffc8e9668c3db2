"""The process of a lock server: `LockServer` with a listener and a connection to the backup."""

from __future__ import annotations

import random
from collections.abc import Mapping

from engine.labs.locks.lock_server import BACKUP, PRIMARY, Config, LockServer
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation, run
from engine.sansio_server import Server
from engine.wire.endpoint import Listener

__all__ = ["BACKUP", "PRIMARY", "serve"]

ROLES = ("client", "server")


def serve(
    role: str,
    listen: str,
    backup: str = "",
    *,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
    as_json: bool = False,
) -> None:
    """Run a lock server as `role` (`PRIMARY` or `BACKUP`) until SIGINT or SIGTERM. Its state is in
    memory only.

    A primary needs the address of its `backup`; without one it serves alone from the start. `token`
    is the path of the token file for TCP. `via` maps addresses to those of proxies to connect to
    instead. Raises RefusedError, UsageError.
    """
    incarnation = new_incarnation()
    listener = Listener(listen, token=token, roles=ROLES)
    environment = SocketEnvironment(
        listener, role="server", incarnation=incarnation, token=token, via=via
    )
    try:
        lock_server = LockServer(Config(role, backup), random.Random(incarnation))
        server = Server(lock_server, environment)
        run(server, environment, f"lock {role} ready", listener.address, as_json)
    finally:
        environment.close()
