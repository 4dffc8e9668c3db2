"""Check before an upgrade that it cuts off no connected Redis client.

Without users, the previous release serves every account of the machine, and this one only the
store's own. A replica of the previous release does not report the accounts of its clients. But it
runs `engine kv serve --check` of the installed code on its own host, which can look them up.
"""

from __future__ import annotations

import os
from collections.abc import Collection

from engine.errors import RefusedError
from engine.kv.admin.cluster_control import release_of, version_of
from engine.kv.redis_access import has_users
from engine.kv.upgrade_rule import PREVIOUS_RELEASE
from engine.replica.client_messages import Status
from engine.runtime.tcp_owners import Address, account_name, foreign_clients
from engine.runtime.tcp_ports import format_address, parse_address

CUT_OFF = "Redis clients of other accounts"
"""Beginning of the error of `check_port`."""


def serves_any_account(status: Status) -> bool:
    """Return whether a replica has a Redis port that is open to every account of its machine."""
    release = release_of(version_of(status))
    return release == PREVIOUS_RELEASE and bool(status.redis) and not has_users(status)


def check_port(address: Address, other_ports: Collection[int] = ()) -> None:
    """Raise RefusedError if clients of other accounts are connected to a Redis port on this
    machine. Port 0 stands for those of the parent process, except `other_ports`."""
    host, port = address
    for number in [port] if port else _parent_ports() - set(other_ports):
        if accounts := foreign_clients((host, number)):
            raise RefusedError(_cut_off_text((host, number), accounts))


def check_before_command(status: Status, *, is_local: bool) -> None:
    """Raise RefusedError, with a text that follows the replica's name, if its restart by a command
    may cut off a client. The replica cannot check that, since the command may install the code."""
    address = parse_address(status.redis, "Redis clients")
    accounts = foreign_clients(address) if is_local else None
    if accounts:
        raise RefusedError(f"keeps running, because {_cut_off_text(address, accounts)}")
    if accounts is None and dict(status.counters).get("redis_clients"):
        raise RefusedError(
            f"keeps running, because the accounts of its Redis clients at {status.redis} cannot be "
            "seen from here, and without users only the store's own will be served: add --force "
            "if they are all of that account, or if the command gives the replica users"
        )


def _cut_off_text(address: Address, accounts: Collection[int | None]) -> str:
    names = ", ".join(sorted(set(map(account_name, accounts))))
    return (
        f"{CUT_OFF} ({names}) are connected at {format_address(*address)}, and without users only "
        "the store's own account will be served: stop these clients, or first start the store with "
        "users (`engine keys user add`)"
    )


def _parent_ports() -> set[int]:
    import psutil

    try:
        sockets = psutil.Process(os.getppid()).net_connections("tcp")
    except psutil.Error:
        return set()  # a process of another account, which is not the replica
    return {one.laddr.port for one in sockets if one.status == psutil.CONN_LISTEN}
