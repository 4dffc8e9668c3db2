"""Loads the user's cluster file: Python code that defines `command(node)`, to start a node, and a
class `Client`."""

from __future__ import annotations

import inspect
import os
import sys
import traceback
from types import ModuleType
from typing import Any

from engine.errors import UsageError
from engine.python_source import read_python
from engine.signatures import signature
from engine.testing.kill_tests.server_chaos.workload import CAS, READ, label_of, value_of

SIGNATURES = {"get": ("key",), "put": ("key", "value"), "cas": ("key", "old", "new")}
MODULE = "cluster_file"
ERROR_CHARS_MAX = 200


class Node:
    """Description of one node, as it is passed to the user's `command` and `Client`. The ports and
    `shared_dir` are the same for all nodes."""

    def __init__(
        self, number: int, host: str, port: int, peer_port: int, folder: str, shared_dir: str
    ) -> None:
        self.number, self.name = number, f"n{number}"
        self.host, self.port, self.peer_port = host, port, peer_port
        self.dir, self.shared_dir = folder, shared_dir
        self.cluster: list[Node] = []
        """The nodes of the cluster, ordered by their numbers, which begin at 1."""

    def __repr__(self) -> str:
        return f"<node {self.name}>"


class WrongUse(BaseException):
    """A mistake in the user's `Client` that no fault can explain. It derives from BaseException so
    that the client's own `except Exception` does not swallow it."""


class ClusterFile:
    """The user's cluster file, loaded as a module. The constructor and `command` raise UsageError
    for a mistake in the file."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._module = sys.modules[MODULE] = ModuleType(MODULE)
        self._module.__file__ = self._real_path = os.path.abspath(path)
        sys.argv = [path]
        # At the end, so that a file named redis.py does not hide the library.
        sys.path.append(os.path.dirname(self._real_path))
        try:
            exec(compile(read_python(path), self._real_path, "exec"), vars(self._module))
        except UsageError:
            raise
        except (Exception, SystemExit) as error:
            raise self._mistake(error, "cannot be loaded") from None
        self._require(getattr(self._module, "command", None), "`def command(node)`", 1)
        self.client_class: Any = getattr(self._module, "Client", None)
        self._require(self.client_class, "a class Client with `def __init__(self, node)`", 1)
        self.has_cas = hasattr(self.client_class, "cas")
        for name, parameters in SIGNATURES.items():
            if name != "cas" or self.has_cas:
                form = f"`def {name}(self, {', '.join(parameters)})` in its class Client"
                self._require(getattr(self.client_class, name, None), form, 1 + len(parameters))

    def command(self, node: Node) -> list[str]:
        """Return the program of a node, with its arguments."""
        try:
            command = self._module.command(node)
        except (Exception, SystemExit) as error:
            raise self._mistake(error, f"has no command for {node.name}") from None
        if isinstance(command, str) and command.strip():
            return ["sh", "-c", command]
        words = command if isinstance(command, list | tuple) else ()
        if words and all(isinstance(word, str | int | float | os.PathLike) for word in words):
            return [*map(str, words)]
        raise UsageError(
            f"command(node) of {self._path} returned {command!r:.{ERROR_CHARS_MAX}}: return a list "
            "of a program and its arguments, or a line for the shell."
        )

    def describe(self, error: BaseException) -> str:
        """Format an exception as one line, followed by the innermost line of the user's file in its
        traceback."""
        lines = [
            line
            for frame, line in traceback.walk_tb(error.__traceback__)
            if frame.f_code.co_filename == self._real_path
        ]
        message = str(error)
        if isinstance(error, SyntaxError) and error.filename == self._real_path and error.lineno:
            lines, message = [error.lineno], error.msg
        if isinstance(error, AttributeError) and isinstance(error.obj, Node):
            message = f"a node has no {error.name}, but {', '.join(vars(error.obj))}"
        if not isinstance(error, WrongUse):
            message = f"{type(error).__name__}: {message}".removesuffix(": ")
        place = f" ({self._path}:{lines[-1]})" if lines else ""
        return " ".join(message.split())[:ERROR_CHARS_MAX] + place

    def _mistake(self, error: BaseException, problem: str) -> UsageError:
        return UsageError(f"{self._path} {problem}: {self.describe(error)}.")

    def _require(self, function: Any, form: str, argument_count: int) -> None:
        if inspect.iscoroutinefunction(function):
            raise UsageError(
                f"{self._path} has `async def {function.__name__}`: write a plain function, which "
                "calls run_until_complete of an event loop."
            )
        try:
            signature(function).bind(*range(argument_count))
        except TypeError, ValueError:
            raise UsageError(f"{self._path} needs {form}: add or correct it.") from None


def execute(client: Any, kind: str, key: str, argument: Any) -> object:
    """Call `get`, `put` or `cas` of the user's client, and return the result for the history.
    Raises WrongUse for a result of the wrong type, and passes on the client's exceptions."""
    if kind == READ:
        value = client.get(key)
        if isinstance(value, str):
            value = value.encode(errors="replace")
        if not isinstance(value, bytes | bytearray | None):
            raise WrongUse(f"get returned {value!r:.60} instead of a text, bytes or None")
        return None if value is None else label_of(bytes(value))
    if kind == CAS:
        result = client.cas(key, *(value_of(label).decode() for label in argument))
        if result not in (True, False):
            raise WrongUse(f"cas returned {result!r:.60} instead of True or False")
        return bool(result)
    if client.put(key, value_of(argument).decode()) is False:
        raise RuntimeError("put returned False")
    return None


def looks_like_mistake(error: BaseException) -> bool:
    """Return whether an exception suggests a bug in the user's client, such as a NameError.

    Errors that mention `NoneType` do not count, because a reply during a fault may be None.
    """
    is_about_code = isinstance(error, NameError | ImportError | AttributeError | TypeError)
    return is_about_code and "NoneType" not in str(error)
