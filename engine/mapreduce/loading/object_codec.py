"""Serializes the Python objects that a job's workers need, including shared objects and cycles.

As in pickle, a value is encoded as a program for a stack machine. The program is a sequence of
msgpack items. An array is an operation (`Op`) with its operands. Any other item is an *atom*, such
as a number or a string, and is pushed on the stack. `Fraction(1, 3)` becomes these items:

    [NAME, "fractions", "Fraction", ""]  1  3  [CALL, 2]

The *memo* numbers the objects that operations have created, so that later operations can refer to
them. A *local object* is one that cannot be sent, such as an open file. The decoder substitutes the
corresponding object of its own process.

`Encoder` refers to functions and classes by name, so the worker must import their modules. Equal
objects have equal bytes in every process, which lets a worker compare its values with the
program's. The bytes do not always show which references lead to the same object; `shared_objects`
restores that.

Decoding calls constructors (see `recipes`), so the bytes must be trusted as much as the user's
source files.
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
"""Maximum nesting depth of an encoded value. It stops the encoder on an object whose `__reduce__`
keeps returning new objects forever."""
LocalObjects = dict[str, list[Any]]
"""The objects inside a value that cannot be sent to workers, such as open files. They are listed
under their `definition_place`, a short description that is the same in the program and in a worker.
"""
Parts = Iterator[Any]
"""A generator that encodes one object. It yields each object nested in it, and the encoder writes
that one before it resumes the generator."""
_CONTAINERS: tuple[Any, ...] = (tuple, frozenset, list, set, dict)
_TRANSPARENT = ("builtins", "collections", "functools")
"""Modules whose objects the encoder treats as plain containers. If an item of one cannot be sent,
only that item is left out, whereas an object of another library is left out as a whole."""
_LARGE_BYTES = 1 << 16
_SHORT_TUPLE = 64
_FRAME_DEPTH_MAX = 16
"""How many enclosing objects the encoder inspects to find out whether an array belongs to a pandas
`DataFrame` or `Series`."""
_STREAMS = ("stdout", "stderr", "__stdout__", "__stderr__")


class Purpose(Enum):
    """What the encoded bytes will be used for."""

    THIS_HOST = 0
    """For workers on the program's host, which can map the same files as the program."""
    OTHER_HOSTS = 1
    """For workers on other hosts, which cannot map the program's files."""
    DIGEST = 2
    """For hashing only; the bytes are never decoded."""


class Op:
    """Operation codes of the decoder's stack machine.

    An operation that creates an object pushes it on the stack, and appends it to the memo, the list
    of objects that `GET` can refer to. An operand `kind` is an index into `_CONTAINERS`.
    """

    FLAT = 0
    """Create a container that holds only atoms, such as numbers and strings. Operands: the kind of
    container, and the atoms."""
    COLLECT = 1
    """Pop `count` items, and create a container of them. Operands: the kind of container, and
    `count`."""
    FILL = 2
    """Pop `count` items, and add them to the container that is then on top of the stack. Operand:
    `count`."""
    CALL = 3
    """Pop a function and its `count` arguments, call it, and push the result. Operand: `count`."""
    STEP = 4
    """Complete the object `top`, for example by setting its attributes: pop a function and its
    `count` arguments, and call `function(top, *arguments)`. `top` lies below these on the stack,
    and stays there. Operand: `count`."""
    GET = 5
    """Drop `count` items from the stack, and push an object that was created earlier. Operands:
    `count`, and the object's index among all objects created so far."""
    NAME = 6
    """Import an object and push it. Operands: its module, its qualified name, and for a user's
    function its position in the source (`definition_place`), which the imported function must have
    too."""
    LOCAL = 7
    """Push the worker's own substitute for an object that could not be sent, such as an open file.
    Operands: its key in `LocalObjects`, and its index in the list under that key."""
    TREE = 8
    """Create a large nested container of plain data in one step. Operand: the bytes that
    `pack_tree` has returned."""


class _Unfinished(Record):
    """An entry of the encoder's stack: an object that is still being written. It records how much
    output and how many objects the encoder had when it began this object, so that it can roll back
    if the object cannot be encoded."""

    parts: Parts
    value: Any
    chunks: int
    memo: int
    objects: int


class Encoder:
    """Encodes Python values for a `Decoder`. An object that occurs in several of the values is
    written once.

    `own_module` is the name of the job's module in this process. `on_reference` is called with each
    module, function and class that the values refer to.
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
        """The types of the shared-memory objects that could not be sent, because workers cannot map
        them."""
        self._own_module, self._on_reference = own_module, on_reference
        self._memo: dict[int, tuple[int, Any]] = {}
        """Maps the `id` of each object already written to (the index by which `Op.GET` refers to
        it, the object). Holding the object keeps its `id` from being reused."""
        self._chunks: list[Any] = []
        self._stack: list[_Unfinished] = []
        """The objects that are being written, outermost first. An explicit stack avoids Python's
        recursion limit. Entry 0 is a placeholder for the call of `encode`."""
        self._label = ""
        """Name of the innermost variable that is being written, for error messages."""
        self._pack = msgpack.Packer(unicode_errors="surrogatepass").pack
        self._globals_of = cache(_globals_of)
        self._is_library_type: Callable[[Any], bool] = cache(self._is_of_library)

    def encode(self, value: Any) -> list[bytes]:
        """Encode a value, and return its bytes as a list of chunks, since they may be gigabytes in
        all."""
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
        """Start encoding a value. A simple value is written at once, and False is returned. A value
        with nested objects is pushed on the encoder's stack, and True is returned."""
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
        """Write `data` as a msgpack byte string (the type `bin 32`), without copying it."""
        self._chunks += b"\xc6" + len(data).to_bytes(4), data

    def _write_new(self, value: Any, pushed: int, *operation: Any, may_share: bool = True) -> bool:
        """Write the `operation` that makes the decoder create `value` from the last `pushed` items
        of its stack, and return True. Later occurrences of the value will refer to that object.

        If a reference cycle has caused the value to be written already, return False instead. The
        decoder is then made to drop those items, and to use the existing object.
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
        """Try to write a container of plain data with one call of msgpack, which is faster than
        item by item. Return whether that was possible."""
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
        """Return whether variables that share this object in the program may share it in a worker
        too. That holds for everything except the arrays inside a copy-on-write pandas object."""
        if not is_array(value):
            return True
        return not is_copied_on_write(outer.value for outer in self._stack[-_FRAME_DEPTH_MAX:])

    def _recipe(self, value: Any) -> Recipe | tuple[str, str]:
        """Return how a worker obtains an object: either a `Recipe` that creates it, or the module
        and name under which to import it."""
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
        """Return the recipe that creates a copy of an object, or the object's name if it is pickled
        as a global. Raises an exception if the object cannot be copied."""
        if type(value) is object and not self._is_in_library():
            raise TypeError("each import makes its own")
        return self._data_recipe(value)

    def _data_recipe(self, value: Any) -> Recipe | str:
        if self._for_digest:
            from engine.mapreduce.loading.stable_recipes import stable_recipe

            return stable_recipe(value, self._regions)
        return sent_recipe(value, self._regions, can_map=self._purpose is Purpose.THIS_HOST)

    def _singleton(self, value: Any) -> tuple[str, str] | None:
        """Return the module and name of an object that is a global of its own library, such as
        `os.environ`. Returns None for other objects."""
        if not self._is_library_type(type(value)):
            return None
        module = type(value).__module__
        name = self._globals_of(module).get(id(value))
        return (module, name) if name else None

    def _name(self, value: Any, path: str, module: str = "") -> tuple[str, str]:
        """Return the module and name under which a worker finds an object. Raises LookupError if
        the object cannot be found by any name."""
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
        """Return the index in `_stack` of the outermost instance of a library's class that contains
        the object being written, or 0 if there is none."""
        for depth, outer in enumerate(self._stack[:-1]):
            is_instance = not isinstance(outer.value, type) and not is_namespace(outer.value)
            if is_instance and self._is_library_type(type(outer.value)):
                return depth
        return 0

    def _is_in_library(self) -> bool:
        """Return whether the object being written is nested inside an instance of a library's
        class."""
        return self._library_depth() > 0

    def _undo(self, depth: int) -> Any:
        """Roll the encoder back to where it began writing the object at index `depth` of `_stack`,
        and return that object."""
        start = self._stack[depth]
        del self._stack[depth:], self._chunks[start.chunks :]
        self.objects.truncate(start.objects)
        while len(self._memo) > start.memo:
            self._memo.popitem()
        return start.value

    def _on_failure(self, error: Exception) -> None:
        """Handle an object that cannot be encoded: write a placeholder, for which the worker
        substitutes an object of its own.

        If the object is nested in an instance of a library's class, the placeholder replaces that
        whole instance, unless the object is a function or class of the user.
        """
        failed = self._stack[-1].value
        if isinstance(error, MemoryNotShared):
            self.unshared_memory.append(type(failed))
        is_code = isinstance(failed, FunctionType | type) and is_user_module(failed.__module__)
        if not is_code and self._is_in_library():
            value = self._undo(self._library_depth())
        else:
            value = self._undo(len(self._stack) - 1)
        place = definition_place(value)
        at_place = self.local_objects.setdefault(place, [])
        self._write_new(value, 0, Op.LOCAL, place, len(at_place), may_share=type(value) is object)
        at_place.append(value)


def _globals_of(module: str) -> dict[int, str]:
    return {id(value): name for name, value in instance_attributes(sys.modules[module]).items()}


class LocalObjectMissing(LookupError):
    """Raised by the decoder if an object could not be sent, and this process has no object of its
    own to use instead."""


class Decoder:
    """Decodes the values that one `Encoder` has written, in the same order.

    `job` is the job's module in this process. `local_objects` holds this process's substitutes for
    the objects that could not be sent, such as open files.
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
        """Decode the next value from `data`, and return it. Raises `LocalObjectMissing`, or any
        exception that the constructor of a decoded object raises."""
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
        """Import and return the object with the dotted name `path` from `module`, where "" means
        the job's module. Raises LookupError if it does not exist.

        For a user's function, `place` is its position in the source as the user's program has seen
        it. LookupError is also raised if the imported function has another position.
        """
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
