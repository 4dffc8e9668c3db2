"""Rule of a Redis port without users: it serves only the account under which the store runs.

Root is no exception. It loses nothing, since it can become any account; but port forwarders run as
root, and their connections may come from anywhere.
"""

from __future__ import annotations

import os
import socket

from engine.runtime.tcp_owners import peer_account

_RULE = "NOAUTH Without users, this store serves only its own account (user ID {})"
_USERS = "add a user with `engine keys user add` and start the store with --keys"


def account_refusal(accepted: socket.socket) -> str:
    """Return the error for a client that may not use a port without users, or "" if it may."""
    account, own = peer_account(accepted), os.geteuid()
    if account == own:
        return ""
    if account is None:
        return f"{_RULE.format(own)}, and cannot tell the account of this connection: {_USERS}."
    return f"{_RULE.format(own)}, not user ID {account}: connect as that account, or {_USERS}."
