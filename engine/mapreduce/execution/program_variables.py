"""Notices if a job changes a variable of the user's program, such as a set of lines already seen.

Each worker has its own copy of such a variable, so the job would give another result than in one
process. The variables are those that the user's code names, with the containers and the objects of
the user's classes inside them. Of the objects of libraries, only those that hold plain data are
examined, so the caches of libraries do not count.
"""

from __future__ import annotations

import gc
import io
import sys
from array import array
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping, MutableSequence, MutableSet
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from re import Pattern
from types import CellType
from typing import Any

from engine.kernels.checksum import crc32c
from engine.kernels.contents import identity_digest
from engine.mapreduce.loading.introspection import MISSING, database_path
from engine.mapreduce.loading.mapped_arrays import is_array
from engine.mapreduce.loading.reachable import LARGE_LEVEL, Reachable
from engine.mapreduce.random_states import generator_types

_PLAIN_BASES = ("abc", "builtins", "collections", "collections.abc", "typing")
"""Modules whose classes keep no caches in the instances of their subclasses."""
_FACTS = (bool, int, float, str, bytes)
_BUILT_IN = (dict, list, set, deque)
_COLLECTIONS = (MutableMapping, MutableSequence, MutableSet)
_NOT_SETS = ("__getitem__", "close")
"""Methods of tables and of connections, whose insides also change when they are only read."""
_IGNORED, _CONSTANT, _CONTAINER, _OBJECT, _OTHER = range(5)

Scope = Mapping[str, Any] | CellType
Probe = Callable[[], object]


class ProgramVariables:
    """The variables that a job can reach. Call `remember`, and later `changed`."""

    def __init__(self, reached: Reachable) -> None:
        self._reached = reached
        self._scopes: list[tuple[str, Scope]] = list(reached.scopes.values())
        """The globals, attributes and closure variables, each with the beginning of its name."""
        self._probes: list[tuple[str, Probe]] = []
        """Functions whose result changes if the contents of a variable do, each with its name."""
        self._small: list[Any] = []
        self._seen: set[int] = set()
        self._kinds: dict[int, int] = {}
        self._results: list[object] = []
        self._items: list[Any] = []
        """What the containers in `_small` held. It keeps new items from getting their addresses."""
        for name, value in reached.own_variables:
            self._add(name, value)
        self._seen = set()
        self._bindings = [_bindings_of(scope) for _, scope in self._scopes]
        self._cached = {
            name.rpartition(".")[2]
            for name, value in reached.variables
            if issubclass(type(value), cached_property)
        }

    def remember(self) -> list[Any]:
        """Take the present values as the unchanged ones. Return those that variables have got since
        the last call, as from the job's `setup`."""
        new = [(name, value) for name, _, value in self._assignments()]
        for name, value in new:
            self._add(name, value)
        self._bindings = [_bindings_of(scope) for _, scope in self._scopes]
        self._results = [probe() for _, probe in self._probes]
        self._items = gc.get_referents(*self._small)
        return [value for _, value in new]

    def changed(self) -> str:
        """Return the name of a variable that has changed since `remember`, or "".

        It is no change if a variable gets its first value and that is no data, as in `if db is
        None: db = connect()`. Data might be the job's state, such as the first line that it saw.
        """
        for (name, probe), result in zip(self._probes, self._results, strict=True):
            if probe() != result:
                return name
        for name, old, value in self._assignments():
            kind = type(value)
            is_tool = kind is Pattern or not any("__eq__" in vars(one) for one in kind.__mro__[:-1])
            is_tool &= self._classify(kind) == _OTHER and not issubclass(kind, generator_types())
            is_cached = old is MISSING and name.rpartition(".")[2] in self._cached
            if not is_cached and not (is_tool and (old is MISSING or old is None)):
                return name
        return ""

    def _assignments(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield the name, the old value and the new one of each variable that was assigned."""
        for (prefix, scope), before in zip(self._scopes, self._bindings, strict=True):
            for key, value in _bindings_of(scope).items():
                is_internal = key[:1] == key[-1:] == "_" or key.startswith("_engine_")
                if value is not before.get(key, MISSING) and not is_internal:
                    yield prefix + key, before.get(key, MISSING), value

    def _add(self, name: str, value: Any) -> None:
        """Find the containers and objects inside a variable, breadth first."""
        containers: list[Any] = []
        level, is_small = [value], True
        while level:
            parents = []
            for one in level:
                if (kind := self._kinds.get(id(type(one)))) is None:
                    kind = self._kinds[id(type(one))] = self._classify(type(one))
                if kind == _IGNORED or id(one) in self._seen:
                    continue
                self._seen.add(id(one))
                if kind == _OTHER:
                    self._probes += ((name, probe) for probe in _probes_of(one))
                    continue
                if kind == _OBJECT:
                    one = vars(one)
                parents.append(one)
                if kind == _OBJECT and is_small:
                    self._scopes.append((f"{name}.", one))
                elif kind != _CONSTANT:
                    containers.append(one)
            level = gc.get_referents(*parents)
            if len(level) >= LARGE_LEVEL:
                level, is_small = list(filter(gc.is_tracked, level)), False
        if containers:
            self._probes.append((name, partial(identity_digest, containers)))
            self._small += containers if is_small else ()

    def _classify(self, kind: type) -> int:
        if kind in (tuple, frozenset):
            return _CONSTANT
        if issubclass(kind, _BUILT_IN):
            return _CONTAINER
        if issubclass(kind, _FACTS):
            return _IGNORED
        if issubclass(kind, type):  # the classes of the job are among the scopes
            return _OTHER
        is_plain = [base.__module__ in _PLAIN_BASES for base in kind.__mro__]
        is_own = [self._reached.is_own_class(base) for base in kind.__mro__]
        if (any(is_own) or kind.__module__ == "collections") and all(map(max, is_plain, is_own)):
            return _OBJECT if kind.__dictoffset__ and not issubclass(kind, tuple) else _CONTAINER
        return _OBJECT if kind.__name__ in ("Namespace", "SimpleNamespace") else _OTHER


def _bindings_of(scope: Scope) -> dict[str, Any]:
    if not isinstance(scope, CellType):
        return dict(scope)
    with suppress(ValueError):  # it has no value yet
        return {"": scope.cell_contents}
    return {}


def _probes_of(value: Any) -> Iterator[Probe]:
    """Yield a probe for an object of a library that holds the program's data in private memory."""
    while is_array(value) and value.base is not None:  # which may be a mapped file
        value = value.base
    if is_array(value) and not value.dtype.hasobject:
        yield lambda: crc32c(sys.modules["numpy"].asarray(value).ravel("K").view("u1"))
    elif issubclass(type(value), bytearray | array):
        yield lambda: crc32c(memoryview(value).cast("B"))
    elif issubclass(type(value), io.StringIO | io.BytesIO):
        yield lambda: value.closed or hash(value.getvalue())
    elif _is_frame(value):
        yield partial(_digest_of_frame, value)
    elif type(value).__module__ == "sqlite3":
        connection = getattr(value, "connection", value)
        if database_path(connection) == "":
            yield lambda: database_path(connection) is None or connection.total_changes
    elif type(value).__module__ in ("_blake2", "_hashlib", "hmac") and hasattr(value, "digest"):
        yield lambda: value.digest() if value.digest_size else value.digest(8)
    elif type(value).__dictoffset__ and not issubclass(type(value), type):
        yield from _probes_of_instance(value)


def _probes_of_instance(value: Any) -> Iterator[Probe]:
    """Yield the probes for a collection, a model, or an index that can only be filled and asked."""
    has = partial(hasattr, type(value))
    if issubclass(type(value), _COLLECTIONS):
        yield _size_probe(value)
    elif has("fit") or has("partial_fit"):
        models = (one for one in _parts_of(value) if hasattr(type(one), "partial_fit"))
        yield from (partial(_digest_of_model, model) for model in models)
    elif has("__contains__") and any(map(has, ("add", "insert"))) and not any(map(has, _NOT_SETS)):
        yield partial(identity_digest, [getattr(one, "__dict__", one) for one in _parts_of(value)])


def _parts_of(value: Any) -> Iterator[Any]:
    """Yield an object of a library, and the containers and objects of that library inside it."""
    package, seen, level = _package_of(value), {id(value)}, [value]
    while level:
        yield from level
        inner = {id(one): one for one in filter(gc.is_tracked, gc.get_referents(*level))}
        level = [
            one
            for key, one in inner.items()
            if key not in seen
            and not issubclass(type(one), type)
            and (issubclass(type(one), (*_BUILT_IN, tuple)) or _package_of(one) == package)
        ]
        seen.update(inner)


def _package_of(value: Any) -> str:
    return str(type(value).__module__).partition(".")[0]


def _size_probe(collection: Any) -> Probe:
    """Return a probe for the size of a collection such as a `SortedSet`. Its insides may also have
    caches, and its size alone may be that of a file or server which all workers share."""
    attributes = vars(collection)

    @lru_cache(1)
    def size(digest: int) -> int | None:
        with suppress(Exception):  # a library may raise anything
            return len(collection)
        return None

    def probe() -> int | None:
        parts = (one for one in attributes.values() if issubclass(type(one), _BUILT_IN))
        return size(identity_digest([attributes, *parts]))

    return probe


def _digest_of_model(model: Any) -> object:
    """Return what changes if a model learns: its attributes like `coef_`, by the convention of
    scikit-learn."""
    learned = [value for name, value in vars(model).items() if name.endswith("_")]
    numbers = [value for value in learned if issubclass(type(value), int | float)]
    arrays = [probe() for value in learned if is_array(value) for probe in _probes_of(value)]
    return repr(numbers), arrays


def _is_frame(value: Any) -> bool:
    kinds = (getattr(sys.modules.get("pandas"), name, ()) for name in ("DataFrame", "Series"))
    return issubclass(type(value), tuple(kinds))


def _digest_of_frame(frame: Any) -> object:
    """Return what changes with the shape or the cells of a pandas frame or series."""
    digests = []
    for column in (frame,) if frame.ndim == 1 else (one for _, one in frame.items()):
        if isinstance(column.dtype, sys.modules["numpy"].dtype):
            digests.append(crc32c(column.to_numpy().tobytes()))  # of objects, their addresses
        else:
            with suppress(TypeError, ValueError):  # its cells cannot be hashed
                digests.append(int(sys.modules["pandas"].util.hash_array(column.array).sum()))
    return frame.shape, digests
