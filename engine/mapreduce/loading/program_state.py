"""The code and values that a program sends to workers which are new processes, and how a worker
applies them.

Each of the user's modules reaches a worker in one of two ways, which `capture` chooses:

* The worker *imports* it. An import lacks what the program has set later, such as
  `MyJob.least = 3`. So the worker encodes its own value of each variable that the job uses, and
  compares the bytes with the program's. If they differ, it sets the program's value. If they are
  equal, it keeps its own object, so that a test like `x is MISSING` still works. It also keeps its
  own instances of objects that cannot be sent, such as open files.
* The worker *rebuilds* it, as it must for a notebook. It creates an empty module, and fills that
  with the functions, classes and values that the job uses. All of these must be sendable.

`collector` defines the terms *home*, *path*, *optional* and *lazy*. While the job runs, the
`ProgramState` is stored as msgpack in `.job/state` in the output directory.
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
"""Size limit for sending one variable of a module that workers import. Of a larger value only a
hash is sent, and the worker's own import must create an equal value."""
HEADER_NAME = "objects that its variables share"
"""The name that error messages use for the header, the first item of `ProgramState.assignments`."""
ASSIGNMENTS_KEY = HEADER_NAME
"""Key in `Sharing.links` for the objects of all `ProgramState.assignments`. It cannot collide with
the key of a variable, which always has a colon."""
_classes: list[type] = []
"""References to the classes that this worker has decoded. They keep a dataclass from being
garbage-collected if no variable holds it, but the job's input refers to it by name."""


def not_sendable(name: str, kind: str) -> NotForWorkers:
    """Return the error for a variable whose value, of type `kind`, cannot be sent to workers."""
    return NotForWorkers(
        f"uses {name}, whose object of type {kind} cannot be sent to workers; create it in the "
        "job's setup or __init__"
    )


class Variable(Record):
    """The program's value of one variable, in a module that workers import themselves."""

    kind: str
    """Qualified name of the value's type."""
    data: bytes
    """The encoded value. It is empty if the value is too large, or if its attributes are sent as
    separate variables instead."""
    digest: bytes = b""
    """Hash of the encoded value, if that is too large to send."""
    is_optional: bool = False
    """True if the job may run even though a worker cannot set this variable, because the job may
    never read it, or initializes it on first use."""

    @property
    def has_content(self) -> bool:
        """Return whether the encoded value or its hash is present, so that a worker can compare its
        own value with it."""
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
    """Encode a value as a `Variable`. Also return the encoder, from which the caller can read which
    objects the value contains, and which of them could not be sent."""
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
    """Return the key `module:path`, which identifies a variable of an imported module in
    `Sharing.links`."""
    return f"{module}:{path}"


class ProgramState(Record):
    """The code, variables and settings that a program sends to a worker which is a new process, so
    that the job behaves there as it would in the program."""

    module: str
    """Name of the job's module, or "" if the worker imports that module by the path of its file."""
    values: dict[str, dict[str, Variable]]
    """The variables of the modules that the worker imports, by module name and then by dotted name,
    such as `Count.least`. The name "" stands for the job's own module."""
    settings: bytes = b""
    """Encoded settings of the program's process (`engine.mapreduce.loading.process_settings`)."""
    rebuilt: Mapping[str, dict[str, str]] = {}
    """The modules that the worker creates empty instead of importing them. Maps each name to the
    module's `__file__` and `__package__`."""
    assignments: Sequence[tuple[str, bytes]] = ()
    """The variables that the worker always sets, each as (name for error messages, encoded bytes).

    The first item is a header, whose bytes decode to (`Purpose`, `Sharing`). Each other item
    decodes to (module or dict, dotted name, value), where None instead of a module marks the job's
    class. One `DefinitionEncoder` has written them all, so they must be decoded in order.
    """
    runs_file: bool = False
    """True if the worker must also import the job's script, although the script's contents are sent
    to it. That is necessary if the script's top level configures libraries."""
    imports: Sequence[str] = ()
    """Names of the modules that the job refers to and that workers import, as opposed to rebuilding
    them."""

    def write(self, path: str) -> None:
        """Write the state to a file that only its owner can read, since it may hold secrets."""
        with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(encode_state(self))

    def create_modules(self) -> None:
        """Put an empty module into `sys.modules` for each module that the worker rebuilds instead
        of importing it. `apply` fills them later."""
        for name, attributes in self.rebuilt.items():
            sys.modules[name] = ModuleType(name)
            vars(sys.modules[name]).update(attributes)

    def apply(self, job: ModuleType) -> type[Job] | None:
        """Give this worker the program's settings and variables. `job` is the module of the job's
        class.

        Returns the job's class if the program has sent it, or None if the worker must look it up in
        `job`. Raises NotForWorkers if a variable cannot be set.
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
        """Decode each item of `assignments`, and set the variable that it names. Return the job's
        class if it is one of the items, and otherwise None."""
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
    """Updates the modules that a worker has imported, so that their variables have the same values
    as in the user's program."""

    def __init__(self, job: ModuleType, purpose: Purpose, shared: SharedObjects) -> None:
        self._job, self._purpose, self._shared = job, purpose, shared
        self._different: dict[str, LocalObjects] = {}
        """Has an entry for each variable whose value in the worker differs from the program's. The
        entry lists the unsendable objects in the worker's value, such as open files, which the new
        value reuses."""

    def set_all(self, values: dict[str, dict[str, Variable]]) -> None:
        """Give each variable the program's value, unless the worker's own value is already equal.
        Raises NotForWorkers if a required variable cannot be set."""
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
        """Return those `variables` of a module whose value in this worker differs from the
        program's, together with all variables that are attributes of them."""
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
        """Return whether a worker can keep the value that its own import has given to a variable,
        because it equals the program's (`variable`). If the program could send neither the value
        nor its hash, having the same type is enough.

        If the value is kept, variables that share objects with it in the program will share them
        with the worker's value.
        """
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
    """Raise NotForWorkers for a variable that the worker could not set to the program's value.

    No error is raised if the job can run without it (`variable.is_optional`), except when the
    reason is that the value was too large to send.
    """
    if variable.digest:
        raise NotForWorkers(
            f"uses {path}, a value of type {variable.kind} and over {SENT_BYTES_MAX >> 20} MB "
            "that its program has set; load it in the job's setup"
        )
    if not variable.is_optional:
        raise not_sendable(path, variable.kind)


def _forbid_writes(objects: list[Any]) -> None:
    """Make the memory-mapped arrays among `objects` read-only. On another host the mapped file may
    not be the one that the program sees, so writes to it could be lost."""
    regions = Regions()
    for array in filter(is_array, objects):
        region, _ = regions.find(array)
        if region:
            array.flags.writeable = False


def _find_owner(home: Any, path: str) -> tuple[Any, str]:
    """Follow a dotted path from `home` up to its last name. For `a.b.c`, return the object
    `home.a.b` and the name "c". Raises LookupError if that object does not exist."""
    *outer, last = path.split(".")
    owner = home
    for name in outer:
        owner = get_attribute(owner, name)
        if owner is MISSING:
            raise LookupError(f"{path} is not defined when the file is imported")
    return owner, last


@contextmanager
def _setting(name: str) -> Iterator[None]:
    """Convert any exception in the `with` block to a NotForWorkers error which says that workers
    cannot set the variable `name`."""
    try:
        yield
    except (Exception, SystemExit) as error:  # the user's constructors may raise anything
        raise NotForWorkers(
            f"uses {name}, which workers cannot set as its program has ({type(error).__name__}: "
            f"{error}); create it in the job's setup, or at the top level of a file"
        ) from error


def encode_state(program_state: ProgramState) -> bytes:
    """Encode a `ProgramState` as the bytes of the file that workers read. Equal states have equal
    bytes."""
    data: bytes = msgpack.packb(list(program_state), unicode_errors="surrogateescape")
    return data


def read_state(path: str) -> ProgramState:
    """Read the `ProgramState` that `ProgramState.write` has saved at `path`."""
    with open(path, "rb") as file:
        return ProgramState(*msgpack.unpackb(file.read(), unicode_errors="surrogateescape"))
