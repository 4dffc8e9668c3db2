"""`engine keys user`: manages users of the Redis gateway and their permissions."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.errors import EngineError, NotFoundError, RefusedError, UsageError
from engine.text_decoding import decode_text
from engine_cmd.flags import CommandGroup, Parser, print_result
from engine_cmd.kv.values import read_bytes

if TYPE_CHECKING:
    from engine.redis.users import User

EXAMPLES = """\
examples:
  engine keys user add alice --role write --dir keys  # prints the secret once
  engine keys user add bob --role read --password - --dir keys < secret
  engine keys user remove bob --dir keys              # closes connections too
  engine keys user list --dir keys
  redis-cli --tls --cacert ca.pem --user alice --askpass

The user `default` logs in without a name. To change a secret, remove the user and add it again.
"""

HEAD = """\
# Users of the gateway for Redis clients: ROLE NAME sha256:SALT:DIGEST
# Servers reload this file when it changes. `engine keys user` writes it.
"""
RANDOM_SECRET_BYTES = 24
"""Length of a generated secret: 192 bits."""


def add(argv: list[str]) -> int:
    """add a user with a secret"""
    parser = _parser("add", "Add a user. A random secret is generated and printed once.")
    parser.positional("name", "NAME", "name of the user")
    parser.option(
        "--role",
        "ROLE",
        "`read` for a user who may only read, or `write` for one who may also write",
        required=True,
    )
    parser.option(
        "--password", "-", "read the secret from stdin instead: one line of 16 characters or more"
    )
    flags = parser.parse_args(argv)
    from engine.redis import users

    users.new_user(flags.role, flags.name, b"")  # reject invalid arguments before reading a secret
    secret = _random_secret() if flags.password is None else _read_secret(flags.password)
    user = users.new_user(flags.role, flags.name, secret)

    def change(found: dict[str, User]) -> None:
        if user.name in found:
            raise RefusedError(f"User {user.name} exists already: remove it first.")
        found[user.name] = user

    _update_users(flags.dir, change)
    random_secret = secret.decode() if flags.password is None else ""
    result = {"name": user.name, "role": user.role}
    if random_secret:
        result["secret"] = random_secret
    print_result(flags, result, random_secret)
    return 0


def remove(argv: list[str]) -> int:
    """remove a user and close their connections"""
    parser = _parser("remove", "Remove a user and close their connections.")
    parser.positional("name", "NAME", "name of the user")
    flags = parser.parse_args(argv)

    def change(found: dict[str, User]) -> None:
        if flags.name not in found:
            raise NotFoundError(f"There is no user {flags.name!a} in {flags.dir}.")
        del found[flags.name]

    _update_users(flags.dir, change)
    print_result(flags, {"name": flags.name})
    return 0


def list_(argv: list[str]) -> int:
    """list users and their roles"""
    flags = _parser("list", "List users and their roles.").parse_args(argv)
    from engine.redis.users import USERS_FILE
    from engine.wire.keyring import check_key_folder

    check_key_folder(flags.dir)
    found = _read_users(os.path.join(flags.dir, USERS_FILE)).values()
    result = [{"name": user.name, "role": user.role} for user in found]
    print_result(flags, {"users": result}, *(f"{u.role} {u.name}" for u in found))
    return 0


def _parser(verb: str, description: str) -> Parser:
    parser = USER.parser(verb, description)
    parser.option("--dir", "KEYS", "key folder", required=True)
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def _random_secret() -> bytes:
    import secrets

    return secrets.token_urlsafe(RANDOM_SECRET_BYTES).encode()


def _read_secret(password: str) -> bytes:
    """Read a secret from one line of stdin. Raises UsageError, which does not contain the
    secret."""
    from engine.redis.users import SECRET_MAX, SECRET_MIN

    if password != "-":
        raise UsageError(
            "Other users can see command-line arguments: give --password - and the secret on stdin."
        )
    limit = 4 * (SECRET_MAX + 3)  # in UTF-32, with a byte-order mark
    data = read_bytes(None, limit, hint=" for a secret and its line end")
    text = decode_text(data, "The secret on stdin").removesuffix("\n").removesuffix("\r")
    secret = text.encode()
    if not text.isprintable():
        raise UsageError("The secret on stdin is not one line of printable characters.")
    if len(text) < SECRET_MIN or len(secret) > SECRET_MAX:
        raise UsageError(
            f"A secret has {SECRET_MIN} characters or more, and at most {SECRET_MAX} bytes, not "
            f"{len(text)} characters in {len(secret)} bytes; without --password a random one is "
            "generated."
        )
    return secret


def _read_users(path: str) -> dict[str, User]:
    from engine.redis.users import parse_users
    from engine.wire.keyring import KeyFileError, read_private

    if not os.path.lexists(path):
        return {}
    try:
        return parse_users(read_private(path))
    except KeyFileError as error:
        raise RefusedError(f"{path}: {error}.") from None


def _update_users(folder: str, change: Callable[[dict[str, User]], None]) -> None:
    """Let `change` add or remove users of the Redis gateway, and write their file back. Comments in
    the file are kept."""
    from engine.redis.users import USERS_FILE, parse_users
    from engine.storage.files import DirectoryLock
    from engine.wire.keyring import check_key_folder, read_private

    check_key_folder(folder)
    path = os.path.join(folder, USERS_FILE)
    with DirectoryLock(folder):
        found = _read_users(path)
        text = read_private(path) if os.path.lexists(path) else HEAD
        before = dict(found)
        change(found)
        kept = []
        for line in text.removesuffix("\n").split("\n"):
            names = [] if line.startswith("#") else list(parse_users(line))
            if all(before[name] == found.get(name) for name in names):
                kept.append(line)
        kept += [str(user) for name, user in found.items() if name not in before]
        write_file(path, "".join(f"{one}\n" for one in kept).encode(), 0o600)


def write_file(path: str, data: bytes, mode: int) -> None:
    """Write a file of a key folder atomically. Raises EngineError."""
    from engine.storage.files import write_atomically

    try:
        write_atomically(path, data, mode=mode)
    except OSError as error:
        raise EngineError(f"{path} cannot be written: {error.strerror}.") from None


USER = CommandGroup("keys user", EXAMPLES, (add, remove, list_))
main = USER.main
