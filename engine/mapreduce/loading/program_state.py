"""Program state: values that a program has set before its job, for workers that import the job
again.

A worker imports the job's file in a new process, so it has the values of the file's top level,
without those that the program has set since, such as `LEAST = 3` under `if __name__ == "__main__"`,
or `MyJob.least = 3`. `capture_values` finds the globals, class attributes and closure variables
that the job's code uses, in its own module and in the user's modules that it imports, and encodes
them. A worker encodes its own value of the same name. If the bytes are equal, it keeps its own
object, so `x is MISSING` still holds; else it sets the program's value.

`engine.mapreduce.loading.object_codec` defines which objects can be encoded. Others, such as open
files, must be created by the worker's own import. If that does not create an object of the same
type, the worker refuses the job with an error.

Format: while the job runs, `.job/state` in the output directory has the msgpack of `[module,
{module: {name: value}}, settings]`, with each value and the settings of the process as an `Encoder`
returns them. A second `NOT_SENT` before a description marks an object that the job's code creates
when it needs it.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from engine.errors import UsageError
from engine.mapreduce.loading.object_codec import (
    MISSING,
    NOT_SENT,
    Decoder,
    Encoder,
    LocalObjectMissing,
    closure_cells,
    encoded_value,
    find_by_name,
    get_attribute,
    has_sendable_attributes,
    instance_attributes,
    is_namespace,
    is_user_module,
    set_attribute,
    wrapped_functions,
)
from engine.mapreduce.loading.process_settings import apply_settings, get_settings
from engine.record import Record

if TYPE_CHECKING:
    from engine.mapreduce.job import Job

EncodedValues = dict[str, dict[str, bytes]]
"""Encoded values by module ("" is the job's own) and dotted name in it."""

ATTRIBUTES_DEPTH_MAX = 5
"""Maximum depth of nested attributes that are sent one by one, if their object cannot be sent."""


# --- finding the values that the job's code uses -------------------------------------------------


def capture_values(job: type[Job]) -> EncodedValues:
    """Return the encoded values that the code of a job uses."""
    found = _ReferenceCollector(job.__module__)
    for cls in job.__mro__:
        found.add_code(cls)
    found.mark_lazy_objects()
    return found.values


def capture_settings() -> bytes:
    """Return the settings of this process, encoded."""
    return Encoder("").encode(get_settings())


class _ReferenceCollector:
    """Walks through functions and classes, and collects the values that they refer to."""

    def __init__(self, own_module: str) -> None:
        self.values: EncodedValues = {}
        self._own_module = own_module
        self._encoder = Encoder(own_module, self.add_code)
        self._seen: set[int] = set()
        self._expanded: set[int] = set()
        self._empty_namespaces: set[tuple[str, str]] = set()
        """Keys of the values that `_add_empty_namespace` has added."""
        self._lazy_names: set[str] = set()
        """Names of the globals and attributes that the job's own code creates when it needs them.
        """

    def add_code(self, value: Any) -> None:
        """Add the values that a function or class of the user uses; ignore other objects."""
        if id(value) in self._seen:
            return
        if isinstance(value, type):
            self._seen.add(id(value))
            module, path = value.__module__, value.__qualname__
            if is_user_module(module) and find_by_name(module, path) is value:
                for name, attribute in _class_attributes(value).items():
                    self._add(module, f"{path}.{name}", attribute)
        elif isinstance(value, FunctionType):
            self._seen.add(id(value))
            if is_user_module(value.__globals__.get("__name__")):
                self._add_globals(value)
                self._lazy_names.update(_lazily_set_names(value.__code__))
            for cell in closure_cells(value).values():
                self.add_code(cell.cell_contents)
        else:
            self.add_code(type(value))
            for function in wrapped_functions(value):
                self.add_code(function)

    def mark_lazy_objects(self) -> None:
        """Mark objects that cannot be sent, such as connections, if workers can create them."""
        for values in self.values.values():
            for path, data in values.items():
                if data.startswith(NOT_SENT) and path.rpartition(".")[2] in self._lazy_names:
                    values[path] = NOT_SENT + data

    def _add_globals(self, function: FunctionType) -> None:
        space = function.__globals__
        for name, *attributes in _globals_used(function.__code__):
            if name not in space:
                continue  # a builtin, or set later
            module, value = space["__name__"], space[name]
            while attributes and attributes[0] in instance_attributes(value):
                attribute = attributes.pop(0)
                if isinstance(value, ModuleType) and is_user_module(value.__name__):
                    module, name = value.__name__, attribute
                elif is_namespace(value):
                    self._add_empty_namespace(module, name, value)
                    name = f"{name}.{attribute}"
                else:
                    break
                value = instance_attributes(value)[attribute]
            self._add(module, name, value)

    def _add_empty_namespace(self, module: str, path: str, namespace: Any) -> None:
        """Add a namespace, such as parsed arguments, without attributes. Those in use follow."""
        home = self._module_key(module)
        values = self.values.setdefault(home, {})
        if path not in values:
            values[path] = self._encoder.encode(type(namespace)())
            self._empty_namespaces.add((home, path))

    def _module_key(self, module: str) -> str:
        return "" if module == self._own_module else module

    def _add(self, module: str, path: str, value: Any) -> None:
        home = self._module_key(module)
        values = self.values.setdefault(home, {})
        if path in values and (home, path) not in self._empty_namespaces:
            return
        self._empty_namespaces.discard((home, path))
        values[path] = b""  # in case its parts refer back to it
        self.add_code(value)
        values[path] = self._encoder.encode(value)
        if id(value) not in self._expanded and path.count(".") < ATTRIBUTES_DEPTH_MAX:
            self._expanded.add(id(value))
            for name, part in _settable_attributes(value, values[path]).items():
                self._add(module, f"{path}.{name}", part)


def _class_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes of a class that a program may set."""
    return {
        name: value
        for name, value in vars(cls).items()
        if name != "_abc_impl" and (not name.startswith("__") or isinstance(value, FunctionType))
    }


def _settable_attributes(value: Any, data: bytes) -> dict[str, Any]:
    """Return the attributes that can be set in the object that a worker has created itself."""
    if isinstance(value, (staticmethod, classmethod)):
        value = value.__func__
    if isinstance(value, FunctionType):
        if not is_user_module(value.__module__):
            return {}
        parts = {name: cell.cell_contents for name, cell in closure_cells(value).items()}
        attributes = instance_attributes(value).items()
        return {name: part for name, part in attributes if name != "__wrapped__"} | parts
    if not data.startswith(NOT_SENT):
        return {}
    if isinstance(value, type):
        return _class_attributes(value) if is_user_module(value.__module__) else {}
    if not has_sendable_attributes(value):
        return {}
    return {
        name: part
        for name, part in instance_attributes(value).items()
        if not isinstance(getattr(type(value), name, None), cached_property)
    }


def _globals_used(code: CodeType) -> Iterator[list[str]]:
    """Yield each global that a function uses, with the attributes that are then accessed."""
    import dis

    names: list[str] = []
    for step in dis.get_instructions(code):
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"):
            if names:
                yield names
            names = [str(step.argval)]
        elif names and step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            names.append(str(step.argval))
        elif names and step.opname not in ("CACHE", "PRECALL", "EXTENDED_ARG"):
            yield names
            names = []
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _globals_used(constant)


def _lazily_set_names(code: CodeType) -> Iterator[str]:
    """Yield names that a function reads and then sets, or whose items it sets, like those of a
    cache.

    For example `_base` in `if _base is None: _base = connect()`.
    """
    import dis

    read, container = set(), ""
    for step in dis.get_instructions(code):
        name = str(step.argval)
        if step.opname in ("LOAD_GLOBAL", "LOAD_ATTR"):
            read.add(name)
            container = name
        elif step.opname in ("STORE_GLOBAL", "STORE_ATTR") and name in read:
            yield name
        elif step.opname == "STORE_SUBSCR":
            yield container
        elif not step.opname.startswith(("LOAD_CONST", "LOAD_FAST", "BUILD_TUPLE", "CACHE")):
            container = ""  # the next item is not set in it
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _lazily_set_names(constant)


# --- state file ----------------------------------------------------------------------------------


class ProgramState(Record):
    """Data that a worker needs to get a job in the same state as in its program."""

    module: str
    """Name under which the job's file is imported, if it is not imported by its path."""
    values: EncodedValues
    settings: bytes = b""
    """Encoded settings of the program's process (`engine.mapreduce.loading.process_settings`)."""

    def apply(self, job: ModuleType) -> None:
        """Set the values that differ in this process; `job` is the module of the job's class.

        Raises UsageError for a value that cannot be set.
        """
        encoder, decoder = Encoder(job.__name__), Decoder(job)
        if self.settings:
            apply_settings(decoder.decode(self.settings))
        for module, values in self.values.items():
            left_out: tuple[str, ...] = ()
            for path, marked in values.items():
                if path.startswith(left_out):
                    continue
                on_demand = marked.startswith(NOT_SENT + NOT_SENT)
                data = marked.removeprefix(NOT_SENT) if on_demand else marked
                name = path.rpartition(".")[2]
                try:
                    owner = decoder.find_owner(module, path)
                    here = get_attribute(owner, name)
                    missing = here is MISSING
                    own, local_objects = (b"", {}) if missing else encoder.encode_with_locals(here)
                    if data == own or (own and data == encoder.describe(here)):
                        continue
                    if is_namespace(here) and data == encoder.encode(type(here)()):
                        continue
                    if content := encoded_value(data):
                        set_attribute(owner, name, decoder.decode(content, local_objects))
                        continue
                except LocalObjectMissing:
                    pass
                except Exception as error:  # the user's constructors may raise anything
                    raise UsageError(
                        f"The job uses {path}, which workers cannot set as its program has: "
                        f"{type(error).__name__}: {error}. Define it at the top level of the file, "
                        "or run the job with --on inline."
                    ) from error
                if not on_demand:
                    raise _not_sendable(path, data)
                left_out += (f"{path}.",)


def _not_sendable(path: str, data: bytes) -> UsageError:
    _, kind, *_ = msgpack.unpackb(data.removeprefix(NOT_SENT), unicode_errors="surrogatepass")
    return UsageError(
        f"The job uses {path}, which its program sets to an object of type {kind}; "
        "such an object cannot be sent to workers. Make it at the top level of the "
        "file or in the job's __init__, or run the job with --on inline."
    )


def write_state(path: str, program_state: ProgramState) -> None:
    """Write the values for the workers of a job."""
    with open(path, "wb") as file:
        file.write(encode_state(program_state))


def encode_state(program_state: ProgramState) -> bytes:
    """Return the content of the file; equal for equal values."""
    data: bytes = msgpack.packb(list(program_state), unicode_errors="surrogateescape")
    return data


def read_state(path: str) -> ProgramState:
    """Read a file of `write_state`."""
    with open(path, "rb") as file:
        data = file.read()
    return ProgramState(*msgpack.unpackb(data, unicode_errors="surrogateescape"))
