"""Codec for the Python objects that a job's workers need, with shared objects and cycles.

A value is a sequence of msgpack items for a stack machine: an array is an `Op` with its operands,
and any other item is an *atom* that is pushed. `Fraction(1, 3)` becomes these items:

    [NAME, "fractions", "Fraction", ""]  1  3  [CALL, 2]

The *memo* numbers the objects that operations have made, so that later ones can refer to them. A
*local object* is one that cannot be sent, such as an open file; the decoder uses its own instead.
`Encoder` refers to functions and classes by name, for a worker that imports their module.

Equal objects have equal bytes in every process, so two processes can compare their values by bytes.
The identity that the bytes do not show is restored by `shared_objects`. Decoding follows `recipes`,
and so calls constructors: the bytes must be as trustworthy as the user's source files.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cache
from importlib import import_module
from io import BytesIO
from itertools import chain
from types import FunctionType, ModuleType
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.loading.array_recipes import Buffer, MemoryNotShared, sent_recipe
from engine.mapreduce.loading.array_views import is_copied_on_write
from engine.mapreduce.loading.introspection import (
    MISSING,
    definition_place,
    find_by_name,
    global_name,
    instance_attributes,
    is_namespace,
    is_random_generator,
    is_user_module,
    unwrap_cache,
)
from engine.mapreduce.loading.mapped_arrays import Regions, is_array
from engine.mapreduce.loading.plain_trees import (
    ATOMS,
    is_plain,
    nan_modules,
    pack_tree,
    sorted_set,
    unpack_tree,
)
from engine.mapreduce.loading.recipes import Recipe
from engine.mapreduce.loading.shared_objects import Linker, ObjectList
from engine.record import Record

DEPTH_MAX = 1_000_000
"""Limit for objects whose recipes make new objects without end."""
LocalObjects = dict[str, list[Any]]
"""Objects that cannot be sent, by their `definition_place`."""
Parts = Iterator[Any]
"""A generator that writes one object, and yields each of its parts for the caller to write."""
_CONTAINERS: tuple[Any, ...] = (tuple, frozenset, list, set, dict)
_TRANSPARENT = ("builtins", "collections", "functools")
"""Modules whose objects are sent even if some of their items are not."""
_LARGE_BYTES = 1 << 16
_SHORT_TUPLE = 64
_FRAME_DEPTH_MAX = 16
"""Limit of the number of objects between a frame of pandas and one of its arrays."""
_STREAMS = ("stdout", "stderr", "__stdout__", "__stderr__")


class Purpose(Enum):
    """The use of encoded bytes."""

    THIS_HOST = 0
    """They are decoded by workers that can map the program's files."""
    OTHER_HOSTS = 1
    """They are decoded by workers that cannot."""
    DIGEST = 2
    """They are only hashed. Pipelines store such digests, so the bytes must not change."""


class Op:
    """Operations of the stack machine, with their operands in brackets.

    Those that make an object push it and add it to the memo. A `kind` indexes `_CONTAINERS`.
    """

    FLAT = 0
    """(kind, atoms): makes a container of atoms."""
    COLLECT = 1
    """(kind, count): pops items, and makes a container of them."""
    FILL = 2
    """(count): pops items, and adds them to the container below them."""
    CALL = 3
    """(count): pops a function and its arguments, and makes an object by calling it."""
    STEP = 4
    """(count): pops a function and its arguments, and calls it on the object below them."""
    GET = 5
    """(count, index): drops items, and pushes an object of the memo."""
    NAME = 6
    """(module, qualified name, `definition_place`): makes an object by importing it."""
    LOCAL = 7
    """(`definition_place`, index): makes a local object by looking it up in `LocalObjects`."""
    TREE = 8
    """(bytes of `pack_tree`): makes a large nested container."""


class _Unfinished(Record):
    """An object whose parts are being written, with the sizes of the output at its start."""

    parts: Parts
    value: Any
    chunks: int
    memo: int
    objects: int


class Encoder:
    """Encodes values, which may share objects. `own_module` is the name of the job's module here.

    `on_reference` is called with the modules, functions and classes to which the values refer.
    """

    def __init__(
        self,
        own_module: str,
        on_reference: Callable[[Any], None] = lambda value: None,
        purpose: Purpose = Purpose.THIS_HOST,
    ) -> None:
        self._purpose, self._for_digest = purpose, purpose is Purpose.DIGEST
        self._regions = Regions()
        self.local_objects: LocalObjects = {}
        self.objects = ObjectList()
        self.unshared_memory: list[type] = []
        """The types of the `local_objects` that stand for shared memory."""
        self._own_module, self._on_reference = own_module, on_reference
        self._memo: dict[int, tuple[int, Any]] = {}
        """Index and object by `id`. The reference keeps the `id` from being used again."""
        self._chunks: list[Any] = []
        self._stack: list[_Unfinished] = []
        """Replaces recursion, for deeply nested values. Index 0 is a placeholder for the caller."""
        self._label = ""
        """The `Step.label` of the innermost variable that is being written."""
        self._pack = msgpack.Packer(unicode_errors="surrogatepass").pack
        self._globals_of = cache(_globals_of)
        self._is_library_type: Callable[[Any], bool] = cache(self._is_of_library)

    def encode(self, value: Any) -> list[bytes]:
        """Return the bytes of a value in chunks, since they may be gigabytes."""
        self._chunks, self._label = [], ""
        stack = self._stack
        self._push(iter([value]), None)
        while stack:
            try:
                for part in stack[-1].parts:
                    if self._begin(part):  # the outer generator resumes when this part is written
                        break
                else:
                    stack.pop()
            except Exception as error:  # the object's own methods may raise anything
                self._on_failure(error)
        return self._chunks

    def _begin(self, value: Any) -> bool:
        """Write a simple value and return False, or push it on the stack and return True."""
        kind = type(value)
        if kind in ATOMS and (kind is not int or value.bit_length() < 64):
            self._write_atom(value)
        elif id(value) in self._memo:
            self._write(Op.GET, 0, self._memo[id(value)][0])
        elif kind is Buffer:
            self._write_buffer(value.view)
            self.objects.items.append(None)
        elif kind not in _CONTAINERS:
            self._push(self._object(value), value)
            return True
        elif not self._write_flat(value):
            self._push(self._container(value), value)
            return True
        return False

    def _push(self, parts: Parts, value: Any) -> None:
        if len(self._stack) > DEPTH_MAX:
            raise RecursionError
        sizes = len(self._chunks), len(self._memo), len(self.objects.items)
        self._stack.append(_Unfinished(parts, value, *sizes))

    def _write(self, *operation: Any) -> None:
        self._chunks.append(self._pack(operation))

    def _write_atom(self, value: Any) -> None:
        if value != value and nan_modules([value]):  # such as `math.nan`, which keeps its identity
            self._write_new(value, 0, Op.NAME, nan_modules([value])[0], "nan")
            return
        if type(value) is bytes and len(value) >= _LARGE_BYTES:
            self._write_buffer(value)
        else:
            self._chunks.append(self._pack(value))
        self.objects.items.append(value)

    def _write_buffer(self, data: bytes | memoryview) -> None:
        """Write msgpack's `bin 32` without copying the data."""
        self._chunks += b"\xc6" + len(data).to_bytes(4), data

    def _write_new(self, value: Any, pushed: int, *operation: Any, may_share: bool = True) -> bool:
        """Write the operation that makes an object from `pushed` items, and return True.

        If a reference cycle has already made the object, refer to that instead, and return False.
        """
        if id(value) in self._memo:
            self._write(Op.GET, pushed, self._memo[id(value)][0])
            return False
        self._write(*operation)
        self._memo[id(value)] = len(self._memo), value
        self.objects.items.append(value if may_share else None)
        return True

    # --- containers ---

    def _write_flat(self, value: Any) -> bool:
        """Write a container with one call of msgpack; return False if that is impossible."""
        kind = type(value)
        atoms = [*value, *value.values()] if kind is dict else value
        if not is_plain(atoms, ATOMS):
            return self._write_tree(value)
        if kind in (set, frozenset):
            atoms = sorted_set(value)
        try:
            self._write(Op.FLAT, _CONTAINERS.index(kind), value if kind is dict else atoms)
        except OverflowError:
            return False
        # The compiler may merge equal tuples. So that this does not change the bytes, a placeholder
        # takes the place of a short one in the memo.
        key = object() if kind is tuple and len(value) < _SHORT_TUPLE else value
        self._memo[id(key)] = len(self._memo), key
        self.objects.add_cells(atoms)
        self.objects.items.append(value)
        return True

    def _write_tree(self, value: Any) -> bool:
        tree = pack_tree(value, self._memo.keys())
        if tree is None:
            return False
        data, levels = tree
        for level in levels:
            self.objects.add_cells(level)
        return self._write_new(value, 0, Op.TREE, data)

    def _container(self, value: Any) -> Parts:
        kind = type(value)
        items: Iterable[Any] = chain.from_iterable(value.items()) if kind is dict else value
        items = sorted_set(value) if kind in (set, frozenset) else list(items)
        if kind in (tuple, frozenset):
            yield from items
            self._write_new(value, len(items), Op.COLLECT, _CONTAINERS.index(kind), len(items))
        else:  # it is made first, since its items may refer to it
            self._write_new(value, 0, Op.COLLECT, _CONTAINERS.index(kind), 0)
            yield from items
            self._write(Op.FILL, len(items))

    # --- other objects ---

    def _object(self, value: Any) -> Parts:
        recipe = self._recipe(value)
        if not isinstance(recipe, Recipe):
            self._write_name(value, *recipe)
            return
        yield recipe.make
        yield from recipe.arguments
        count = len(recipe.arguments)
        if self._write_new(value, count + 1, Op.CALL, count, may_share=self._may_share(value)):
            outer_label = self._label
            for step in recipe.steps:
                self._label = step.label or outer_label
                yield step.function
                yield from step.arguments
                self._write(Op.STEP, len(step.arguments))
            self._label = outer_label

    def _write_name(self, value: Any, module: str, path: str) -> None:
        inner = unwrap_cache(value)
        is_user_function = type(inner) is FunctionType and is_user_module(module)
        place = definition_place(inner) if is_user_function else ""
        module = "" if module == self._own_module else module
        self._write_new(value, 0, Op.NAME, module, path, place, may_share=False)

    def _may_share(self, value: Any) -> bool:
        """Return whether an object may join a group of `shared_objects`."""
        if not is_array(value):
            return True
        return not is_copied_on_write(outer.value for outer in self._stack[-_FRAME_DEPTH_MAX:])

    def _recipe(self, value: Any) -> Recipe | tuple[str, str]:
        """Return the recipe of an object, or its module and its name there."""
        kind = type(value)
        if issubclass(kind, ModuleType):
            return self._name(value, "", value.__name__)
        if issubclass(kind, FunctionType | type):
            return self._name(value, value.__qualname__)
        if hasattr(kind, "write"):
            for name in _STREAMS:
                if value is getattr(sys, name):
                    return "sys", name
        if name_in_module := self._singleton(value):
            return name_in_module
        recipe = self._copy(value)
        return self._name(value, recipe) if isinstance(recipe, str) else recipe

    def _copy(self, value: Any) -> Recipe | str:
        """Return the recipe that copies an object, or its global name. Raises if there is none."""
        if (type(value) is object or is_random_generator(value)) and not self._is_in_library():
            raise TypeError("each import makes its own")
        return self._data_recipe(value)

    def _data_recipe(self, value: Any) -> Recipe | str:
        if self._for_digest:
            from engine.mapreduce.loading.stable_recipes import stable_recipe

            return stable_recipe(value, self._regions)
        return sent_recipe(value, self._regions, can_map=self._purpose is Purpose.THIS_HOST)

    def _singleton(self, value: Any) -> tuple[str, str] | None:
        """Return the name of an object that is part of its library, such as `os.environ`."""
        if not self._is_library_type(type(value)):
            return None
        module = type(value).__module__
        name = self._globals_of(module).get(id(value))
        return (module, name) if name else None

    def _name(self, value: Any, path: str, module: str = "") -> tuple[str, str]:
        """Return the module and name under which a worker finds an object. Raises LookupError."""
        self._on_reference(value)
        module = module or getattr(value, "__module__", None) or type(value).__module__
        found = find_by_name(module, path) if path else sys.modules.get(module)
        if found is value:
            return module, path
        if getattr(found, "__func__", None) is value:
            return module, f"{path}.__func__"
        if not is_user_module(module):  # a library may export it under another name
            others = () if isinstance(value, FunctionType | type) else sorted(sys.modules)
            libraries = (name for name in others if not is_user_module(name))
            if name := global_name(value, chain([module, "types"], libraries)):
                return name
        raise LookupError(path)

    # --- objects that cannot be sent ---

    def _is_of_library(self, kind: type) -> bool:
        module = kind.__module__
        return module not in _TRANSPARENT and module in sys.modules and not is_user_module(module)

    def _library_depth(self) -> int:
        """Return the stack index of the outermost library object around the current one, or 0."""
        for depth, outer in enumerate(self._stack[:-1]):
            is_instance = not isinstance(outer.value, type) and not is_namespace(outer.value)
            if is_instance and self._is_library_type(type(outer.value)):
                return depth
        return 0

    def _is_in_library(self) -> bool:
        """Return whether the current object is a part of an instance of a library's class."""
        return self._library_depth() > 0

    def _undo(self, depth: int) -> Any:
        """Discard the output for the unfinished object at this stack index; return the object."""
        start = self._stack[depth]
        del self._stack[depth:], self._chunks[start.chunks :]
        self.objects.truncate(start.objects)
        while len(self._memo) > start.memo:
            self._memo.popitem()
        return start.value

    def _on_failure(self, error: Exception) -> None:
        """Write the current object, which cannot be encoded, as a local object.

        A library object around it becomes local as a whole, unless it is the user's code.
        """
        failed = self._stack[-1].value
        if isinstance(error, MemoryNotShared):
            self.unshared_memory.append(type(failed))
        is_code = isinstance(failed, FunctionType | type) and is_user_module(failed.__module__)
        library_depth = 0 if is_code else self._library_depth()
        value = self._undo(library_depth or len(self._stack) - 1)
        place = definition_place(value)
        at_place = self.local_objects.setdefault(place, [])
        self._write_new(value, 0, Op.LOCAL, place, len(at_place), may_share=type(value) is object)
        at_place.append(value)


def _globals_of(module: str) -> dict[int, str]:
    return {id(value): name for name, value in instance_attributes(sys.modules[module]).items()}


class LocalObjectMissing(LookupError):
    """An object cannot be sent, and this process has none of its own."""


class Decoder:
    """Decodes the values of one `Encoder` in their order; `job` is the job's own module here.

    `local_objects` has this process's own objects in place of those that could not be sent.
    """

    def __init__(
        self,
        job: ModuleType,
        local_objects: LocalObjects | None = None,
        linker: Linker | None = None,
    ) -> None:
        self._linker = linker or Linker()
        self._job, self._local_objects = job, local_objects or {}
        self._memo: list[Any] = []
        self._stack: list[Any] = []

    def decode(self, data: bytes) -> Any:
        """Return the next value. Raises `LocalObjectMissing`, or what a constructor raises."""
        options = {"strict_map_key": False, "unicode_errors": "surrogatepass"}
        for item in msgpack.Unpacker(BytesIO(data), max_buffer_size=len(data) + 1, **options):
            if type(item) is list:
                self._run(*item)
            else:
                self._stack.append(self._linker.link(item))
        return self._stack.pop()

    def _pop(self, count: int) -> list[Any]:
        items = self._stack[len(self._stack) - count :]
        del self._stack[len(self._stack) - count :]
        return items

    def _run(self, operation: int, *operands: Any) -> None:
        if operation == Op.GET:
            dropped, index = operands
            self._stack[len(self._stack) - dropped :] = [self._memo[index]]
        elif operation == Op.STEP:
            function, *arguments = self._pop(operands[0] + 1)
            if id(self._stack[-1]) not in self._linker.complete:
                function(self._stack[-1], *arguments)
        elif operation == Op.FILL:
            items = self._pop(operands[0])
            if id(self._stack[-1]) not in self._linker.complete:
                _fill(self._stack[-1], items)
        else:
            made = self._linker.link(self._make(operation, operands))
            self._stack.append(made)
            self._memo.append(made)

    def _make(self, operation: int, operands: tuple[Any, ...]) -> Any:
        if operation == Op.FLAT:
            kind, atoms = operands
            return self._make_flat(_CONTAINERS[kind], atoms)
        if operation == Op.TREE:
            return unpack_tree(operands[0], self._linker.link_all)
        if operation == Op.COLLECT:
            kind, count = operands
            return _CONTAINERS[kind](self._pop(count))
        if operation == Op.CALL:
            function, *arguments = self._pop(operands[0] + 1)
            return function(*arguments)
        if operation == Op.NAME:
            return self._find(*operands)
        place, index = operands  # of Op.LOCAL
        if index >= len(self._local_objects.get(place, ())):
            raise LocalObjectMissing(place)
        return self._local_objects[place][index]

    def _make_flat(self, kind: type, content: Any) -> Any:
        if kind is not dict:
            self._linker.link_all(content)
            return content if kind is list else kind(content)
        atoms = [*content, *content.values()]
        if not self._linker.link_all(atoms):
            return content
        return dict(zip(atoms[: len(content)], atoms[len(content) :], strict=True))

    def _find(self, module: str, path: str, place: str = "") -> Any:
        """Import an object. Raises LookupError if it is missing, or defined at another place."""
        found: Any = import_module(module) if module else self._job
        for name in filter(None, path.split(".")):
            found = getattr(found, name, MISSING)
            if found is MISSING:
                raise LookupError(f"{path} is not defined when {module or 'the file'} is imported")
        if place and definition_place(unwrap_cache(found)) != place:
            raise LookupError(f"{path} is different when the file is imported")
        return found


def _fill(container: Any, items: list[Any]) -> None:
    if type(container) is dict:
        container.update(zip(items[::2], items[1::2], strict=True))
    elif type(container) is set:
        container.update(items)
    else:
        container.extend(items)
