"""Recipes for NumPy arrays and shared memory, which keep mappings and read-only flags.

A worker maps the same file as a mapped array of the program, if it can. Other arrays are copied.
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
    """Workers cannot map this shared memory, and their writes to a copy would be lost."""


class Buffer(Record):
    """Memory that is encoded without a copy, and decoded as `bytes`."""

    view: memoryview


def is_plain_array(value: Any) -> bool:
    """Return whether a value is an array that is sent as an empty one, which is then filled."""
    if not is_array(value) or not value.nbytes or (value.dtype.hasobject and value.dtype != "O"):
        return False
    base = sys.modules["numpy"].ndarray
    return all(getattr(type(value), name) is getattr(base, name) for name in _COPY_METHODS)


def sent_recipe(value: Any, regions: Regions, *, can_map: bool) -> Recipe | str:
    """Return the recipe of any object for workers; `can_map` if they can map this host's files.

    Raises MemoryNotShared, or any exception of the object.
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
    """Open a `SharedMemory` without the resource tracker, which would delete it at our exit."""
    if sys.version_info >= (3, 13):
        return kind(name, track=False)
    tracker: Any = sys.modules["multiprocessing.resource_tracker"]
    register, tracker.register = tracker.register, lambda *resource: None
    try:
        return kind(name)
    finally:
        tracker.register = register


def make_array(kind: Any, *arguments: Any) -> Any:
    """Return an array of any subclass, from the arguments of `numpy.ndarray`."""
    return sys.modules["numpy"].ndarray.__new__(kind, *arguments)


def fill_array(array: Any, content: bytes | list[Any], order: str) -> None:
    """Set all items of an array, unless it is a view of a finished read-only one."""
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
