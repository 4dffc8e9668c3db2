"""The file `parts.json`, which lists the groups and the controller of a sharded store on this
machine.

A *part* is a group or the shard controller. Grammar of `DIR/shards/parts.json`, version 1: one JSON
object, and a newline. Worked example::

    {"version": 1, "shards": 0, "parts": {
     "0": {"state": "ready", "sockets": "/tmp/engine-0c5a1f", "replicas": 0},
     "1": {"state": "removed", "sockets": "/tmp/engine-77b2e0", "replicas": 0},
     "2": {"state": "new", "sockets": "", "replicas": 3}}}

Part 0 is the controller. A part is identified by the random name of its socket folder, which also
appears in its `cluster.json` (`engine.kv.cluster_config`). No part is ever deleted from the list,
so no number is used twice. `replicas` is the number of replicas with which a new part is to be
created, and `shards` the number of shards of a new store.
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
"""States of a group or controller in the part list. Its folder may be created only while it is NEW.
When JOINING, it has its folder, but the controller may not know it yet. UNVERIFIED means that its
folder has not yet been compared with the controller's records, as in a store of release 0.2."""


class Part(Record):
    """Entry of `parts.json` for one group or the controller: its state, its socket folder, and the
    number of replicas to create while it is new."""

    state: str
    sockets: str = ""
    replicas: int = 0


class PartList(Record):
    """Content of `parts.json`: the groups and the controller (number 0) of a sharded store.
    `shards` is the number of shards with which a new store is to be created."""

    parts: dict[int, Part]
    shards: int = 0


def part_list_path(folder: str) -> str:
    return os.path.join(folder, "shards", "parts.json")


def read_part_list(folder: str) -> PartList:
    """Read `parts.json` of the sharded store in `folder`. Return an empty list if the file does not
    exist. Raises RefusedError or UsageError."""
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
    except FileNotFoundError, NotADirectoryError:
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
    """Lock `parts.json` and yield its entries by number. If the block changes them, write the file
    durably. `shards` sets the number of shards of a new store. Raises RefusedError or UsageError.
    """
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
