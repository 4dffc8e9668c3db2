"""The file `redis.json`, in which a store remembers the users and the TLS files of its Redis port.

It is in the folder of the whole store on one machine, in that of a host, or in the data directory
of a replica that is started by hand. It is separate from `cluster.json`, which earlier releases
rewrite without the keys that they do not know. The replicas of `engine kv up` each keep a copy,
which counts if the store's own file is lost.

Grammar, version 1: one JSON object, and a newline. Worked example::

    {"version": 1, "keys": "keys", "has_tls": true, "certificate": "/etc/tls/cert.pem",
     "certificate_key": "/etc/tls/key.pem", "ca": ""}

`keys` is the key folder with the users. A path inside the store's folder is relative, so that the
folder can be moved, and an empty one stands for none. The folder of a new host may have `has_tls`
without the paths, which the first start there must supply.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from glob import escape, glob
from typing import TYPE_CHECKING

from engine.bounded_input import parse_json
from engine.errors import EngineError, RefusedError
from engine.record import Record
from engine.storage.files import sync_directory, write_atomically
from engine.terminal import quote_path
from engine.wire.keyring import read_public

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

FILE = "redis.json"
VERSION = 1
_COPIES = (f"[0-9]*/{FILE}", f"shards/[0-9]*/[0-9]*/{FILE}")


class RedisAccess(Record):
    """The key folder with the users of a Redis port, and its TLS files; "" stands for none."""

    keys: str = ""
    has_tls: bool = False
    certificate: str = ""
    certificate_key: str = ""
    ca: str = ""

    def with_paths(self, convert: Callable[[str], str]) -> RedisAccess:
        """Return a copy in which each path that is set is converted."""
        paths = self.keys, self.certificate, self.certificate_key, self.ca
        keys, certificate, key, ca = [path and convert(path) for path in paths]
        return RedisAccess(keys, self.has_tls, certificate, key, ca)


def has_users(status: Status) -> bool:
    """Return whether the Redis port of a running replica has users."""
    return "redis_wrong_secrets" in dict(status.counters)


def access_for_new_host(statuses: Iterable[Status], keys: str) -> RedisAccess:
    """Return what a new host must remember to protect its port like these running replicas. `keys`
    is the name of its key folder."""
    replicas = list(statuses)
    has_tls = any("redis_handshakes" in dict(status.counters) for status in replicas)
    return RedisAccess(keys if any(map(has_users, replicas)) else "", has_tls)


def forget_advice(folder: str) -> str:
    return f"run `engine keys forget {quote_path(folder)}`"


def read_access(folder: str) -> RedisAccess:
    """Return what the store in `folder` remembers, with absolute paths. Raises EngineError."""
    path = os.path.join(folder, FILE)
    if not os.path.lexists(path):
        if not (copies := _copies(folder)):
            return RedisAccess()
        path = max(copies, key=lambda copy: os.lstat(copy).st_mtime_ns)
    try:
        content = parse_json(read_public(path).encode())
        access = RedisAccess(*[content[name] for name in RedisAccess._fields])
        has_types = [*map(type, access)] == [*map(type, RedisAccess())]
        is_valid = content["version"] == VERSION and has_types
    except ValueError, KeyError, TypeError:
        is_valid = False
    if not is_valid:
        raise RefusedError(
            f"{path} is damaged or of a later release, so the users and TLS files of the Redis "
            f"port are unknown: {forget_advice(folder)}, and give their flags again."
        )
    return access.with_paths(lambda name: os.path.abspath(os.path.join(folder, name)))


def remember_access(folder: str, access: RedisAccess, copy_folder: str = "") -> None:
    """Record `access` durably for the store in `folder`, with a copy in `copy_folder`. A file that
    would not change is not written, so that a store can start on a full disk. Raises EngineError.
    """
    if access == RedisAccess():
        return
    inside = os.path.join(os.path.abspath(folder), "")
    fields = access.with_paths(lambda path: path.removeprefix(inside))._asdict()
    text = json.dumps({"version": VERSION, **fields}) + "\n"
    for path in {os.path.abspath(os.path.join(one, FILE)) for one in (folder, copy_folder) if one}:
        try:
            if not _has_text(path, text):
                write_atomically(path, text.encode(), mode=0o600)
        except OSError as error:
            raise EngineError(f"{path} cannot be written: {error.strerror}.") from None


def forget_access(folder: str) -> bool:
    """Remove what the store in `folder` remembers, and return whether there was anything. Raises
    EngineError."""
    paths = list(filter(os.path.lexists, [*_copies(folder), os.path.join(folder, FILE)]))
    for path in paths:
        try:
            os.unlink(path)
            sync_directory(os.path.dirname(path))
        except OSError as error:
            raise EngineError(f"{path} cannot be removed: {error.strerror}.") from None
    return bool(paths)


def _copies(folder: str) -> list[str]:
    return [path for pattern in _COPIES for path in glob(os.path.join(escape(folder), pattern))]


def _has_text(path: str, text: str) -> bool:
    try:
        return read_public(path) == text
    except EngineError:
        return False
