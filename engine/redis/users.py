"""Users of the Redis gateway and their secrets: the file `users` in a key folder.

It is next to the list of allowed keys (`engine.wire.keyring`) and has mode 0600; `engine keys user`
writes it. Grammar, version 1::

    users  = *( *1( "#" text | entry ) LF )
    entry  = role " " name " sha256:" salt ":" digest
    role   = "read" | "write"
    name   = 1*64( letter | digit | "." | "_" | "-" )       not beginning with "."
    salt   = 32 hexadecimal digits
    digest = 64 hexadecimal digits: SHA-256 of the 16 bytes of the salt and the secret behind them

Worked example, the user alice with the secret `correct horse battery staple`::

    write alice sha256:000102030405060708090a0b0c0d0e0f:
      3d3ecd0750760383a5cd6a31d4d8294add1829ac0d7be0647083f73847dd325e

on one line, without the spaces between the colon and the digest.

The hash is fast on purpose. A slow one would let any client block the replica's event loop by
sending wrong secrets, and it is only needed for secrets that can be guessed: generated ones have
192 bits, and chosen ones must be long. The salt makes equal secrets look different.
"""

from __future__ import annotations

import hashlib
import os
import re
from secrets import compare_digest

from engine.errors import NotFoundError, RefusedError, UsageError
from engine.record import Record
from engine.wire import keyring
from engine.wire.keyring import KeyFileError
from engine.wire.token_auth import is_keyring_path

USERS_FILE = "users"
READ, WRITE = "read", "write"
ROLES = (READ, WRITE)
SALT_BYTES = 16
SECRET_MIN = 16
"""Minimum characters of a secret that an operator chooses."""
SECRET_MAX = 4096

_ENTRY = re.compile(
    r"(read|write) ([A-Za-z0-9_-][A-Za-z0-9._-]{0,63}) sha256:([0-9a-f]{32}):([0-9a-f]{64})",
    re.ASCII,
)


class User(Record):
    """User of the Redis gateway, as one line of the users file. `salt` and `digest` are
    hexadecimal."""

    role: str
    name: str
    salt: str
    digest: str

    def __str__(self) -> str:
        return f"{self.role} {self.name} sha256:{self.salt}:{self.digest}"


UNKNOWN_USER = User(READ, "", "00" * SALT_BYTES, "00" * 32)
"""Dummy user against which a secret is checked if the named user does not exist, so that a failed
login takes as long as for a real user."""


def new_user(role: str, name: str, secret: bytes) -> User:
    """Return a user with this secret. Raises UsageError."""
    keyring.check_name(name)
    if role not in ROLES:
        raise UsageError(f"There is no role {role!a} for users; there is {' and '.join(ROLES)}.")
    salt = os.urandom(SALT_BYTES)
    return User(role, name, salt.hex(), hash_secret(salt, secret))


def hash_secret(salt: bytes, secret: bytes) -> str:
    return hashlib.sha256(salt + secret).hexdigest()


def verify_secret(user: User, secret: bytes) -> bool:
    """Return whether the secret is this user's, in constant time."""
    return compare_digest(hash_secret(bytes.fromhex(user.salt), secret), user.digest)


def parse_users(text: str) -> dict[str, User]:
    """Parse the text of a users file, and return the users by name. Raises KeyFileError, whose
    message reveals no salt or digest."""
    found: dict[str, User] = {}
    for number, line in enumerate(text.split("\n"), 1):
        if not line or line.startswith("#"):
            continue
        entry = _ENTRY.fullmatch(line)
        if entry is None:
            raise KeyFileError(f"line {number} is not ROLE NAME sha256:SALT:DIGEST")
        user = User(*entry.groups())
        if user.name in found:
            raise KeyFileError(f"line {number}: there is a user {user.name} already")
        found[user.name] = user
    return found


class UserList:
    """Users of a key folder, loaded again when their file has changed.

    If the file becomes unreadable or invalid, only clients that are already logged in are served,
    and `load_error` has the reason. If it has no users any more, no client can log in.
    """

    def __init__(self, folder: str) -> None:
        """Load the users. Raises NotFoundError or RefusedError if the file is missing, invalid or
        empty."""
        keyring.check_key_folder(folder)
        self.path = os.path.join(folder, USERS_FILE)
        self.load_error = ""
        self.version = 0
        """Incremented whenever the file has changed."""
        self._file_state = keyring.file_fingerprint(self.path)
        try:
            self._users = parse_users(keyring.read_private(self.path))
        except KeyFileError as error:
            raise RefusedError(f"{self.path}: {error}.") from None
        if not self._users:
            raise RefusedError(
                f"{self.path} has no users, so no client could log in: add one with `engine keys "
                "user add`."
            )

    def reload_if_changed(self) -> None:
        """Load the file again if it has changed."""
        state = keyring.file_fingerprint(self.path)
        if state == self._file_state:
            return
        self._file_state = state
        self.version += 1
        try:
            self._users, self.load_error = parse_users(keyring.read_private(self.path)), ""
        except (KeyFileError, NotFoundError, RefusedError) as error:
            self.load_error = str(error)

    def find(self, name: str) -> User | None:
        return self._users.get(name)

    def authenticate(self, name: str, secret: bytes) -> User | None:
        """Return the user if the secret is right, else None."""
        user = self._users.get(name, UNKNOWN_USER)
        return user if verify_secret(user, secret) and user is not UNKNOWN_USER else None


def users_folder(keys: str | None) -> str:
    """Return the key folder for a value of `--keys`, which names either the folder or one key in
    it. Return "" if it refers to no key folder, or if the folder has no users file."""
    if keys is None or not is_keyring_path(keys):
        return ""
    folder = keys if os.path.isdir(keys) else os.path.dirname(keys) or "."
    return folder if os.path.lexists(os.path.join(folder, USERS_FILE)) else ""
