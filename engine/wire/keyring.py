"""CURVE key files and the list of allowed keys, for connections between hosts.

A key folder, which only its owner can enter, has a pair of files for each key that was created
there, and one list of allowed keys of others::

    KEYS/               0700
      n1.public         one line: to be given to others
      n1.secret         one line, 0600: never leaves this folder
      allowed           one line for each allowed key and its role

Grammar, version 1::

    public  = "engine-public 1 " name " " key LF
    secret  = "engine-secret 1 " name " " key LF
    allowed = *( *1( "#+ " entry | "#" text | entry ) LF )
    entry   = role " " key " " name *( " member=" number | " at=" host *1( ":" port ) )
    role    = "replica" | "coordinator" | "worker" | "client" | "reader" | "admin" | "revoked"
    key     = 64 hexadecimal digits, of 32 bytes of Curve25519
    name    = 1*64( letter | digit | "." | "_" | "-" )

Worked example, an `allowed` of two replicas and two clients (keys shortened)::

    replica 3b1f…09 n1 member=7214 at=10.0.0.1
    replica 90cc…4e n2 member=9921 at=10.0.0.2:7000
    client 5d20…aa alice
    #+ reader 77c0…1d reports
    revoked e1f2…77 mallory

`member` binds a replica's key to its member ID (`engine raft init`): messages that it sends under
another member ID are refused. `at` restricts the addresses of a server; without it, any address is
accepted. Revoked keys stay listed, so that they are not allowed again by mistake.

Entries of the role `reader`, and only those, may begin with `#+ `, and are written so. A release
without that role skips them as comments and refuses the key; a role that it does not know would
make it refuse all keys.
"""

from __future__ import annotations

import os
import re
import stat

from engine.bounded_input import read_limited
from engine.errors import NotFoundError, RefusedError, UsageError, unreadable_file
from engine.permissions import (
    ACCESS,
    WRITE,
    chmod_advice,
    has_trusted_owner,
    is_read_only_mount,
    others_may,
)
from engine.record import Record
from engine.terminal import quote_path
from engine.text_decoding import decode_text
from engine.wire.key_roles import READER

ALLOWED = "allowed"
SECRET, PUBLIC = ".secret", ".public"
KEY_BYTES = 32
FILE_MAX = 1 << 20
REVOKED = "revoked"
READER_MARK = "#+ "
MOUNTED_DATA = "..data/"
"""Prefix of the symbolic links with which Kubernetes mounts a secret. A key file may be a link only
if its target begins with this."""
ROLE_PERMISSIONS = {
    "replica": frozenset({"replica", "server", "client"}),
    "coordinator": frozenset({"coordinator", "worker"}),
    "worker": frozenset({"worker"}),
    "client": frozenset({"client"}),
    READER: frozenset({READER}),
    "admin": frozenset({"admin", "client"}),
    REVOKED: frozenset[str](),
}
"""For each role of a key, the roles that its holder may claim in the handshake.

The workers of a coordinator use the coordinator's key. A replica connects as a client when it
forwards requests of Redis clients to the leader. A reader connects as a client, but only to
listeners that accept readers.
"""
ROLES = tuple(role for role in ROLE_PERMISSIONS if role != REVOKED)

_KEY = re.compile(r"[0-9a-f]{64}", re.ASCII)
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}", re.ASCII)
_MOUNT_BITS = stat.S_ISVTX | stat.S_ISGID
_MEMBER_MAX = 1 << 64


class Allowed(Record):
    """One entry of the list of allowed keys. `member` restricts the key to one member ID, unless it
    is 0. `at` restricts a server's key to these addresses, unless it is empty."""

    role: str
    key: str
    name: str
    member: int = 0
    at: tuple[str, ...] = ()

    def __str__(self) -> str:
        words = [self.role, self.key, self.name]
        words += [f"member={self.member}"] if self.member else []
        return " ".join([*words, *(f"at={address}" for address in self.at)])

    @property
    def line(self) -> str:
        """Return the entry as it is written to the list."""
        return f"{READER_MARK if self.role == READER else ''}{self}"


class KeyFileError(ValueError):
    """A line of a key file is malformed; the message says why."""


def check_name(name: str) -> str:
    """Return the name; UsageError unless it is valid for a key."""
    if not _NAME.fullmatch(name) or name.startswith("."):
        raise UsageError(f"{name!a} is not a valid name: use 1 to 64 letters, digits, ., _ and -.")
    return name


def parse_allowed(text: str) -> dict[str, Allowed]:
    """Parse the list of allowed keys into a dict by key. Raises `KeyFileError`."""
    entries: dict[str, Allowed] = {}
    for number, line in enumerate(text.split("\n"), 1):
        if not (words := entry_text(line)):
            continue
        entry = _parse_entry(words, number)
        if entry.key in entries:
            raise KeyFileError(f"line {number}: duplicate key")
        entries[entry.key] = entry
    return entries


def entry_text(line: str) -> str:
    """Return the entry in a line of the list, or "" if the line is a comment."""
    if line.startswith(f"{READER_MARK}{READER} "):
        return line.removeprefix(READER_MARK)
    return "" if line.startswith("#") else line


def _parse_entry(line: str, number: int) -> Allowed:
    role, key, name, *options = [*line.split(" "), "", ""]
    if role not in ROLE_PERMISSIONS or not _KEY.fullmatch(key) or not _NAME.fullmatch(name):
        raise KeyFileError(f"line {number} is not ROLE KEY NAME")
    member, addresses = 0, []
    for option in options[:-2]:
        field, _, value = option.partition("=")
        if field == "member" and value.isascii() and value.isdigit() and int(value) < _MEMBER_MAX:
            member = int(value)
        elif field == "at" and value:
            addresses.append(value)
        else:
            why = f"{option[:40]!a} is neither member=NUMBER nor at=HOST"
            raise KeyFileError(f"line {number}: {why}")
    return Allowed(role, key, name, member, tuple(addresses))


def parse_key(text: str, half: str) -> tuple[str, str]:
    """Return (name, key) from the line of a key file; `half` is "public" or "secret". Raises
    `KeyFileError`."""
    words = text.removesuffix("\n").split(" ")
    if len(words) != 4 or words[:2] != [f"engine-{half}", "1"]:
        raise KeyFileError(f"it is not one line that begins with engine-{half} 1")
    if not _NAME.fullmatch(words[2]) or not _KEY.fullmatch(words[3]):
        raise KeyFileError(f"it does not contain a name and {2 * KEY_BYTES} hex digits")
    return words[2], words[3]


def _parse_key_file(path: str, text: str, half: str) -> str:
    """Return the key in the text of a key file. Raises RefusedError."""
    try:
        return parse_key(text, half)[1]
    except KeyFileError:
        raise RefusedError(f"{path} is not a {half} key: create another pair.") from None


def format_key(half: str, name: str, key: str) -> bytes:
    """Return the line of a key file, as `parse_key` reads it."""
    return f"engine-{half} 1 {name} {key}\n".encode()


def check_key_folder(path: str) -> None:
    """Raise NotFoundError or RefusedError unless the folder exists and is safe from other users."""
    try:
        status = os.stat(path)
    except OSError:
        raise NotFoundError(
            f"There is no key folder {path}: create one with `engine keys new NAME --dir "
            f"{quote_path(path)}`."
        ) from None
    if not stat.S_ISDIR(status.st_mode):
        raise RefusedError(f"{path} is not a key folder.")
    if not has_trusted_owner(status):
        raise RefusedError(f"The keys in {path} belong to another user, so they are not trusted.")
    # Anyone may list a mounted secret, whose own folder has the mode 3777 with `fsGroup`. Each
    # file in it is checked when it is read.
    if status.st_uid == os.geteuid():
        is_open = others_may(status, ACCESS)
    else:
        is_open = others_may(status, WRITE) and status.st_mode & _MOUNT_BITS != _MOUNT_BITS
    if is_open and not is_read_only_mount(path):
        raise RefusedError(
            f"The keys in {path} are open to other users: run `chmod 700 {quote_path(path)}`."
        )


def read_private(path: str) -> str:
    """Read a file that holds secrets. Raises RefusedError if other users have access to it, and
    NotFoundError if it is missing."""
    return _read(path, ACCESS, 600)


def read_public(path: str) -> str:
    """Read a file of public keys. Raises RefusedError if other users can write to it, and
    NotFoundError if it is missing."""
    return _read(path, WRITE, 644)


def _read(path: str, forbidden: int, mode: int) -> str:
    try:
        is_mounted = os.path.islink(path) and os.readlink(path).startswith(MOUNTED_DATA)
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | (0 if is_mounted else os.O_NOFOLLOW))
    except OSError as error:
        missing = f"There is no {path}: see `engine keys --help`."
        raise unreadable_file(path, error, missing=missing, error_class=RefusedError) from None
    with open(fd, "rb") as file:
        status = os.fstat(fd)
        data = read_limited(file, FILE_MAX, path, RefusedError)
    if not has_trusted_owner(status):
        raise RefusedError(f"{path} belongs to another user, so it is not trusted.")
    if others_may(status, forbidden):
        raise RefusedError(f"{path} is open to other users: {chmod_advice(path, mode)}.")
    try:
        return decode_text(data, path)
    except UsageError as error:  # a running server expects RefusedError when it reloads a file
        raise RefusedError(str(error)) from None


def file_fingerprint(path: str) -> tuple[int, ...]:
    """Return a value that changes when the file does, so that it is read again only then."""
    try:
        status = os.stat(path)
    except OSError as error:
        return (error.errno or -1,)
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode


class AllowList:
    """The list of allowed keys of a folder, reloaded whenever the file has changed.

    If the file can no longer be read or parsed, no new connections are accepted, and `load_error`
    says why; existing connections stay until there is a valid list.
    """

    def __init__(self, folder: str) -> None:
        """Load the list. Raises NotFoundError or RefusedError if it is missing or invalid."""
        self.path = os.path.join(folder, ALLOWED)
        self.load_error = ""
        self._by_key: dict[str, Allowed] = {}
        self._fingerprint: tuple[int, ...] = file_fingerprint(self.path)
        try:
            self._by_key = parse_allowed(read_public(self.path))
        except KeyFileError as error:
            raise RefusedError(f"{self.path}: {error}.") from None

    def reload_if_changed(self) -> bool:
        """Reload the file if it has changed; return whether it had."""
        fingerprint = file_fingerprint(self.path)
        if fingerprint == self._fingerprint:
            return False
        self._fingerprint = fingerprint
        try:
            self._by_key, self.load_error = parse_allowed(read_public(self.path)), ""
        except (KeyFileError, NotFoundError, RefusedError) as error:
            self.load_error = str(error)
        return True

    def find(self, key: str) -> Allowed | None:
        """Return the entry of a key, also if it is revoked; None if it is not listed."""
        return self._by_key.get(key)

    def entries(self) -> list[Allowed]:
        return list(self._by_key.values())

    def servers_at(self, address: str, role: str) -> list[Allowed]:
        """Return the entries of the keys that a server at `address` may have: coordinators' keys if
        the client's `role` is "worker", and otherwise replicas' keys."""
        server_role = "coordinator" if role == "worker" else "replica"
        host_and_port = address.removeprefix("tcp://")
        host = host_and_port.rpartition(":")[0]
        return [
            entry
            for entry in self._by_key.values()
            if entry.role == server_role
            and (not entry.at or host in entry.at or host_and_port in entry.at)
        ]


class Keyring:
    """Our own key pair and the list of allowed keys. Its repr does not show the secret."""

    def __init__(self, path: str) -> None:
        """Load a key. `path` is a folder with one secret key, or FOLDER/NAME. Raises NotFoundError,
        RefusedError."""
        folder, name = (path, "") if os.path.isdir(path) else os.path.split(path)
        self.folder = folder or "."
        check_key_folder(self.folder)
        self.name = name or self._only_key_name()
        secret, public = (os.path.join(self.folder, self.name + end) for end in (SECRET, PUBLIC))
        self._secret = _parse_key_file(secret, read_private(secret), "secret")
        self.public = _parse_key_file(public, read_public(public), "public")
        self.allowed = AllowList(self.folder)

    def _only_key_name(self) -> str:
        names = [n.removesuffix(SECRET) for n in os.listdir(self.folder) if n.endswith(SECRET)]
        if len(names) == 1:
            return names[0]
        if not names:
            raise NotFoundError(
                f"There is no secret key in {self.folder}: `engine keys new NAME --dir "
                f"{quote_path(self.folder)}` creates one."
            )
        raise UsageError(
            f"There are several keys in {self.folder}: choose one, as {self.folder}/{min(names)}."
        )

    @property
    def key_pair(self) -> tuple[bytes, bytes]:
        """Return (public key, secret key) as bytes. Use them only to set a socket's options, so
        that the secret does not leak."""
        return bytes.fromhex(self.public), bytes.fromhex(self._secret)


def new_key_pair() -> tuple[str, str]:
    """Return (public, secret) of a new key, as hex. Raises RefusedError."""
    check_curve_support()
    import zmq
    from zmq.utils import z85

    public, secret = (z85.decode(half).hex() for half in zmq.curve_keypair())
    return public, secret


def check_curve_support() -> None:
    """Raise RefusedError if ZeroMQ lacks CURVE, or has known vulnerabilities."""
    import zmq

    if not zmq.has("curve"):
        raise RefusedError(
            "The libzmq of this pyzmq was built without CURVE, so it cannot reach other hosts: "
            "install pyzmq from its wheel."
        )
    if zmq.zmq_version_info() < (4, 3, 5):
        raise RefusedError(
            f"libzmq {zmq.zmq_version()} has known vulnerabilities: install pyzmq "
            "with 4.3.5 or later."
        )
