"""Authentication of Redis clients and their permissions.

With users, a new connection is unauthenticated. The compiled RESP parser then accepts only short
commands and runs none on its fast path, and the connection is closed unless it authenticates in
time. Without users, a connection of another account is treated alike, but cannot authenticate.

Permissions are enforced by giving each connection its own function for looking up commands. So a
gateway without users pays for no check per command.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING

from engine.redis.commands.command_table import find_command
from engine.redis.datatypes.command import Command
from engine.redis.net.accounts import account_refusal
from engine.redis.replies import CommandError
from engine.redis.users import WRITE, User, UserList

if TYPE_CHECKING:
    from engine.redis.net.networking import Client, RespListener

AUTH_TIMEOUT = 10.0
"""Seconds within which a connection has to authenticate."""
UNAUTHENTICATED_MAX = 1024
"""Maximum number of unauthenticated connections; beyond it, the oldest is closed."""
AUTH_FAILURES_MAX = 3
"""Wrong passwords after which a connection is closed."""
DEFAULT_USER = "default"
"""User of an AUTH command without a user name."""

_READER_COMMANDS = """
    subscribe psubscribe unsubscribe punsubscribe pubsub script multi exec discard watch unwatch
    ping echo select auth hello acl info config command client cluster readonly readwrite asking
    reset quit time sentinel role"""
READER_COMMANDS = frozenset(_READER_COMMANDS.split())
"""Commands that a user with the role `read` may send, in addition to those with the flag
`readonly`."""

WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."
AUTH_REQUIRED = "NOAUTH Authentication required."
HELLO_REQUIRES_AUTH = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH "
    "<user> <pass> option can be used to authenticate the client and select the RESP protocol "
    "version at the same time"
)


def find_unauthenticated_command(args: Sequence[bytes]) -> Command:
    """Look up a command as `find_command` does; raise CommandError unless it is allowed before
    AUTH."""
    command = find_command(args)
    if "no_auth" not in command.flags:
        raise CommandError(AUTH_REQUIRED)
    return command


def find_read_only_command(args: Sequence[bytes]) -> Command:
    """Look up a command as `find_command` does, but raise CommandError unless a read-only user may
    send it.

    Such a user may not publish, and may not flush or kill the scripts of other clients.
    """
    command = find_command(args)
    if "readonly" not in command.flags and command.name not in READER_COMMANDS:
        name = command.name
    elif command.name == "script" and args[1].lower() in (b"flush", b"kill"):
        name = f"script|{args[1].lower().decode()}"
    else:
        return command
    raise CommandError(f"NOPERM this user has no permissions to run the '{name}' command")


def user_name(client: Client) -> str:
    """Return the name of the client's user: "" if the client still has to authenticate, and
    `DEFAULT_USER` if the gateway has no users."""
    if client.user is not None:
        return client.user.name
    return DEFAULT_USER if client.find_command is find_command else ""


def _refuse_command(error: str, _: Sequence[bytes]) -> Command:
    raise CommandError(error)


class Unauthenticated:
    """The unauthenticated connections of one listener, which are limited in number and time."""

    def __init__(self, listener: RespListener) -> None:
        self._listener = listener
        self._deadlines: dict[Client, float] = {}
        """Deadline of each connection, earliest first."""

    def add(self, client: Client, find: Callable[[Sequence[bytes]], Command]) -> None:
        """Restrict a connection to the commands that `find` returns."""
        client.user, client.find_command = None, find
        client.stream.restrict(unauthenticated=True, read_only=True)
        if client in self._deadlines:
            return  # the deadline stays the same
        if len(self._deadlines) >= UNAUTHENTICATED_MAX:
            self._disconnect(next(iter(self._deadlines)), "crowd")
        self._deadlines[client] = monotonic() + AUTH_TIMEOUT

    def add_if_foreign(self, client: Client) -> bool:
        """Refuse all commands of a connection that may be of another account, and return whether it
        is one. It is not closed at once, since libraries would then report only a broken pipe."""
        if refusal := account_refusal(client.socket):
            self._listener.count_refused("account")
            self.add(client, partial(_refuse_command, refusal))
        return bool(refusal)

    def discard(self, client: Client) -> None:
        self._deadlines.pop(client, None)

    def on_timer(self) -> None:
        """Close the connections whose time is up."""
        now = monotonic()
        for client, deadline in list(self._deadlines.items()):
            if deadline > now:
                break
            self._disconnect(client, "late")

    def _disconnect(self, client: Client, reason: str) -> None:
        if client.find_command is find_unauthenticated_command:  # the others were counted before
            self._listener.count_refused(reason)
        self._listener.drop(client)


class Acl:
    """Authentication and permission checks for the connections of one listener. Refusals and wrong
    passwords are counted in the listener's `counts`."""

    def __init__(self, users: UserList, listener: RespListener, waiting: Unauthenticated) -> None:
        self.users, self._listener, self._unauthenticated = users, listener, waiting
        self._seen_version = users.version
        listener.counts |= {"wrong_secrets": 0, "dismissed": 0}

    def require_auth(self, client: Client) -> None:
        """Make the connection unauthenticated: it is new, or has sent RESET."""
        self._unauthenticated.add(client, find_unauthenticated_command)

    def authenticate(self, client: Client, name: bytes, secret: bytes) -> None:
        """Log the client in as this user.

        Raises CommandError if the password is wrong; the connection is closed after too many
        failures.
        """
        self.users.reload_if_changed()
        if self.users.load_error:
            raise CommandError("ERR no user can log in now: the users file cannot be read")
        user = self.users.authenticate(name.decode("latin-1"), secret)
        if user is None:
            client.auth_failures += 1
            self._listener.counts["wrong_secrets"] += 1
            if client.auth_failures >= AUTH_FAILURES_MAX and not client.discard_input:
                client.close_after_reply = client.discard_input = True
                self._listener.count_refused("secret")
            raise CommandError(WRONG_PASSWORD)
        self._log_in(client, user)

    def _log_in(self, client: Client, user: User) -> None:
        self._unauthenticated.discard(client)
        writes = user.role == WRITE
        client.user, client.find_command = user, find_command if writes else find_read_only_command
        client.stream.restrict(unauthenticated=False, read_only=not writes)

    def on_timer(self) -> None:
        """Close connections whose user was removed or changed."""
        self.users.reload_if_changed()
        if self._seen_version == self.users.version or self.users.load_error:
            return
        self._seen_version = self.users.version
        for client in list(self._listener.clients.values()):
            user = client.user
            if user is not None and self.users.find(user.name) != user:
                self._listener.counts["dismissed"] += 1
                self._listener.drop(client)
