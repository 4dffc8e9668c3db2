"""Finds the calls that fill a file outside the tested folder before it is moved into the folder.

They are no operations on the folder, but `--failures` makes them fail too. Temporary files have
random names, so a file is known by its number, in the order of the files' first calls.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict

from engine.record import Record
from engine.testing.crash.folders import inode_of
from engine.testing.crash.tracer import StoppedCall

FILLING_VERBS = ("write", "allocate", "sync")


class Preparation(Record):
    """One call on a file outside the folder."""

    verb: str
    name: str
    """The file's number after a "/", which no path in the folder begins with."""
    size: int
    """Number of bytes that a write is given."""
    point: int = 0
    """Number of the operation that moves the file into the folder."""


class PreparedFiles:
    """The calls of one run on files outside the folder."""

    def __init__(self) -> None:
        self.entered: list[Preparation] = []
        """The calls on the files that have entered the folder."""
        self.counts = Counter[tuple[str, str]]()
        """The number of calls by verb and name."""
        self._names: dict[tuple[int, int], str] = {}
        self._calls = defaultdict[str, list[Preparation]](list)

    def name_of(self, stats: os.stat_result) -> str:
        """Return the name of a file for its next call. An empty file gets a new one, since it may
        have the inode of a removed file."""
        return (stats.st_size and self._names.get(inode_of(stats))) or f"/{len(self._calls)}"

    def add(self, call: StoppedCall, stats: os.stat_result) -> None:
        name = self._names[inode_of(stats)] = self.name_of(stats)
        size = sum(call.lengths()) if call.verb == "write" else 0
        self._calls[name].append(Preparation(call.verb, name, size))
        self.counts[call.verb, name] += 1

    def enter(self, inode: tuple[int, int], point: int) -> None:
        if name := self._names.pop(inode, ""):
            self.entered += [one._replace(point=point) for one in self._calls[name]]
