"""Checksum of all state that is reachable from a value, used to notice changes in the user's global
variables.

It also covers what the codec cannot encode: state behind bound methods and `partial`, in iterators
and buffers, and in objects that contain themselves. Nothing is consumed or changed. A checksum
depends on object addresses, so it can be compared only within one process.
"""

from __future__ import annotations

import random
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import (
    Callable,
    Container,
    Iterable,
    MutableMapping,
    MutableSequence,
    MutableSet,
)
from contextlib import suppress
from enum import Enum
from functools import partial, partialmethod
from gc import get_referents
from io import BytesIO, StringIO
from itertools import chain, count
from types import (
    BuiltinMethodType,
    FrameType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

from engine.kernels.checksum import crc32c
from engine.replicated.definition import ReplicatedClass
from engine.replicated.values import ATOMS, UnsupportedValue, is_own_module, uncached_attributes

READ_ONLY_BYTES_MAX = 1 << 12
"""A read-only buffer larger than this is assumed to be constant, and is not read for the
checksum."""
DEPTH_MAX = 32
"""Maximal nesting depth that `mutable_depth` follows. It ends the search in a value that contains
itself."""
_SHARED_RANDOM = random.getstate.__self__  # type: ignore[attr-defined]
"""The global generator behind the functions of `random`. It is left out of checksums, since any
library may advance it."""
_PLAIN_MODULES = {
    *("builtins", "abc", "typing", "types", "itertools", "random", "_random"),
    *("collections", "collections.abc"),
}
"""Modules whose classes are harmless as base classes: they give an object no attributes that change
by themselves. So all attributes of a user's subclass can be checked for changes."""
_ITERATOR_MODULES = ("builtins", "itertools", "collections", "_collections", "array")
_VIEWS: tuple[type, ...] = (MappingProxyType, type({}.keys()), type({}.values()), type({}.items()))
_COLLECTIONS = MutableMapping, MutableSequence, MutableSet


def _frame_parts(frame: Any) -> list[Any]:
    """Return hashes of the rows and the labels of a `DataFrame` or a `Series`."""
    hashes = sys.modules["pandas"].util.hash_pandas_object
    try:
        rows = hashes(frame)
    except TypeError:  # a cell has a list, for example
        rows = hashes(frame.map(repr))
    return [one.to_numpy().tobytes() for one in (rows, hashes(frame.axes[-1]))]


_CONTENTS: dict[Any, Callable[[Any], Iterable[Any]]] = {
    OrderedDict: lambda mapping: chain.from_iterable(OrderedDict.items(mapping)),
    defaultdict: lambda mapping: chain([mapping.default_factory], *dict.items(mapping)),
    dict: lambda mapping: chain.from_iterable(dict.items(mapping)),
    list: list.__iter__,
    tuple: tuple.__iter__,
    deque: deque.__iter__,
    **dict.fromkeys((set, frozenset), lambda items: sorted(items, key=hash)),
    **dict.fromkeys(_VIEWS, get_referents),
    **dict.fromkeys((BytesIO, StringIO), lambda file: (file.getvalue(), file.tell())),
    **dict.fromkeys((partial, partialmethod), lambda call: (call.func, call.args, call.keywords)),
    **dict.fromkeys((BuiltinMethodType, MethodWrapperType), lambda method: [method.__self__]),
    MethodType: lambda method: (method.__self__, method.__func__),
    count: lambda counter: [count.__repr__(counter)],
    random.Random: random.Random.getstate,
    "queue.Queue": lambda queue: [queue.queue],
    "_queue.SimpleQueue": lambda queue: [queue.qsize()],
    "pandas.core.generic.NDFrame": _frame_parts,
    "argparse.Namespace": lambda namespace: [vars(namespace)],
    "_hashlib.HASH": lambda hasher: [hasher.digest()],
    "numpy.random._generator.Generator": lambda generator: [generator.bit_generator],
    "numpy.random.bit_generator.BitGenerator": lambda generator: [generator.state],
    "numpy.random.mtrand.RandomState": lambda generator: [generator.get_state(legacy=False)],
}
"""For each supported class, a function that returns the contents of its objects, including those of
subclasses. A key that is a string names a class, so that its module need not be imported."""

Members = Iterable[tuple[str, Any]]


class ReachableState:
    """Computes checksums of everything that is reachable from a value, to notice changes.

    Objects whose ids are in `ignored` are left out, as are variables and attributes for whose names
    `is_cache` is true. `variables_of` returns the variables of a function. `size` counts the bytes
    that have been read.
    """

    def __init__(
        self,
        definition: ReplicatedClass,
        ignored: Container[int],
        is_cache: Callable[[str], bool],
        variables_of: Callable[[FunctionType], Members],
    ) -> None:
        self._codec, self._cls = definition.checksum_codec, definition.cls
        self._ignored, self._is_cache, self._variables_of = ignored, is_cache, variables_of
        self._kinds: dict[type, tuple[Callable[[Any], Iterable[Any]] | None, bool]] = {}
        self.size = 0

    def checksum(self, root: Any) -> int:
        """Return a checksum of everything that is reachable from a value. Of an object whose state
        cannot be read, such as a logger, it covers only the identity."""
        with suppress(UnsupportedValue):  # this is much faster
            return self._add(self._codec.save(root), 0)
        checksum, pending, seen = 0, [root], dict[int, tuple[int, Any]]()
        while pending:
            value = pending.pop()
            if id(value) in seen:
                row: Any = seen[id(value)][0]
            elif (parts := self._parts_of(value)) is not None:
                seen[id(value)] = len(seen), value
                row = [one if type(one) in ATOMS else () for one in parts]
                pending += [one for one in parts if type(one) not in ATOMS]
            else:
                row = self._constant(value)
            checksum = self._add(self._codec.pack_tree(row), checksum)
        return checksum

    def mutable_depth(self, root: Any) -> int | None:
        """Return how many nested levels of a value are mutable: 0 for a tuple of strings, 1 for a
        list of strings.

        Return None if it is nested too deeply, or contains mutable objects other than the standard
        containers, since merely reading an iterator, a `defaultdict` or an object of the user may
        change it.
        """
        depth, level = 0, [root]
        for number in range(1, DEPTH_MAX):
            below: dict[int, Any] = {}
            for value in level:
                if type(value) in ATOMS or (parts := self._parts_of(value)) is None:
                    continue
                if type(value) in (list, set, dict, OrderedDict, Counter, deque, bytearray):
                    depth = number
                elif not _is_frozen(value):
                    return None
                below |= {id(part): part for part in parts}
            if not (level := [*below.values()]):
                return depth
        return None

    def _add(self, data: Any, checksum: int) -> int:
        self.size += len(data)
        return crc32c(data, checksum)

    def _constant(self, value: Any) -> bytes | int:
        """Return what stands for an object in the checksum if its contents are not followed: its
        encoding, or its id if it is ignored or cannot be encoded."""
        if id(value) not in self._ignored and not self._is_excluded(value):
            with suppress(UnsupportedValue):
                return self._codec.save(value)
        return id(value)

    def _is_excluded(self, value: Any) -> bool:
        return value is _SHARED_RANDOM or type(value) is self._cls

    def _parts_of(self, value: Any) -> list[Any] | None:
        """Return the values that make up the state of an object, such as its items and attributes.
        Return None if the object is ignored, or if its state cannot be read."""
        kind = type(value)
        if id(value) in self._ignored or self._is_excluded(value):
            return None
        if issubclass(kind, type | Enum | ModuleType):
            return None
        if kind is FunctionType:
            is_own = is_own_module(str(value.__module__), self._cls.__module__)
            return [value.__code__, *self._watched(self._variables_of(value))] if is_own else None
        if kind not in self._kinds:
            self._kinds[kind] = _reader_of(kind), self._has_plain_attributes(kind)
        read, has_attributes = self._kinds[kind]
        try:
            parts = [*read(value)] if read else self._buffer_parts(value)
            if has_attributes:
                return [kind, *(parts or ()), *self._watched(uncached_attributes(value))]
        except Exception:  # such as for a file that is closed
            return None
        return parts

    def _watched(self, members: Members) -> Iterable[Any]:
        return chain.from_iterable(one for one in members if not self._is_cache(one[0]))

    def _has_plain_attributes(self, kind: type) -> bool:
        home = self._cls.__module__
        if issubclass(kind, _COLLECTIONS) and _reader_of(kind) is None:  # also of a library
            return kind.__dictoffset__ != 0 or hasattr(kind, "__slots__")
        if not issubclass(kind, SimpleNamespace) and not is_own_module(kind.__module__, home):
            return self._codec.is_object_type(kind)
        modules = {base.__module__ for base in kind.__mro__} - _PLAIN_MODULES
        return all(is_own_module(name, home) for name in modules)

    def _buffer_parts(self, value: Any) -> list[Any] | None:
        if issubclass(type(value), getattr(sys.modules.get("numpy"), "ndarray", ())):
            if value.dtype.hasobject:
                return [value.tolist()]
            value = value.view("i8") if value.dtype.kind in "mM" else value  # times are no buffer
        try:
            view = memoryview(value)
        except TypeError:
            return None
        with view:
            if view.readonly and view.nbytes > READ_ONLY_BYTES_MAX:
                return None
            data = view.cast("B") if view.c_contiguous and view.nbytes else view.tobytes()
            return [self._add(data, 0), *(view.shape or ())]


def _is_frozen(value: Any) -> bool:
    if parameters := getattr(type(value), "__dataclass_params__", None):
        return bool(parameters.frozen)
    is_container = isinstance(value, tuple | frozenset | MappingProxyType)
    return is_container and not hasattr(value, "__dict__")


def _reader_of(kind: type) -> Callable[[Any], Iterable[Any]] | None:
    for base in kind.__mro__:
        if read := _CONTENTS.get(base) or _CONTENTS.get(f"{base.__module__}.{base.__name__}"):
            return read
    is_iterator = hasattr(kind, "__next__") and kind.__module__ in _ITERATOR_MODULES
    return _iterator_parts if is_iterator or kind.__module__ == "itertools" else None


def _iterator_parts(iterator: Any) -> list[Any]:
    """Return the state of an iterator without advancing it: its position, and the objects that it
    refers to, such as a generator's local variables."""
    position = None
    if type(iterator) is GeneratorType and iterator.gi_frame is not None:
        position = iterator.gi_frame.f_lasti
    with suppress(AttributeError, TypeError):  # its length is unknown
        position = iterator.__length_hint__()
    return [position, *[one for one in get_referents(iterator) if type(one) is not FrameType]]
