"""Part list of a sharded store on this machine: the folders that belong to it.

A *part* is a group or the shard controller. Grammar of `DIR/shards/parts.json`, version 1: one JSON
object, and a newline. Worked example::

    {"version": 1, "shards": 0, "parts": {
     "0": {"state": "ready", "sockets": "/tmp/engine-0c5a1f", "replicas": 0},
     "1": {"state": "removed", "sockets": "/tmp/engine-77b2e0", "replicas": 0},
     "2": {"state": "new", "sockets": "", "replicas": 3}}}

Part 0 is the controller. A part is identified by the random name of its socket folder, which its
`cluster.json` has as well (`engine.kv.cluster_config`). No part is ever deleted from the list, so
no number is used twice. `replicas` and `shards` are the numbers with which a new part and a new
store are to be created.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager

from engine.bounded_input import cause, parse_json, read_limited
from engine.errors import RefusedError, UsageError
from engine.record import Record
from engine.storage.files import make_directories, write_atomically

FILE_BYTES_MAX = 1 << 24
VERSION = 1
STATES = NEW, JOINING, READY, REMOVED, UNVERIFIED = (
    "new",
    "joining",
    "ready",
    "removed",
    "unverified",
)
"""States of a part. Only the folder of a new part may be created. A joining part has its folder,
but may be unknown to the controller. An unverified one has a folder that was not compared with the
controller's records yet, as in a store of release 0.2."""


class Part(Record):
    """Entry of the part list."""

    state: str
    sockets: str = ""
    replicas: int = 0


class PartList(Record):
    """Parts of a store by number, and the number of shards of a new store."""

    parts: dict[int, Part]
    shards: int = 0


def part_list_path(folder: str) -> str:
    return os.path.join(folder, "shards", "parts.json")


def read_part_list(folder: str) -> PartList:
    """Return the part list of a store, which is empty without its file. Raises RefusedError or
    UsageError."""
    path = part_list_path(folder)
    try:
        with open(path, "rb") as file:
            document = parse_json(read_limited(file, FILE_BYTES_MAX, path, RefusedError))
        if document["version"] != VERSION:
            raise RefusedError(
                f"{path} has version {document['version']!r}; this release reads version {VERSION}."
            )
        parts = {int(number): _parse_part(**part) for number, part in document["parts"].items()}
        return PartList(parts, int(document["shards"]))
    except (FileNotFoundError, NotADirectoryError):
        return PartList({})
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}.") from None
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        raise RefusedError(
            f"{path} is damaged{cause(error)}: delete it, and `engine shards up` writes it again "
            "from the records of the shard controller."
        ) from None


def _parse_part(state: str, sockets: str, replicas: int) -> Part:
    if state not in STATES:
        raise ValueError(state)
    return Part(state, str(sockets), int(replicas))


@contextmanager
def edit_parts(folder: str, shards: int = 0) -> Iterator[dict[int, Part]]:
    """Lock the part list of a store, and write the changes of the block durably. `shards` is the
    number of shards of a new store. Raises RefusedError or UsageError."""
    path = part_list_path(folder)
    try:
        make_directories(os.path.dirname(path), 0o700)
        lock = os.open(os.path.dirname(path), os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            before = read_part_list(folder)
            after = PartList(dict(before.parts), shards or before.shards)
            yield after.parts
            if after != before:
                parts = {number: part._asdict() for number, part in sorted(after.parts.items())}
                text = json.dumps({"version": VERSION, "shards": after.shards, "parts": parts})
                write_atomically(path, text.encode() + b"\n", mode=0o600)
        finally:
            os.close(lock)
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}.") from None
