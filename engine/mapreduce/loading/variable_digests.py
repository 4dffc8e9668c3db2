"""Hashes the variables, functions and classes that a job uses, so that `resume` can tell whether
they have changed.

The hashes are equal in two runs of an unchanged program. Each variable is encoded on its own, and
refers to functions and classes only by name. A change therefore alters only the hash of the changed
variable, which lets a message name it.
"""

from __future__ import annotations

import io
import os
import sys
from collections import deque
from collections.abc import Callable
from hashlib import sha256
from itertools import chain
from types import FunctionType, ModuleType
from typing import Any

from engine.kernels.checksum import crc32c
from engine.mapreduce.job import Job
from engine.mapreduce.loading import recipes
from engine.mapreduce.loading.collector import Collector
from engine.mapreduce.loading.definition_encoder import DefinitionEncoder
from engine.mapreduce.loading.introspection import (
    database_path,
    has_unknown_state,
    instance_attributes,
    is_user_module,
    module_of,
)
from engine.mapreduce.loading.job_sources import is_built_in
from engine.mapreduce.loading.mapped_arrays import is_array
from engine.mapreduce.loading.object_codec import Parts, Purpose
from engine.mapreduce.loading.plain_trees import ATOMS, ITEMS_MIN
from engine.mapreduce.loading.process_settings import program_arguments, result_settings
from engine.mapreduce.loading.recipes import Recipe, Step
from engine.mapreduce.loading.table_digest import TableDigest

UNREADABLE = "?"
"""Prefix that marks the hash of a variable whose state could not be read completely, so that it
always counts as changed."""
_DIGITS = 16
_SLICE_BYTES = 1 << 20
_IGNORED_ATTRIBUTES = (
    *("_engine_place", "__module__", "__signature__", "_value2member_map_"),
    *("__pydantic_parent_namespace__", "__pydantic_setattr_handlers__"),
)
"""Class attributes that are not hashed, because they are caches, or describe where the class is
defined and not what it does."""
_STATELESS_PACKAGES = ("logging", "threading", "_thread")
"""Packages whose objects, such as loggers and locks, do not affect a job's results. Only their type
is hashed."""


def variable_digests(cls: type[Job]) -> dict[str, str]:
    """Return a hash for each variable that a job uses, under a name such as `LIMIT`,
    `settings.LEAST` or `Count.least`.

    Variables that have the same name share one hash.
    """
    collector = _DigestCollector(cls.__module__)
    try:
        collector.add_class(cls, by_name=False)
        for name, value in result_settings().items():
            collector.add_digest(name, value)
    except Exception:  # the program's objects may raise anything when they are inspected
        collector.digests[cls.__name__] = UNREADABLE
    return collector.digests


def _is_of_program(name: str) -> bool:
    """Return whether a module is the user's own: a source file, a notebook, or a module that the
    program has created with `ModuleType`."""
    module = sys.modules.get(name)
    if module is None:
        return False
    if is_user_module(name):
        return not is_built_in(module)
    has_origin = getattr(module, "__spec__", None) or getattr(module, "__file__", None)
    return name == "__main__" or not (has_origin or "." in name or name.startswith("_"))


def _qualified(module: str, path: str, own_module: str) -> str:
    """Return a variable's name for messages: `module.path`, or only `path` if the variable is in
    the job's own module or the main script."""
    is_foreign = module not in (own_module, "__main__", "builtins", "")
    return f"{module}.{path}" if is_foreign else path


class _DigestCollector(Collector):
    """Collector that hashes each variable of a job instead of keeping its encoded bytes. It also
    hashes the functions and classes of all the user's modules."""

    encoder: _VariableEncoder

    def __init__(self, own_module: str) -> None:
        super().__init__(own_module, _is_of_program, for_digest=True)
        self.digests: dict[str, str] = {}
        self.encoder = _VariableEncoder(own_module, self._pending.append, self.is_rebuilt)

    def add_digest(self, name: str, value: Any) -> None:
        """Hash a variable into `digests`. The functions, classes, class attributes and closure
        variables that it refers to get entries of their own."""
        self.encoder.variables.append((name, value))
        while self.encoder.variables:
            name, value = self.encoder.variables.popleft()
            self.digests[name] = self.encoder.digest(value, self.digests.get(name, ""))

    def _is_user_code(self, module: str) -> bool:
        return self.is_rebuilt(module)

    def _needs_registration(self, base: type, cls: type) -> bool:
        return self._is_user_registration(base, cls)

    def _add_attribute(self, module: ModuleType, name: str, *rest: str) -> None:
        super()._add_attribute(module, name, *rest)
        value = vars(module)[name]
        if value is sys.argv:
            value = repr(program_arguments())
        # A program may set a constant of a library, such as `string.punctuation`.
        is_constant = type(value) in ATOMS and not self._is_user_code(module.__name__)
        if is_constant and self._first_time("variable", module, name):
            self._assign(module, name, value)

    def _set(self, home: Any, path: str, value: Any, is_optional: bool = False) -> None:
        if isinstance(home, dict) or self.is_rebuilt(home.__name__):
            self._assign(home, path, value)

    def _assign(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        module = home.__name__ if isinstance(home, ModuleType) else ""
        self.add_digest(_qualified(module, path, self._own_module), value)


class _VariableEncoder(DefinitionEncoder):
    """Encoder that hashes one variable at a time. A function, class or closure variable inside the
    value is written only as a name, and is queued to be hashed separately."""

    def __init__(
        self,
        own_module: str,
        on_reference: Callable[[Any], None],
        is_rebuilt: Callable[[str], bool],
    ) -> None:
        super().__init__(own_module, on_reference, is_rebuilt, Purpose.DIGEST)
        self.variables: deque[tuple[str, Any]] = deque()
        """Queue of the variables, functions, classes and closure variables that are still to be
        hashed, as (name, value)."""
        self._named: dict[str, dict[int, tuple[int, Any]]] = {}
        """The functions, classes and closure cells that were met under each name, as {`id`:
        (number, object)}. The number tells apart objects that have the same name."""
        self._functions: set[FunctionType] = set()
        self._is_in_table = False

    def digest(self, value: Any, earlier: str) -> str:
        """Return the hash of a variable's value. `earlier` is the hash of another variable with the
        same name, or "", and is included in the result."""
        self._memo.clear()
        self.objects.truncate(0)
        self.local_objects.clear()
        digest = sha256(earlier.encode())
        for chunk in self.encode(value):
            digest.update(chunk)
        described = chain.from_iterable(self.local_objects.values())
        is_unreadable = earlier.startswith(UNREADABLE) or any(map(_is_unreadable, described))
        return (UNREADABLE if is_unreadable else "") + digest.hexdigest()[:_DIGITS]

    def has_sent(self, function: FunctionType) -> bool:
        return function in self._functions

    # --- definitions ---

    def _reference(self, name: str, key: Any, content: Callable[[], Any]) -> tuple[str, str]:
        """Return the pair that is hashed in place of `key`, which is a function, class or closure
        cell: its `name`, and a number that tells apart objects with the same name.

        The first time that `key` is met, `content()` is queued to be hashed separately under that
        name.
        """
        namesakes = self._named.setdefault(name, {})
        if id(key) not in namesakes:
            namesakes[id(key)] = len(namesakes), key
            self.variables.append((name, content()))
        number, _ = namesakes[id(key)]
        return name, str(number)

    def _function_recipe(self, function: FunctionType) -> Recipe | tuple[str, str]:
        self._functions.add(function)
        module = module_of(function)
        whole = recipes.function_recipe(function, module, ())
        code = function.__code__
        if not self._is_written_by_user(function):
            return whole
        recipe = whole._replace(steps=[self._without_cell(step) for step in whole.steps])
        if code.co_name == "<lambda>":
            return recipe
        path = code.co_qualname.rpartition("<locals>.")[2]
        name = _qualified(module.__name__ if module else "", path, self._own_module)
        return self._reference(name, function, lambda: recipe)

    def _is_written_by_user(self, function: FunctionType) -> bool:
        """Return whether the user has written a function, as opposed to a function of a library, or
        one that was generated, as the methods of a dataclass are."""
        if function.__code__.co_qualname.startswith("__create_fn__"):  # of `dataclasses`
            return False
        module = module_of(function)
        if module is None:  # made by `exec`: it is the user's only if the job was too
            return not self._is_rebuilt(self._own_module)
        return self._is_rebuilt(module.__name__)

    def _without_cell(self, step: Step) -> Step:
        """Keep the values of closure variables out of a function's own hash.

        `step` is one of the calls that would re-create the function. If it sets a closure variable
        other than `__class__`, return a step that has the variable's name instead of its value, and
        queue the value to be hashed separately. Return other steps unchanged.
        """
        if step.function is not recipes.set_cell or step.label == "__class__":
            return step
        cell, value = step.arguments
        return step._replace(arguments=self._reference(step.label, cell, lambda: value))

    def _class_recipe(self, cls: type) -> Recipe | tuple[str, str]:
        name = _qualified(cls.__module__, cls.__name__, self._own_module)
        return self._reference(name, cls, lambda: self._split_class(cls, name))

    def _split_class(self, cls: type, name: str) -> Any:
        """Queue each attribute of a class to be hashed separately. Return what remains to be
        hashed: the metaclass and the base classes."""
        for attribute, value in recipes.class_attributes(cls, for_digest=True).items():
            if attribute not in _IGNORED_ATTRIBUTES:
                is_special = attribute.startswith("__")
                self.variables.append((name if is_special else f"{name}.{attribute}", value))
        return type(cls), cls.__bases__

    # --- data ---

    def _is_table(self, container: Any) -> bool:
        """Return whether a container is large enough to be hashed by `TableDigest`, which is faster
        than hashing its items one by one.

        A container that is nested in one which `TableDigest` is already hashing never qualifies.
        Its items may refer back to the outer container, which would then be hashed again for each
        of them.
        """
        return len(container) >= ITEMS_MIN and not self._is_in_table

    def _write_flat(self, value: Any) -> bool:
        return not self._is_table(value) and super()._write_flat(value)

    def _container(self, value: Any) -> Parts:
        if not self._is_table(value):
            yield from super()._container(value)
            return
        table = TableDigest(value)
        self._write_new(value, 0, table.hash.digest())
        self._is_in_table = True
        try:
            yield from table.others
        finally:
            self._is_in_table = False

    def _singleton(self, value: Any) -> tuple[str, str] | None:
        if type(value) is object:  # its name would depend on which modules are imported
            return self._reference("object()", value, lambda: None)
        return super()._singleton(value)

    def _copy(self, value: Any) -> Recipe | str:
        kind = type(value)
        if (kind.__module__, kind.__name__) == ("_thread", "_local"):
            return Recipe(kind, (vars(value),))
        if kind.__module__.partition(".")[0] in _STATELESS_PACKAGES:
            return Recipe(kind, ())
        if kind is bytearray or (kind.__module__, kind.__name__) == ("pyarrow.lib", "Buffer"):
            return Recipe(kind, (sha256(value).digest(),))
        if is_array(value) and not value.dtype.hasobject:
            return Recipe(kind, (value.dtype.descr, value.shape, self._array_content(value)))
        return super()._copy(value)

    def _array_content(self, array: Any) -> Any:
        """Return the data to hash for a NumPy array. Normally that is a hash of its items, together
        with its attributes.

        The items are not read if the array is mapped from a file or from named shared memory. The
        file's path and the array's position in it then take their place. For a read-only mapping,
        the file's size and modification time are included too. They are not for a writable one,
        since the job itself may write to it.
        """
        attributes = {} if hasattr(array, "_mmap") else instance_attributes(array)
        region, offset = self._regions.find(array)
        if region is None or not region.has_lasting_name:
            return _hash_items(array), attributes
        place = region.path, region.offset + offset, array.strides, attributes
        if region.is_writable:  # the job itself may write to it
            return place
        status = os.stat(region.path)
        return place, status.st_size, status.st_mtime_ns


def _hash_items(array: Any) -> bytes:
    """Return a hash of the items of an array. A large array is read in slices, so that it is never
    copied as a whole."""
    numpy, digest = sys.modules["numpy"], sha256()
    array = numpy.asarray(array)
    if array.dtype.names:  # the padding between fields has arbitrary bytes
        return b"".join(_hash_items(array[name]) for name in array.dtype.names)
    if array.nbytes <= _SLICE_BYTES:
        return sha256(array.tobytes()).digest()
    order = "F" if array.flags.f_contiguous else "C"
    digest.update(order.encode())
    items = _SLICE_BYTES // array.itemsize + 1
    for part in numpy.nditer(array, ["external_loop", "buffered"], order=order, buffersize=items):
        digest.update(crc32c(part.tobytes()).to_bytes(4))  # far faster than SHA-256
    return digest.digest()


def _is_unreadable(value: Any) -> bool:
    """Return whether an object that cannot be encoded, and so cannot be hashed, may hold state
    whose change would go unnoticed. Open files and SQLite databases on disk do not count, since
    `job_reads` compares their files."""
    is_file = isinstance(value, io.IOBase) or bool(database_path(value))
    return not is_file and has_unknown_state(value)
