"""The process of the view service: `ViewService` with a listener."""

from __future__ import annotations

import random

from engine.labs.views.view_service import Config, ViewService
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation, run
from engine.sansio_server import Server
from engine.wire.endpoint import Listener

ROLES = ("client", "server")


def serve(listen: str, *, token: str | None = None, as_json: bool = False) -> None:
    """Run the view service until SIGINT or SIGTERM. Its views are in memory only.

    `token` is the path of the token file, for TCP. Raises RefusedError, UsageError.
    """
    listener = Listener(listen, token=token, roles=ROLES)
    environment = SocketEnvironment(listener, role="server")
    try:
        view_service = ViewService(Config(), random.Random(new_incarnation()))
        server = Server(view_service, environment)
        run(server, environment, "view service ready", listener.address, as_json)
    finally:
        environment.close()
