"""Program state: the code and the values with which a worker gets a job as its program has it.

A module of the user reaches a worker in one of two ways, which `capture` chooses:

* It is *imported*. The worker then has the values of its top level, without those that the program
  has set since, such as `MyJob.least = 3`. So it encodes its own value of each variable that the
  job uses. If the bytes are equal, it keeps its own object, so `x is MISSING` still holds; else it
  sets the program's value. Objects that cannot be sent, such as open files, stay its own.
* It is *rebuilt*, as a notebook is: the worker fills an empty module with the functions, classes
  and values that the job uses. All of them must be sent.

While the job runs, `.job/state` in the output directory has the msgpack of a `ProgramState`.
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
from engine.mapreduce.loading.object_codec import (
    Decoder,
    Encoder,
    LocalObjectMissing,
    LocalObjects,
)
from engine.mapreduce.loading.process_settings import apply_settings
from engine.mapreduce.request import NotForWorkers
from engine.record import Record

SENT_BYTES_MAX = 64 << 20
"""A larger value of an imported module is not sent; the worker must create an equal one."""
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
    """Empty if it is too large, or if its attributes follow one by one."""
    digest: bytes = b""
    """In place of data that is too large."""
    is_lazy: bool = False
    """True if it cannot be sent, and the job's code creates it when it needs it."""


def encode_variable(
    value: Any, own_module: str, on_reference: Callable[[Any], None] = lambda value: None
) -> tuple[Variable, LocalObjects]:
    """Return a value as a `Variable`, and the objects in it that cannot be sent."""
    encoder = Encoder(own_module, on_reference)
    chunks, found = encoder.encode(value), Variable(type(value).__qualname__, b"")
    if encoder.local_objects and has_sendable_attributes(value):
        return found, encoder.local_objects
    if sum(map(len, chunks)) <= SENT_BYTES_MAX:
        return found._replace(data=b"".join(chunks)), encoder.local_objects
    from hashlib import blake2b

    digest = blake2b(digest_size=16)
    for chunk in chunks:
        digest.update(chunk)
    return found._replace(digest=digest.digest()), encoder.local_objects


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
    """Names for messages, and (module or dict, dotted name, value) from one `DefinitionEncoder`.
    The module of the job's class itself is None."""
    runs_file: bool = False
    """True if the job's file is imported for its effects on libraries, although it is rebuilt."""
    imports: Sequence[str] = ()
    """The other modules that the job refers to."""
    warnings: Sequence[str] = ()

    def write(self, path: str) -> None:
        """Write the values for the workers of a job, which may be secrets."""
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
        for module, values in self.values.items():
            left_out: tuple[str, ...] = ()
            for path, fields in values.items():
                variable = Variable(*fields)
                if path.startswith(left_out) or _set_variable(job, module, path, variable):
                    continue
                if variable.digest:
                    raise NotForWorkers(
                        f"uses {path}, a value of type {variable.kind} and over "
                        f"{SENT_BYTES_MAX >> 20} MB that its program has set; load it in the "
                        "job's setup"
                    )
                if not variable.is_lazy:
                    raise not_sendable(path, variable.kind)
                left_out += (f"{path}.",)
        decoder, cls = Decoder(job), None
        for label, data in self.assignments:
            with _setting(label):
                owner, path, value = decoder.decode(data)
                _classes.extend([value] if isinstance(value, type) else ())
                if owner is None:
                    cls = value
                else:
                    set_attribute(*_find_owner(owner, path), value)
        return cls


def _set_variable(job: ModuleType, module: str, path: str, variable: Variable) -> bool:
    """Give a variable of an imported module the program's value; return whether it has that."""
    with _setting(path):
        owner, name = _find_owner(import_module(module) if module else job, path)
        local_objects: LocalObjects = {}
        if (here := get_attribute(owner, name)) is not MISSING:
            if variable[:3] == (type(here).__qualname__, b"", b""):
                return True
            own, local_objects = encode_variable(here, job.__name__)
            is_same = [own[:3]]
            if is_namespace(here):
                is_same.append(encode_variable(type(here)(), "")[0][:3])
            if variable[:3] in is_same:
                return True
        if not variable.data:
            return False
        try:
            set_attribute(owner, name, Decoder(job, local_objects).decode(variable.data))
        except LocalObjectMissing:
            return False
    return True


def _find_owner(found: Any, path: str) -> tuple[Any, str]:
    """Return the object that has the attribute or closure variable `path`, and its last name."""
    *outer, last = path.split(".")
    for name in outer:
        if (found := get_attribute(found, name)) is MISSING:
            raise LookupError(f"{path} is not defined when the file is imported")
    return found, last


@contextmanager
def _setting(name: str) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:  # the user's constructors may raise anything
        raise NotForWorkers(
            f"uses {name}, which workers cannot set as its program has ({type(error).__name__}: "
            f"{error}); create it in the job's setup, or at the top level of a file"
        ) from error


def encode_state(program_state: ProgramState) -> bytes:
    """Return the content of the file; equal for equal values."""
    data: bytes = msgpack.packb(list(program_state), unicode_errors="surrogateescape")
    return data


def read_state(path: str) -> ProgramState:
    """Read a file of `ProgramState.write`."""
    with open(path, "rb") as file:
        return ProgramState(*msgpack.unpackb(file.read(), unicode_errors="surrogateescape"))
