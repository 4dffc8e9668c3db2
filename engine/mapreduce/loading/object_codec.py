"""Codec for Python objects that a job's workers need: values, and functions and classes by name.

It encodes data: the types of msgpack, standard library types that hold data (`_DATA_MODULES`),
NumPy arrays, functions and classes by name, and objects of the user's own classes. Other objects,
such as open files, are only described (`NOT_SENT`). Equal objects have equal bytes in every
process, so two processes can compare their values by bytes.

Each value is a separate msgpack; a type that msgpack lacks is an array that begins with a `_Tag`.
Decoding calls constructors of the user's classes, so the bytes must be as trustworthy as the user's
source files.
"""

from __future__ import annotations

import copyreg
import functools
import sys
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.loading.job_sources import is_user_file

NOT_SENT = b"\xc1"
"""Begins the description of an object that the worker must create itself; invalid as msgpack."""
SENT_BYTES_MAX = 64 << 20
"""A larger value is not sent; the worker must create an equal one."""
LocalObjects = dict[str, list[Any]]
"""Objects that cannot be sent, by their `_definition_place`."""
MISSING = object()
"""Returned if there is no such attribute."""
_METHODS = (MethodType, BuiltinMethodType)
_CONTAINERS = (dict, list, set, frozenset, tuple, deque)
_NAMESPACES = ("argparse", "types")
_DATA_MODULES = (
    *("array", "builtins", "collections", "datetime", "decimal", "fractions", "functools"),
    *("ipaddress", "logging", "numpy", "numpy.dtypes", "operator", "pathlib", "pathlib._local"),
    *("re", "statistics", "string", "time", "urllib.parse", "uuid", "zoneinfo"),
    *_NAMESPACES,
)
"""Modules of the types whose objects are sent. Objects of other types may differ in each process
although no code has set them, such as an unseeded `random.Random`."""


class _Tag(IntEnum):
    """First item of an array that represents a value of another type."""

    TUPLE = 1
    SET = 2
    FROZENSET = 3
    INTEGER = 4
    """An integer of more than 64 bits, in hexadecimal digits."""
    NAME = 5
    """Module and qualified name of a function, class or other object, and its `_definition_place`.
    """
    MODULE = 6
    OBJECT = 7
    """Constructor, arguments, state, items and pairs, as `__reduce_ex__` returns them."""
    LOCAL = 8
    """Place and index of an object that cannot be sent; the worker uses its own."""


_TAGS = {tag.value: tag for tag in _Tag}
_EXTENSIONS = {tag: msgpack.ExtType(tag, b"") for tag in _Tag}
_TUPLE = _EXTENSIONS[_Tag.TUPLE]


# --- functions, modules and attributes -----------------------------------------------------------


def is_user_module(module: str | None) -> bool:
    """Return whether a module with this name is imported and is the user's own, or a notebook."""
    file = getattr(sys.modules.get(module or ""), "__file__", None)
    return is_user_file(file) or (module == "__main__" and not file)


def find_by_name(module: str, path: str) -> Any:
    """Return the object with this name in an imported module, or `MISSING`."""
    found: Any = sys.modules.get(module, MISSING)
    for name in path.split("."):
        found = getattr(found, name, MISSING)
    return found


def wrapped_functions(value: Any) -> list[Any]:
    """Return the functions that a decorator or a descriptor has wrapped."""
    if isinstance(value, (staticmethod, classmethod)):
        return [value.__func__]
    if isinstance(value, property):
        return [one for one in (value.fget, value.fset, value.fdel) if one is not None]
    attributes = instance_attributes(value)
    return [attributes[name] for name in ("__wrapped__", "func") if name in attributes]


def instance_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of an object itself, without those of its class."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return {}


def closure_cells(function: FunctionType) -> dict[str, CellType]:
    """Return the closure variables of a function that have a value."""
    cells = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            cell.cell_contents  # noqa: B018
        except ValueError:
            continue
        if name != "__class__":  # for `super()`
            cells[name] = cell
    return cells


def is_namespace(value: Any) -> bool:
    """Return whether an object only has attributes, such as the parsed arguments of a program."""
    return type(value).__module__ in _NAMESPACES and hasattr(value, "__dict__")


def has_sendable_attributes(value: Any) -> bool:
    """Return whether the attributes of an object can be sent one by one if it cannot be sent
    itself.

    They must be its whole content, which is not the case for a subclass of `dict` with items, or a
    class with slots.
    """
    kind = type(value)
    if not is_user_module(kind.__module__):
        return kind.__module__ in _NAMESPACES
    if issubclass(kind, _CONTAINERS):
        return getattr(value, "__dict__", None) is value
    return not any(vars(base).get("__slots__") for base in kind.__mro__)


def get_attribute(owner: Any, name: str) -> Any:
    """Return an attribute without calling descriptors, or a closure variable; or `MISSING`."""
    if isinstance(owner, (staticmethod, classmethod)):
        owner = owner.__func__
    if isinstance(owner, FunctionType) and name in closure_cells(owner):
        return closure_cells(owner)[name].cell_contents
    return getattr(owner, "__dict__", {}).get(name, MISSING)


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an attribute, or a closure variable of a function."""
    if isinstance(owner, (staticmethod, classmethod)):
        owner = owner.__func__
    if isinstance(owner, FunctionType) and name in closure_cells(owner):
        closure_cells(owner)[name].cell_contents = value
    else:
        setattr(owner, name, value)


# --- encoder and decoder -------------------------------------------------------------------------


class Encoder:
    """Encodes values. `own_module` is the name of the job's module in this process.

    `on_reference` is called with the functions and classes to which the values refer.
    """

    def __init__(
        self, own_module: str, on_reference: Callable[[Any], None] = lambda value: None
    ) -> None:
        self._own_module = own_module
        self._on_reference = on_reference
        self._local_objects: dict[str, dict[int, tuple[int, Any]]] = {}
        """Objects in the value that cannot be sent: by place and `id`, with a number for each."""
        self._encoded_names: dict[int, tuple[Any, list[Any]]] = {}
        """Functions and classes in the value, by `id`, with their arrays: many objects refer to
        them."""

    def encode(self, value: Any) -> bytes:
        """Return the bytes of a value, or a description that begins with `NOT_SENT`."""
        return self.encode_with_locals(value)[0]

    def encode_with_locals(self, value: Any) -> tuple[bytes, LocalObjects]:
        """Return the result of `encode`, and the objects in the value that cannot be sent."""
        outer, self._local_objects = self._local_objects, {}  # `on_reference` may call this method
        self._encoded_names = {}
        packer = msgpack.Packer(**self._packer_options, autoreset=False)
        try:
            # msgpack would convert these two types to bytes.
            packer.pack(self._to_array(value) if type(value) in (bytearray, memoryview) else value)
            data = packer.getbuffer()  # without a copy, since it may have gigabytes
        except Exception:  # a cycle, or text or data that is too long
            data = memoryview(b"")
        found, self._local_objects = self._local_objects, outer
        local_objects = {place: [one for _, one in same.values()] for place, same in found.items()}
        if not local_objects and 0 < len(data) <= SENT_BYTES_MAX:
            return bytes(data), local_objects
        if (local_objects or not data) and has_sendable_attributes(value):
            return self.describe(value), local_objects
        if not 0 < len(data) <= SENT_BYTES_MAX:
            return self.describe(value, _digest(data)), local_objects
        return self.describe(value, b"", data), local_objects

    def describe(self, value: Any, *more: bytes | memoryview) -> bytes:
        """Return the description of an object whose attributes are sent one by one.

        For other objects, `more` is a digest, or b"" and the object's bytes without the parts that
        cannot be sent.
        """
        kind = type(value)
        home = "" if kind.__module__ == self._own_module else kind.__module__
        return NOT_SENT + self._pack([home, kind.__qualname__, *more])

    def _pack(self, value: Any) -> bytes:
        data: bytes = msgpack.packb(value, **self._packer_options)
        return data

    @property
    def _packer_options(self) -> dict[str, Any]:
        return {"default": self._to_array, "strict_types": True, "unicode_errors": "surrogatepass"}

    def _to_array(self, value: Any) -> list[Any]:
        """Return a value that msgpack lacks as an array that begins with its tag."""
        if type(value) is tuple:  # fast path: there may be millions
            return [_TUPLE, *value]
        if id(value) in self._encoded_names:
            return self._encoded_names[id(value)][1]
        try:
            tag, *items = self._to_tagged_items(value)
        except RecursionError:  # a cycle: give up at once, or each level would try again
            raise
        except Exception:  # the object's own methods may raise anything
            place = _definition_place(value)
            same = self._local_objects.setdefault(place, {})
            number, _ = same.setdefault(id(value), (len(same), value))
            return [_EXTENSIONS[_Tag.LOCAL], place, number]
        array = [_EXTENSIONS[tag], *items]
        if tag is _Tag.NAME:
            self._encoded_names[id(value)] = value, array
        return array

    def _to_tagged_items(self, value: Any) -> tuple[Any, ...]:
        kind = type(value)
        if kind in (set, frozenset):
            return (_Tag.SET if kind is set else _Tag.FROZENSET, *self._sorted_items(value))
        if kind is int:
            return _Tag.INTEGER, hex(value)
        if isinstance(value, ModuleType):
            return _Tag.MODULE, "" if value.__name__ == self._own_module else value.__name__
        if isinstance(value, (FunctionType, type)):
            return self._object_by_name(value, value.__qualname__)
        if isinstance(value, _METHODS) and isinstance(value.__self__, type):
            return self._method_by_name(value.__self__, value)
        if kind in (staticmethod, classmethod):
            return _Tag.OBJECT, kind, [value.__func__], None, [], []
        if kind.__module__ not in _DATA_MODULES and not is_user_module(kind.__module__):
            raise TypeError("not known as data")
        reduce = copyreg.dispatch_table.get(kind)
        made: Any = reduce(value) if reduce else value.__reduce_ex__(4)
        if isinstance(made, str):
            return self._object_by_name(value, made)
        make, arguments, *rest = made
        state, items, pairs, setter = (*rest, None, None, None, None)[:4]
        if setter is not None:
            raise TypeError("an object with a function that sets its state")
        return _Tag.OBJECT, make, list(arguments), state, list(items or ()), list(pairs or ())

    def _sorted_items(self, values: Any) -> list[Any]:
        """Return the items of a set in an order that does not depend on the hash seed."""
        if set(map(type, values)) in ({str}, {int}, {bytes}):
            return sorted(values)
        try:
            return sorted(values, key=self._pack)
        except ValueError as error:  # nested more deeply than msgpack allows
            raise RecursionError from error

    def _method_by_name(self, cls: type, value: Any) -> tuple[Any, ...]:
        self._on_reference(cls)
        name = f"{cls.__qualname__}.{value.__name__}"
        if find_by_name(cls.__module__, name) != value:
            raise LookupError(name)
        return _Tag.NAME, "" if cls.__module__ == self._own_module else cls.__module__, name

    def _object_by_name(self, value: Any, name: str) -> tuple[Any, ...]:
        self._on_reference(value)
        module = getattr(value, "__module__", None) or "builtins"
        if find_by_name(module, name) is not value:
            raise LookupError(name)
        place = "" if isinstance(value, type) else _definition_place(_unwrap_cache(value))
        return _Tag.NAME, "" if module == self._own_module else module, name, place


def _digest(data: memoryview) -> bytes:
    from hashlib import blake2b

    return blake2b(data, digest_size=16).digest()


def _unwrap_cache(value: Any) -> Any:
    """Return the function inside a `functools.cache`, which has the same results."""
    return value.__wrapped__ if type(value) is type(functools.cache(len)) else value


def _last_column(function: FunctionType) -> int:
    """Return the last column of a function's code, since a line may have several lambdas."""
    return max(column or 0 for _, _, column, _ in function.__code__.co_positions())


def _definition_place(value: Any) -> str:
    """Return a description of an object that is equal in all processes.

    For a function, it has the position in its source file.
    """
    functions = [value] if isinstance(value, FunctionType) else wrapped_functions(value)
    places = [
        f"{one.__qualname__}:{one.__code__.co_firstlineno}:{_last_column(one)}"
        for one in functions
        if isinstance(one, FunctionType)
    ]
    return " ".join([type(value).__qualname__, *places])


class LocalObjectMissing(LookupError):
    """An object cannot be sent, and this process has none of its own."""


def encoded_value(data: bytes) -> bytes:
    """Return the part of an encoded value for `Decoder.decode`; b"" if it is only a description."""
    if not data.startswith(NOT_SENT):
        return data
    _, _, *more = msgpack.unpackb(data.removeprefix(NOT_SENT), unicode_errors="surrogatepass")
    return bytes(more[1]) if len(more) == 2 else b""


class Decoder:
    """Decodes the values of an `Encoder`; `job` is the job's own module in this process."""

    def __init__(self, job: ModuleType) -> None:
        self._job = job
        self._local_objects: LocalObjects = {}

    def module(self, name: str) -> ModuleType:
        """Return the module with that name; "" is the job's own."""
        import importlib

        return importlib.import_module(name) if name else self._job

    def find_named(self, module: str, path: str, definition_place: str = "") -> Any:
        """Return the function, class or other object with that name, after checking its place."""
        found: Any = self.module(module)
        for name in path.split("."):
            found = getattr(found, name, MISSING)
            if found is MISSING:
                raise LookupError(f"{path} is not defined when the file is imported")
        if definition_place and _definition_place(_unwrap_cache(found)) != definition_place:
            raise LookupError(f"{path} is different when the file is imported")
        return found

    def find_owner(self, module: str, path: str) -> Any:
        """Return the object that has the attribute or closure variable `path`."""
        found: Any = self.module(module)
        for name in path.split(".")[:-1]:
            found = get_attribute(found, name)
            if found is MISSING:
                raise LookupError(f"{path} is not defined when the file is imported")
        return found

    def decode(self, data: bytes, local_objects: LocalObjects | None = None) -> Any:
        """Return the decoded value.

        `local_objects` has this process's own objects in place of those that could not be sent.
        Raises `LocalObjectMissing` if one is missing.
        """
        self._local_objects = local_objects or {}
        return msgpack.unpackb(
            data,
            list_hook=self._from_array,
            ext_hook=lambda code, _: _TAGS[code],
            strict_map_key=False,
            unicode_errors="surrogatepass",
        )

    def _from_array(self, items: list[Any]) -> Any:
        if not items or type(items[0]) is not _Tag:
            return items
        tag, *rest = items
        if tag is _Tag.TUPLE:
            return tuple(rest)
        if tag == _Tag.OBJECT:
            return _rebuild_object(*rest)
        if tag == _Tag.NAME:
            return self.find_named(*rest)
        if tag == _Tag.MODULE:
            return self.module(rest[0])
        if tag == _Tag.INTEGER:
            return int(rest[0], 16)
        if tag == _Tag.LOCAL:
            place, number = rest
            if number >= len(self._local_objects.get(place, ())):
                raise LocalObjectMissing(place)
            return self._local_objects[place][number]
        return set(rest) if tag == _Tag.SET else frozenset(rest)


def _rebuild_object(
    make: Callable[..., Any],
    arguments: list[Any],
    state: Any,
    items: list[Any],
    pairs: list[tuple[Any, Any]],
) -> Any:
    """Return the object that `__reduce_ex__` has described, as `copy.copy` does."""
    made = make(*arguments)
    if state is not None and hasattr(type(made), "__setstate__"):
        made.__setstate__(state)
    elif state is not None:
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        if attributes:
            vars(made).update(attributes)
        for name, value in slots.items():
            setattr(made, name, value)
    for item in items:
        made.append(item)
    for key, value in pairs:
        made[key] = value
    return made
