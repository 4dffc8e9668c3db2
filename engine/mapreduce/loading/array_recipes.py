"""Describes how a worker re-creates the program's NumPy arrays and shared memory.

If an array is mapped from a file and the worker can open that file, the worker maps it too. Other
arrays are copied. An array that is read-only in the program is read-only in the worker.
"""

from __future__ import annotations

import mmap
import sys
from typing import Any

from engine.mapreduce.loading.introspection import instance_attributes
from engine.mapreduce.loading.mapped_arrays import Region, Regions, is_array
from engine.mapreduce.loading.recipes import Recipe, Step, object_recipe, sharing_recipe
from engine.record import Record

_COPY_METHODS = ("__reduce_ex__", "__reduce__", "__setstate__")


class MemoryNotShared(TypeError):
    """Raised for shared memory that workers cannot map. They do not get a copy instead, because the
    program would never see their writes to it."""


class Buffer(Record):
    """Wrapper around a `memoryview` that the encoder writes without copying it. The decoder returns
    its content as `bytes`."""

    view: memoryview


def is_plain_array(value: Any) -> bool:
    """Return whether a value is a NumPy array that a worker can re-create by allocating an array
    and filling in the items.

    The answer is False if the array is empty, has Python objects in structured fields, or
    customizes how it is pickled.
    """
    if not is_array(value) or not value.nbytes or (value.dtype.hasobject and value.dtype != "O"):
        return False
    base = sys.modules["numpy"].ndarray
    return all(getattr(type(value), name) is getattr(base, name) for name in _COPY_METHODS)


def sent_recipe(value: Any, regions: Regions, *, can_map: bool) -> Recipe | str:
    """Return the calls with which a worker re-creates an object of any type, or the object's name
    if it is pickled as a global.

    `can_map` is True if workers run on this host, and so can map the same files. Raises
    MemoryNotShared, or any exception that the object's own pickling methods raise.
    """
    kind = type(value)
    if kind is Region:
        return Recipe(map_file, tuple(value))
    if is_array(value):
        return _array_recipe(value, regions, can_map)
    if kind.__module__ == "multiprocessing.sharedctypes" or _is_raw_array(value):
        raise MemoryNotShared
    if (kind.__module__, kind.__name__) == ("multiprocessing.shared_memory", "SharedMemory"):
        if not can_map:
            raise MemoryNotShared
        return Recipe(attach_shared_memory, (kind, value.name))
    return sharing_recipe(value)


def _is_raw_array(value: Any) -> bool:
    """Return whether a value is a `RawArray` or `RawValue` of `multiprocessing`."""
    return hasattr(type(value), "_b_base_") and hasattr(value, "_wrapper")


def _array_recipe(array: Any, regions: Regions, can_map: bool) -> Recipe | str:
    region, offset = regions.find(array)
    if region is None:
        return _copy_recipe(array, is_writable=array.flags.writeable)
    if region.path and can_map and is_plain_array(array):
        return _mapping_recipe(array, region, offset)
    if array.flags.writeable and can_map:
        raise MemoryNotShared
    # Many jobs only read a writable mapping. The copy is read-only, so that no write gets lost.
    return _copy_recipe(array, is_writable=False)


def _mapping_recipe(array: Any, region: Region, offset: int) -> Recipe:
    attributes = instance_attributes(array)
    if "_mmap" in attributes:  # for `numpy.memmap.flush`
        attributes["_mmap"] = region
    arguments = type(array), array.shape, array.dtype, region, offset, array.strides
    return Recipe(make_array, arguments, [Step(finish_array, (attributes, array.flags.writeable))])


def _copy_recipe(array: Any, *, is_writable: bool) -> Recipe | str:
    if not is_plain_array(array):
        recipe = object_recipe(array)
        if is_writable or isinstance(recipe, str):
            return recipe
        return recipe._replace(steps=[*recipe.steps, Step(finish_array, ({}, False))])
    order = "F" if array.flags.fnc else "C"
    items = sys.modules["numpy"].asarray(array).ravel(order)
    content = items.tolist() if array.dtype.hasobject else Buffer(items.view("u1").data)
    steps = [Step(fill_array, (content, order))]
    attributes = {} if hasattr(array, "_mmap") else instance_attributes(array)
    if attributes or not is_writable:
        steps.append(Step(finish_array, (attributes, is_writable)))
    return Recipe(make_array, (type(array), array.shape, array.dtype, None, 0, None, order), steps)


def map_file(path: str, offset: int, size: int, is_writable: bool) -> mmap.mmap:
    """Map a region of an existing file."""
    access = mmap.ACCESS_WRITE if is_writable else mmap.ACCESS_READ
    with open(path, "r+b" if is_writable else "rb") as file:
        return mmap.mmap(file.fileno(), size, access=access, offset=offset)


def attach_shared_memory(kind: Any, name: str) -> Any:
    """Open an existing `SharedMemory` block without registering it with the resource tracker of
    `multiprocessing`, which would delete the block when this worker exits."""
    return kind(name, track=False)


def make_array(kind: Any, *arguments: Any) -> Any:
    """Create an array of `kind`, a subclass of `numpy.ndarray`, without calling that subclass's own
    constructor. `arguments` are those of `numpy.ndarray`."""
    return sys.modules["numpy"].ndarray.__new__(kind, *arguments)


def fill_array(array: Any, content: bytes | list[Any], order: str) -> None:
    """Copy `content` into a newly created array.

    A read-only array is skipped: it is a view of another array, which has already been filled.
    """
    if array.flags.writeable:
        numpy = sys.modules["numpy"]
        read = numpy.fromiter if array.dtype.hasobject else numpy.frombuffer
        numpy.asarray(array)[...] = read(content, array.dtype).reshape(array.shape, order=order)


def finish_array(array: Any, attributes: dict[str, Any], is_writable: bool) -> None:
    """Set the attributes and the read-only flag of an array."""
    if attributes:
        vars(array).update(attributes)
    if not is_writable:
        array.flags.writeable = False
