"""The process of a store server: `StoreServer`, a listener, and connections to its peers."""

from __future__ import annotations

import random
from collections.abc import Mapping

from engine.labs.primary_backup.store_server import Config, StoreServer
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation, run
from engine.sansio_server import Server
from engine.wire.endpoint import Listener

ROLES = ("client", "server")


def serve(
    listen: str,
    views: str,
    *,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
    as_json: bool = False,
) -> None:
    """Run a store server until SIGINT or SIGTERM, in the role that the view service at `views`
    assigns. Its data is in memory only.

    The server's name is the address at which it listens. `token` is the path of the token file for
    TCP. `via` maps addresses to those of proxies to connect to instead. Raises RefusedError,
    UsageError.
    """
    incarnation = new_incarnation()
    listener = Listener(listen, token=token, roles=ROLES)
    environment = SocketEnvironment(
        listener, role="server", incarnation=incarnation, token=token, via=via
    )
    try:
        config = Config(listener.address, views, incarnation)
        server = Server(StoreServer(config, random.Random(incarnation)), environment)
        run(server, environment, "store server ready", listener.address, as_json)
    finally:
        environment.close()
