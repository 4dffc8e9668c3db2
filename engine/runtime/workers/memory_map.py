"""The memory map of this process on Linux: its stacks, libraries and mapped files."""

from __future__ import annotations

import os
from bisect import bisect_right

from engine.record import Record


class Region(Record):
    """A range of addresses."""

    end: int
    is_code: bool
    path: str


class MemoryMap:
    """Snapshot of /proc/self/maps. The file has thousands of lines, so each method parses only
    those that it needs."""

    def __init__(self) -> None:
        with open("/proc/self/maps", "rb") as file:
            self._text = os.fsdecode(file.read())
        self._lines = self._text.split("\n")[:-1]

    def region_at(self, address: int) -> Region | None:
        """Return the region that contains an address."""
        index = bisect_right(self._lines, address, key=_start_of) - 1
        if index < 0:
            return None
        region = _parse(self._lines[index])
        return region if address < region.end else None

    def libraries(self, name: str) -> set[str]:
        """Return the paths of the loaded libraries whose file name contains `name`."""
        if name not in self._text:
            return set()
        regions = (_parse(line) for line in self._lines if name in line)
        return {one.path for one in regions if one.is_code and name in os.path.basename(one.path)}

    def has_file(self, path: str) -> bool:
        """Return whether a file is mapped."""
        return f" {path}\n" in self._text


def _start_of(line: str) -> int:
    return int(line.partition("-")[0], 16)


def _parse(line: str) -> Region:
    addresses, rights, _offset, _device, _inode, *path = line.split(maxsplit=5)
    return Region(int(addresses.partition("-")[2], 16), "x" in rights, "".join(path))
