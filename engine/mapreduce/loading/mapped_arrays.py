"""Finds the memory-mapped file or shared memory that holds the items of a NumPy array."""

from __future__ import annotations

import mmap
import os
import sys
from contextlib import suppress
from typing import Any

from engine.record import Record


class Region(Record):
    """A range of memory that is mapped from a file, or shared between processes."""

    path: str
    """Path of the mapped file. It is empty if another process cannot map the memory, because the
    mapping is anonymous or the file was deleted."""
    offset: int
    size: int
    is_writable: bool

    @property
    def has_lasting_name(self) -> bool:
        """Return whether the mapped file will have the same path in the program's next run. An
        unnamed `SharedMemory` block does not, since it gets a random name."""
        return bool(self.path) and not os.path.basename(self.path).startswith("psm_")


def is_array(value: Any) -> bool:
    """Return whether a value is a NumPy array, without importing NumPy."""
    return issubclass(type(value), getattr(sys.modules.get("numpy"), "ndarray", ()))


def address_of(array: Any) -> int:
    """Return the address of an array's first item."""
    return int(array.__array_interface__["data"][0])


def owners_of(array: Any) -> list[Any]:
    """Return the chain of objects from an array to the owner of its memory: the array, its `base`,
    the `base` of that, and so on."""
    owners = []
    while array is not None:
        owners.append(array)
        array = array.obj if type(array) is memoryview else getattr(array, "base", None)
    return owners


class Regions:
    """Finds the mapped file or shared memory behind NumPy arrays. It caches the result for each
    mapping, since many views may share one."""

    def __init__(self) -> None:
        self._by_owner: dict[int, tuple[Region | None, Any]] = {}
        """Cache of lookups, by the `id` of the object that owns the memory. Each entry has the
        `Region`, or None for private memory, and a byte array over all of that memory."""

    def find(self, array: Any) -> tuple[Region | None, int]:
        """Return the mapping that holds an array, and the array's byte offset in it. The mapping is
        None if the array is in ordinary, private memory."""
        *views, owner = owners_of(array)
        is_borrowed_by_ctypes = not getattr(owner, "_b_needsfree_", True)
        if not array.size or not (isinstance(owner, mmap.mmap) or is_borrowed_by_ctypes):
            return None, 0
        if id(owner) not in self._by_owner:
            memory = sys.modules["numpy"].frombuffer(owner, "u1")
            try:
                region = _listed_region(memory)
            except OSError:  # only Linux has the list
                region = _declared_region(memory, views[-1])
            self._by_owner[id(owner)] = region, memory
        region, memory = self._by_owner[id(owner)]
        return region, address_of(array) - address_of(memory)


def _listed_region(memory: Any) -> Region | None:
    """Look up the address of a byte array in `/proc/self/maps`, and return the shared mapping that
    holds it, or None."""
    address = address_of(memory)
    with open("/proc/self/maps", "rb") as lines:
        for line in lines:
            span, rights, offset, *_, name = os.fsdecode(line).rstrip("\n").split(maxsplit=5)
            start, end = (int(number, 16) for number in span.split("-"))
            if start <= address < end and rights.endswith("s"):
                has_file = os.path.isabs(name) and os.path.isfile(name)
                path = name if has_file and address % mmap.ALLOCATIONGRANULARITY == 0 else ""
                return Region(path, int(offset, 16) + address - start, memory.size, "w" in rights)
    return None


def _declared_region(memory: Any, array: Any) -> Region | None:
    """Return the mapping that holds the byte array `memory`, according to the attributes of
    `array`, a `numpy.memmap` over it. This is the fallback for systems without `/proc/self/maps`.
    """
    path, offset = "", 0
    with suppress(AttributeError):  # the array is no `memmap`
        if array.mode == "c":  # copy on write
            return None
        if array.filename and os.path.isfile(array.filename):
            path = os.fspath(array.filename)
            offset = array.offset - array.offset % mmap.ALLOCATIONGRANULARITY
    return Region(path, offset, memory.size, memory.flags.writeable)
