"""Definition of a replicated class: the decorators `command` and `query`, the checks of a class,
and importing it by name. Code is never sent over the network: every replica imports the class
itself."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from importlib import import_module, util
from types import FunctionType, ModuleType
from typing import Any

from engine.errors import NotFoundError, UsageError
from engine.python_source import read_python
from engine.replicated.values import UnsupportedValue, ValueCodec, attributes_of, is_own_module

COMMAND, QUERY = "command", "query"
_MARK = "_engine_replicated"
_SUSPENDS = 0x20 | 0x80 | 0x200
"""Bits of `co_flags` that mark a function as a generator, a coroutine or an asynchronous
generator."""

_importing: list[str] = []
"""Name of the class whose module is being imported, if there is one."""


def command[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method that may change the object. Every replica runs it, so it must depend only on
    its arguments and on the object.

    Arguments, results and the attributes of the object may have these types, nested to any depth:

    * None, bool, int, float, complex, str, bytes, `Decimal`, `Fraction`, `UUID`, `date`, `time`,
      `datetime` and `timedelta`;
    * list, tuple, set, frozenset, dict, `deque`, `defaultdict`, `OrderedDict`, `Counter`, and a
      seeded `random.Random`;
    * dataclasses, named tuples, enums and plain objects of classes that the class's module defines
      or imports.

    Values keep their types, with two exceptions: a `bytearray` is sent as bytes, and NumPy's
    integers, floats, bools and strings in arguments become the corresponding Python types.

    An object that is referenced several times is stored only once in a snapshot, and is still
    shared after the snapshot is loaded. In arguments and results it arrives as separate copies,
    unless the copies would exceed the size limit or the value is nested many hundred levels deep.
    No value may contain itself.

    A `datetime` or `time` keeps its zone if that is a `ZoneInfo`, a `datetime.timezone`, a zone of
    pytz, or dateutil's `gettz(NAME)`, `tzutc` or `tzoffset`. A time in any other zone, such as
    `tzlocal` or your own subclass of `tzinfo`, is not supported: convert it with `astimezone`.
    """
    return _mark(method, COMMAND)


def query[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method that only reads the object. Its result is linearizable.

    The leader runs queries in a forked process, on a copy of the object. It keeps the copy up to
    date by running the commands there too. The copy can take as much memory as the object. The
    forked process has the files that your code has opened, but not its threads, nor connections
    that a command has opened.

    A query may take up to a minute. It delays other queries, but no command and no heartbeat. A
    query that never returns is killed within eight seconds after its client has given up.

    A query must not change the object. Reading a missing key of a `defaultdict` is a change (use
    `get`), and so is the first read of a `functools.cached_property` (use `@property`).

    If a change is detected, the call raises MethodFailed. Detection is certain only if the object
    is small, or if the value or the length of one of its attributes has changed. Other queries may
    see an undetected change for a second. Commands, snapshots and backups never see it.
    """
    return _mark(method, QUERY)


def _mark[Method: Callable[..., Any]](method: Method, kind: str) -> Method:
    if not isinstance(method, FunctionType) or method.__code__.co_flags & _SUSPENDS:
        name = getattr(method, "__qualname__", type(method).__name__)
        raise UsageError(
            f"@{kind} needs a plain method without async or yield, and {name} is none."
        )
    if getattr(method, _MARK, kind) != kind:
        raise UsageError(f"{method.__qualname__} is marked as a command and as a query: keep one.")
    setattr(method, _MARK, kind)
    return method


def marked_methods(cls: type) -> dict[str, str]:
    """Return a map from the name of each `@command` or `@query` method of a class to `COMMAND` or
    `QUERY`. A method that overrides a marked one inherits the mark."""
    return {
        name: kind
        for base in reversed(cls.__mro__)
        for name, member in vars(base).items()
        if (kind := getattr(getattr(member, "fget", member), "__dict__", {}).get(_MARK))
    }


class ReplicatedClass:
    """A user's class that has been checked for use as a replicated class, with the codecs for its
    values. `methods` maps each marked method's name to `COMMAND` or `QUERY`. The constructor raises
    UsageError if the class is not valid."""

    def __init__(self, cls: type) -> None:
        if not isinstance(cls, type):
            raise UsageError(f"{cls!r:.60} is not a class: give the class itself, such as Counter.")
        self.cls, self.name, self.codec = cls, cls.__qualname__, ValueCodec(cls.__module__)
        self.checksum_codec = ValueCodec(cls.__module__, is_lossless=False)
        self.argument_codec = ValueCodec(cls.__module__, converts_numpy=True)
        self.methods = marked_methods(cls)
        for name, kind in self.methods.items():
            if not isinstance(getattr(cls, name), FunctionType):
                raise UsageError(f"The {kind} {self.name}.{name} must be a plain method.")
        if COMMAND not in self.methods.values():
            raise UsageError(f"{self.name} has no command: mark a method with @command.")

    def __reduce__(self) -> tuple[object, ...]:
        return ReplicatedClass, (self.cls,)

    def create(self) -> Any:
        """Create an object of the user's class. Raises UsageError if its constructor fails, or if
        its attributes cannot be encoded."""
        try:
            object.__new__(
                self.cls
            )  # fails for subclasses of containers, whose items are no attributes
            with redirect_stdout(sys.stderr):
                instance = self.cls()
        except (Exception, SystemExit) as error:
            raise UsageError(
                f"{self.name}() failed{self.place_of(error)} with {error!r}: a replicated class "
                "is a plain class that can be created without arguments."
            ) from None
        # What only the checksums can encode prevents just snapshots, so that stored logs open.
        if problem := self.state_problem(instance, self.checksum_codec):
            raise UsageError(f"{self.name}() cannot be saved: {problem}.")
        return instance

    def state_problem(self, instance: Any, codec: ValueCodec | None = None) -> str:
        """Return a message that names the first attribute of an object that cannot be encoded; ""
        if all can."""
        for name, value in attributes_of(instance).items():
            try:
                (codec or self.codec).save(value)
            except UnsupportedValue as error:
                return f"self.{name} has {error}"
        return ""

    def place_of(self, error: BaseException) -> str:
        """Return " at FILE:LINE" of the user's code that has raised an exception, or ""."""
        return _place_of(error, self.cls.__module__)

    def import_name(self) -> str:
        """Return the name by which a replica imports the class: `module:Class` or `FILE.py:Class`.
        Raises UsageError unless the class is defined at the top level of a Python file."""
        module = sys.modules[self.cls.__module__]
        path = getattr(module, "__file__", None) or ""
        if self.codec.find("", self.name) is not self.cls or not os.path.isfile(path):
            raise UsageError(
                f"Replicas cannot import {self.name}: define it at the top level of a Python file."
            )
        if module.__package__ and module.__spec__:
            return f"{module.__spec__.name}:{self.name}"
        return f"{os.path.abspath(path)}:{self.name}"


def definition_of(cls: type) -> ReplicatedClass:
    """Check a class that a program passes to `connect` or `Replicas`, and return its
    `ReplicatedClass`. Raises UsageError if it is not valid, or if the call happens while a replica
    imports the class's file."""
    if _importing:
        raise UsageError(
            f"The file of {_importing[-1]} uses the replicas when it is imported, which each of "
            'them does: put that code under `if __name__ == "__main__":`.'
        )
    return ReplicatedClass(cls)


def load_class(name: str) -> ReplicatedClass:
    """Import and check the class `FILE.py:Class` or `module:Class`. Raises NotFoundError or
    UsageError."""
    source, _, path = name.rpartition(":")
    if not source or not path:
        raise UsageError(f"{name!r} names no class: write FILE.py:Class, or module:Class.")
    is_file = source.endswith(".py")
    if is_file and not os.path.isfile(source):
        raise NotFoundError(f"{source}: no such file; name the class as FILE.py:Class.")
    if not is_file and os.getcwd() not in sys.path:  # as with `python -m`
        sys.path.append(os.getcwd())
    module_name = _module_name(source) if is_file else source
    _importing.append(name)
    try:
        with redirect_stdout(sys.stderr):
            module = _import_file(source, module_name) if is_file else import_module(source)
    except UsageError:
        raise
    except (Exception, SystemExit) as error:
        if is_file and isinstance(error, ImportError) and "relative import" in str(error):
            raise UsageError(_package_advice(source, path)) from None
        place = _place_of(error, module_name)
        raise UsageError(
            f"Importing {source} failed{place}: {type(error).__name__}: {error}."
        ) from None
    finally:
        _importing.pop()
    found: Any = module
    for part in path.split("."):
        found = getattr(found, part, None)
    if not isinstance(found, type):
        raise NotFoundError(f"{source} has no class {path}.")
    return ReplicatedClass(found)


def _package_advice(file: str, name: str) -> str:
    root = os.path.dirname(os.path.dirname(os.path.abspath(file)))
    while root != os.sep and os.path.isfile(os.path.join(root, "__init__.py")):
        root = os.path.dirname(root)
    module = os.path.relpath(file, root).removesuffix(".py").replace(os.sep, ".")
    where = "" if root == os.getcwd() else f", in the folder {root}"
    return f"{file} has relative imports: name the class as {module}:{name}{where}."


def _module_name(path: str) -> str:
    """Return the module name under which to import a Python file. It is the file's plain name, by
    which the modules next to it import it, unless another module already has that name."""
    folder, file = os.path.split(os.path.abspath(path))
    if folder not in sys.path:
        sys.path.append(folder)
    name = file.removesuffix(".py")
    try:
        spec = util.find_spec(name) if name.isidentifier() else None
    except ValueError:  # the module has no spec, as `__main__`
        spec = None
    is_free = spec is not None and spec.origin == os.path.join(folder, file)
    return name if is_free else f"engine_class_{name.replace('.', '_')}"


def _import_file(path: str, name: str) -> ModuleType:
    path = os.path.abspath(path)
    if getattr(sys.modules.get(name), "__file__", None) == path:
        return sys.modules[name]
    spec = util.spec_from_file_location(name, path)
    assert spec is not None
    module = sys.modules[name] = util.module_from_spec(spec)
    # Cached bytecode would hide an edit that keeps the size, within a second of the last one.
    exec(compile(read_python(path), path, "exec", dont_inherit=True), vars(module))
    return module


def _place_of(error: BaseException, home: str) -> str:
    place, step = "", error.__traceback__
    while step is not None:
        file = os.path.basename(step.tb_frame.f_code.co_filename)
        if is_own_module(step.tb_frame.f_globals.get("__name__", ""), home) and file[:1] != "<":
            place = f" at {file}:{step.tb_lineno}"
        step = step.tb_next
    return place
