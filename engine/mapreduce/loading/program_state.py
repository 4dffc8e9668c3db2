"""Program state: the code and the values with which a worker gets a job as its program has it.

A module of the user reaches a worker in one of two ways, which `capture` chooses:

* It is *imported*. The import lacks what the program has set since, such as `MyJob.least = 3`. So
  the worker encodes its own value of each variable that the job uses, and compares the bytes with
  the program's. If they are equal, it keeps its own object, so `x is MISSING` still holds; else it
  sets the program's value. It also keeps the objects that cannot be sent, such as open files.
* It is *rebuilt*, as a notebook is: the worker fills an empty module with the functions, classes
  and values that the job uses. All of them must be sent.

`collector` defines the terms for variables: *home*, *path*, *optional* and *lazy*. While the job
runs, `.job/state` in the output directory has the msgpack of a `ProgramState`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.job import Job
from engine.mapreduce.loading.introspection import (
    MISSING,
    get_attribute,
    has_sendable_attributes,
    is_namespace,
    set_attribute,
)
from engine.mapreduce.loading.mapped_arrays import Regions, is_array
from engine.mapreduce.loading.object_codec import (
    Decoder,
    Encoder,
    LocalObjectMissing,
    LocalObjects,
    Purpose,
)
from engine.mapreduce.loading.process_settings import apply_settings
from engine.mapreduce.loading.shared_objects import Linker, SharedObjects, Sharing
from engine.mapreduce.request import NotForWorkers
from engine.record import Record

SENT_BYTES_MAX = 64 << 20
"""A larger value of an imported module is not sent; the worker must create an equal one."""
HEADER_NAME = "objects that its variables share"
"""Name of the first item of `ProgramState.assignments` in error messages."""
ASSIGNMENTS_KEY = HEADER_NAME
"""Key of the assignments in `Sharing.links`. It differs from every `variable_key`."""
_classes: list[type] = []
"""Keeps dataclasses alive that only the pairs of an input refer to."""


def not_sendable(name: str, kind: str) -> NotForWorkers:
    """Return the error for a variable whose object has no recipe."""
    return NotForWorkers(
        f"uses {name}, whose object of type {kind} cannot be sent to workers; create it in the "
        "job's setup or __init__"
    )


class Variable(Record):
    """The value of a variable of an imported module."""

    kind: str
    """Name of its type."""
    data: bytes
    """The encoded value; empty if it is too large, or if its attributes follow one by one."""
    digest: bytes = b""
    """Hash of the encoded value, if that is too large to send."""
    is_optional: bool = False
    """True if a worker that cannot set it goes on without it: it is optional or lazy."""

    @property
    def has_content(self) -> bool:
        """Return whether a worker can compare its own value with this one."""
        return bool(self.data or self.digest)

    def equals(self, other: Variable) -> bool:
        """Return whether two variables have equal values."""
        return (self.kind, self.data, self.digest) == (other.kind, other.data, other.digest)


def encode_variable(
    value: Any,
    own_module: str,
    on_reference: Callable[[Any], None] = lambda value: None,
    purpose: Purpose = Purpose.THIS_HOST,
) -> tuple[Variable, Encoder]:
    """Return a value as a `Variable`, and the encoder, which lists the objects in it."""
    encoder = Encoder(own_module, on_reference, purpose)
    chunks, kind = encoder.encode(value), type(value).__qualname__
    if encoder.local_objects and has_sendable_attributes(value):
        return Variable(kind, b""), encoder
    if sum(map(len, chunks)) <= SENT_BYTES_MAX:
        return Variable(kind, b"".join(chunks)), encoder
    from hashlib import blake2b

    digest = blake2b(digest_size=16)
    for chunk in chunks:
        digest.update(chunk)
    return Variable(kind, b"", digest.digest()), encoder


def variable_key(module: str, path: str) -> str:
    """Return the key of an imported module's variable in `Sharing.links`."""
    return f"{module}:{path}"


class ProgramState(Record):
    """Data that a worker needs to get a job in the same state as in its program."""

    module: str
    """Name of the job's module; "" if it is imported by the path of its file."""
    values: dict[str, dict[str, Variable]]
    """Variables of the imported modules, by module ("" is the job's own) and dotted name in it."""
    settings: bytes = b""
    """Encoded settings of the program's process (`engine.mapreduce.loading.process_settings`)."""
    rebuilt: Mapping[str, dict[str, str]] = {}
    """The modules that are rebuilt, with their `__file__` and `__package__`."""
    assignments: Sequence[tuple[str, bytes]] = ()
    """Pairs of a name for error messages and encoded bytes. The first is the header, with
    (`Purpose`, `Sharing`). The others have (home, path, value), all from one `DefinitionEncoder`;
    a home of None marks the job's class."""
    runs_file: bool = False
    """True if the job's file is imported for its effects on libraries, although it is rebuilt."""
    imports: Sequence[str] = ()
    """The other modules that the job refers to."""
    warnings: Sequence[str] = ()

    def write(self, path: str) -> None:
        """Write the state to a file that only its owner can read, since it may hold secrets."""
        with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(encode_state(self))

    def create_modules(self) -> None:
        """Register the rebuilt modules, which are empty so far."""
        for name, attributes in self.rebuilt.items():
            sys.modules[name] = ModuleType(name)
            vars(sys.modules[name]).update(attributes)

    def apply(self, job: ModuleType) -> type[Job] | None:
        """Set the values in this process; `job` is the module of the job's class.

        Returns the class if it was sent. Raises NotForWorkers for a value that cannot be set.
        """
        if self.settings:
            with _setting("the settings of its program"):
                apply_settings(Decoder(job).decode(self.settings))
        purpose, sharing = Purpose.THIS_HOST, Sharing()
        if self.assignments:
            _, header = self.assignments[0]
            with _setting(HEADER_NAME):
                purpose, sharing = Decoder(job).decode(header)
        shared = SharedObjects(sharing)
        _ImportedVariables(job, purpose, shared).set_all(self.values)
        return self._assign_all(Decoder(job, linker=Linker(shared, ASSIGNMENTS_KEY)))

    def _assign_all(self, decoder: Decoder) -> type[Job] | None:
        """Perform the assignments; return the job's class if it is among them."""
        cls = None
        for label, data in self.assignments[1:]:
            with _setting(label):
                home, path, value = decoder.decode(data)
                if isinstance(value, type):
                    _classes.append(value)
                if home is None:
                    cls = value
                else:
                    set_attribute(*_find_owner(home, path), value)
        return cls


class _ImportedVariables:
    """Gives the variables of a worker's imported modules the values of its program."""

    def __init__(self, job: ModuleType, purpose: Purpose, shared: SharedObjects) -> None:
        self._job, self._purpose, self._shared = job, purpose, shared
        self._different: dict[str, LocalObjects] = {}
        """Maps the key of a differing variable to the local objects in the worker's value."""

    def set_all(self, values: dict[str, dict[str, Variable]]) -> None:
        """Set the variables that differ. Raises NotForWorkers."""
        # Compare all variables before setting any, so that new values can share the kept objects.
        changed = {module: self._changed(module, variables) for module, variables in values.items()}
        for module, variables in changed.items():
            skipped_prefixes: tuple[str, ...] = ()
            for path, variable in variables.items():
                if path.startswith(skipped_prefixes):
                    continue
                if not self._set(module, path, variable):
                    _check_optional(path, variable)
                    skipped_prefixes += (f"{path}.",)

    def _changed(self, module: str, variables: dict[str, Variable]) -> dict[str, Variable]:
        """Keep the variables that are equal; return the others, and their attributes."""
        changed = {}
        prefixes: tuple[str, ...] = ()
        for path, fields in variables.items():
            variable = Variable(*fields)  # msgpack has decoded it as a list
            with _setting(path):
                if path.startswith(prefixes) or not self._keep(module, path, variable):
                    changed[path] = variable
                    prefixes += (f"{path}.",)
        return changed

    def _owner(self, module: str, path: str) -> tuple[Any, str]:
        return _find_owner(import_module(module) if module else self._job, path)

    def _keep(self, module: str, path: str, variable: Variable) -> bool:
        """Keep the worker's own value if it can stand for the program's; return whether it can."""
        key = variable_key(module, path)
        value = get_attribute(*self._owner(module, path))
        if value is MISSING:
            return False
        if not variable.has_content and variable.kind == type(value).__qualname__:
            self._shared.adopt(key, [value])
            return True
        if is_namespace(value):
            empty, _ = encode_variable(type(value)(), "")
            if variable.equals(empty):  # the attributes that the job uses follow one by one
                return True
        own, encoder = encode_variable(value, self._job.__name__, purpose=self._purpose)
        if variable.equals(own):
            has_same_sharing = self._shared.adopt(key, encoder.objects.items)
            if has_same_sharing or not variable.data:  # without data, nothing could replace it
                if self._purpose is Purpose.OTHER_HOSTS:
                    _forbid_writes(encoder.objects.items)
                return True
        self._different[key] = encoder.local_objects
        return False

    def _set(self, module: str, path: str, variable: Variable) -> bool:
        """Give a variable the program's value; return False if that is impossible."""
        key = variable_key(module, path)
        with _setting(path):
            # An attribute of a changed variable is compared only now that its owner is set.
            if key not in self._different and self._keep(module, path, variable):
                return True
            if not variable.data:
                return False
            decoder = Decoder(self._job, self._different.get(key), Linker(self._shared, key))
            try:
                with self._shared.undone_on_error():
                    value = decoder.decode(variable.data)
            except LocalObjectMissing:
                return False
            set_attribute(*self._owner(module, path), value)
        return True


def _check_optional(path: str, variable: Variable) -> None:
    """Raise NotForWorkers unless the job can run although this variable could not be set."""
    if variable.digest:
        raise NotForWorkers(
            f"uses {path}, a value of type {variable.kind} and over {SENT_BYTES_MAX >> 20} MB "
            "that its program has set; load it in the job's setup"
        )
    if not variable.is_optional:
        raise not_sendable(path, variable.kind)


def _forbid_writes(objects: list[Any]) -> None:
    """Make the mapped arrays read-only: on this host, their file may not be the program's."""
    regions = Regions()
    for array in filter(is_array, objects):
        region, _ = regions.find(array)
        if region:
            array.flags.writeable = False


def _find_owner(home: Any, path: str) -> tuple[Any, str]:
    """Return the object `a.b` and the name "c" for the path `a.b.c`. Raises LookupError."""
    *outer, last = path.split(".")
    owner = home
    for name in outer:
        owner = get_attribute(owner, name)
        if owner is MISSING:
            raise LookupError(f"{path} is not defined when the file is imported")
    return owner, last


@contextmanager
def _setting(name: str) -> Iterator[None]:
    """Turn any error in the block into NotForWorkers that names this variable."""
    try:
        yield
    except (Exception, SystemExit) as error:  # the user's constructors may raise anything
        raise NotForWorkers(
            f"uses {name}, which workers cannot set as its program has ({type(error).__name__}: "
            f"{error}); create it in the job's setup, or at the top level of a file"
        ) from error


def encode_state(program_state: ProgramState) -> bytes:
    """Return the content of the state file. Equal states have equal bytes."""
    data: bytes = msgpack.packb(list(program_state), unicode_errors="surrogateescape")
    return data


def read_state(path: str) -> ProgramState:
    """Read a file of `ProgramState.write`."""
    with open(path, "rb") as file:
        return ProgramState(*msgpack.unpackb(file.read(), unicode_errors="surrogateescape"))
