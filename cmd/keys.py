"""`engine keys`: manages keys that authenticate clients and servers on other hosts."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.errors import NotFoundError, RefusedError, UsageError
from engine_cmd import keys_user
from engine_cmd.flags import CommandGroup, Parser, non_negative_int, print_result
from engine_cmd.keys_user import write_file

if TYPE_CHECKING:
    from engine.wire.keyring import Allowed

EXAMPLES = """\
examples, on each of the hosts n1, n2 and n3:
  engine keys new n1 --dir keys                       # copy only keys/n1.public
  engine keys allow keys n2.public --role replica --member 9921 --at 10.0.0.2
  engine keys allow keys alice.public --role client
  engine keys revoke keys alice                       # closes connections too
  engine keys list keys
  engine keys user add carol --role write --dir keys  # for the Redis port
  engine kv serve --dir n1 --keys keys --listen tcp://10.0.0.1:7000 …

Roles: replicas and coordinators are servers. Workers join a coordinator. Clients read and write,
and readers only read from a store. Admins are clients that may also read the status of replicas and
change members. Each server must allow its own key too.
"""

HEAD = """\
# Keys that may connect to servers with these keys: ROLE KEY NAME [member=N] [at=HOST[:PORT]]
# Servers reload this file when it changes. Edit it with `engine keys`, or by hand.
"""


def new(argv: list[str]) -> int:
    """create a key pair"""
    parser = KEYS.parser("new", "Create a key pair in a folder, which is created if missing.")
    parser.add_argument(
        "name", metavar="NAME", help="name of this host or user, as shown to others"
    )
    parser.option("--dir", "KEYS", "key folder", required=True)
    flags = _parse(parser, argv)
    from engine.storage.files import make_directories
    from engine.wire import keyring

    keyring.check_name(flags.name)
    folder = flags.dir
    try:
        make_directories(folder, 0o700)
    except OSError as error:
        raise RefusedError(f"{folder} cannot be created: {error.strerror}.") from None
    keyring.check_key_folder(folder)
    paths = [os.path.join(folder, flags.name + end) for end in (keyring.SECRET, keyring.PUBLIC)]
    for path in paths:
        if os.path.lexists(path):
            raise RefusedError(f"{path} exists: a key is never overwritten; name another one.")
    public, secret = keyring.new_key_pair()
    write_file(paths[0], keyring.format_key("secret", flags.name, secret), 0o600)
    write_file(paths[1], keyring.format_key("public", flags.name, public), 0o644)
    if not os.path.lexists(os.path.join(folder, keyring.ALLOWED)):
        write_file(os.path.join(folder, keyring.ALLOWED), HEAD.encode(), 0o600)
    result = {"name": flags.name, "public": public, "file": paths[1]}
    print_result(flags, result, paths[1])
    return 0


def allow(argv: list[str]) -> int:
    """allow a key as replica, client, …"""
    parser = KEYS.parser("allow", "Allow a key, or change the role of an allowed one.")
    parser.positional("folder", "KEYS", "key folder whose list of allowed keys is changed")
    parser.add_argument("public", metavar="PUBLIC", help="public key file, or its 64 hex digits")
    parser.option("--role", "ROLE", f"the key's role: {', '.join(_roles())}", required=True)
    parser.option("--name", "NAME", "name of the key (default: the one in the file)", default="")
    help_text = "member ID of the replica; the key can then send messages only under this ID"
    parser.option("--member", "N", help_text, type=non_negative_int, default=0)
    parser.repeatable(
        "--at",
        "HOST[:PORT]",
        "accept this server's key only at this address (default: at any); repeatable",
    )
    flags = _parse(parser, argv)
    from engine.wire.keyring import Allowed, check_name

    if flags.role not in _roles():
        raise UsageError(f"There is no role {flags.role!a}; there is {', '.join(_roles())}.")
    if flags.member and flags.role != "replica":
        raise UsageError("Only replicas have --member.")
    for address in flags.at:
        if not address or not address.isprintable() or " " in address:
            raise UsageError(f"{address!a} is not HOST or HOST:PORT.")
    name_in_file, key = _read_public_key(flags.public)
    name = check_name(flags.name or name_in_file)
    entry = Allowed(flags.role, key, name, flags.member, tuple(flags.at))

    def change(entries: dict[str, Allowed]) -> None:
        if key in entries and entries[key].role == "revoked":
            raise RefusedError(f"This key of {entries[key].name} was revoked: create another one.")
        for other in entries.values():
            if other.name == name and other.key != key and other.role != "revoked":
                raise RefusedError(f"Another key has the name {name}: revoke it, or give --name.")
        entries[key] = entry

    _update_allowed(flags.folder, change)
    print_result(flags, _to_json(entry), str(entry))
    return 0


def revoke(argv: list[str]) -> int:
    """revoke a key and close its connections"""
    parser = KEYS.parser("revoke", "Revoke a key and close its connections.")
    parser.positional("folder", "KEYS", "key folder whose list of allowed keys is changed")
    parser.add_argument(
        "who", metavar="WHO", help="name of the key, its public key file, or its 64 hex digits"
    )
    flags = _parse(parser, argv)
    found: list[Allowed] = []

    def change(entries: dict[str, Allowed]) -> None:
        live = [entry for entry in entries.values() if entry.role != "revoked"]
        found.extend(entry for entry in live if flags.who in (entry.name, entry.key))
        if not found and os.path.isfile(flags.who):
            key = _read_public_key(flags.who)[1]
            found.extend(entry for entry in live if entry.key == key)
        if not found:
            raise NotFoundError(f"No allowed key in {flags.folder} matches {flags.who!a}.")
        found[:] = [entry._replace(role="revoked", member=0, at=()) for entry in found]
        entries.update({entry.key: entry for entry in found})

    _update_allowed(flags.folder, change)
    print_result(flags, _to_json(found[0]), str(found[0]))
    return 0


def list_(argv: list[str]) -> int:
    """list allowed keys and their roles"""
    parser = KEYS.parser("list", "List allowed keys and their roles.")
    parser.positional("folder", "KEYS", "key folder")
    flags = _parse(parser, argv)
    from engine.wire.keyring import AllowList, check_key_folder

    check_key_folder(flags.folder)
    entries = AllowList(flags.folder).entries()
    result = {"allowed": [_to_json(entry) for entry in entries]}
    print_result(flags, result, *map(str, entries))
    return 0


def user(argv: list[str]) -> int:
    """manage users of the Redis gateway: add, remove, list"""
    return keys_user.main(argv)


def forget(argv: list[str]) -> int:
    """let a store forget its Redis users and TLS files"""
    description = (
        "Let a stopped store forget the users and TLS files of its Redis port, so that its next "
        "start uses only the flags that it is given. No user or certificate is deleted."
    )
    parser = KEYS.parser("forget", description)
    parser.positional("folder", "STORE", "the folder that `up` or `serve` gets as --dir")
    flags = _parse(parser, argv)
    from engine.kv.redis_access import forget_access
    from engine.shards.deployments.local_store import has_running_parts
    from engine.shards.deployments.store_folders import has_cluster
    from engine.shards.deployments.store_process import is_running
    from engine_cmd.kv.redis_flags import store_folder

    folder = store_folder(flags.folder)
    if has_cluster(folder) and (is_running(folder) or has_running_parts(folder)):
        raise RefusedError(f"The store in {folder} is up: first stop it with `engine kv down`.")
    if not forget_access(folder):
        raise NotFoundError(f"{flags.folder} remembers no Redis users or TLS files.")
    print_result(flags, {"dir": folder})
    return 0


def _parse(parser: Parser, argv: list[str]) -> Namespace:
    parser.flag("--json", "print one JSON object, also for errors")
    return parser.parse_args(argv)


def _roles() -> tuple[str, ...]:
    from engine.wire.keyring import ROLES

    return ROLES


def _read_public_key(public: str) -> tuple[str, str]:
    """Return (name, key) from a public key file, or from the hex digits themselves."""
    from engine.wire import keyring

    if len(public) == 2 * keyring.KEY_BYTES and public.isalnum() and not os.path.lexists(public):
        try:
            return keyring.parse_key(f"engine-public 1 x {public.lower()}", "public")
        except keyring.KeyFileError:
            raise UsageError(f"{public} is neither a file nor a public key.") from None
    try:
        return keyring.parse_key(keyring.read_public(public), "public")
    except keyring.KeyFileError as error:
        raise UsageError(f"{public} is not a public key: {error}.") from None


def _update_allowed(folder: str, change: Callable[[dict[str, Allowed]], None]) -> None:
    """Let `change` modify the allowed keys of a key folder, and write their list back. Comments in
    the list are kept."""
    from engine.storage.files import DirectoryLock
    from engine.wire import keyring

    keyring.check_key_folder(folder)
    path = os.path.join(folder, keyring.ALLOWED)
    with DirectoryLock(folder):
        text = keyring.read_public(path) if os.path.lexists(path) else HEAD
        try:
            before = keyring.parse_allowed(text)
        except keyring.KeyFileError as error:
            raise RefusedError(f"{path}: {error}.") from None
        after = dict(before)
        change(after)
        lines = []
        for line in text.removesuffix("\n").split("\n"):
            words = keyring.entry_text(line).split(" ")
            lines.append(after[words[1]].line if len(words) > 1 else line)
        lines += [entry.line for key, entry in after.items() if key not in before]
        write_file(path, "".join(f"{line}\n" for line in lines).encode(), 0o600)


def _to_json(entry: Allowed) -> dict[str, object]:
    return {**entry._asdict(), "at": list(entry.at)}


KEYS = CommandGroup("keys", EXAMPLES, (new, allow, revoke, list_, user, forget))
main = KEYS.main
