"""Loads the user's cluster file: Python code that defines `command(node)`, to start a node, and a
class `Client`. It may also define roles, and the functions `setup(nodes)` and `check(nodes)`."""

from __future__ import annotations

import inspect
import os
import re
import sys
import traceback
from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from engine.errors import UsageError
from engine.python_source import read_python
from engine.record import Record
from engine.signatures import signature
from engine.testing.kill_tests.server_chaos.workload import CAS, READ, label_of, value_of

KEY_METHODS = {"get": ("key",), "put": ("key", "value")}
CAS_METHOD = {"cas": ("key", "old", "new")}
JOB_METHODS = {"submit": ("job",), "finished": ()}
HOOKS = SETUP, CHECK = "setup", "check"
WORKER = "worker"
NODES_MAX = 7
MODULE = "cluster_file"
"""Name of the file's module if its own name is that of another module, such as `redis`."""
ERROR_CHARS_MAX = 200


class Outline(Record):
    """Summary of a user's file, for the process of the test, which does not load it."""

    has_jobs: bool = False
    has_cas: bool = False
    hooks: tuple[str, ...] = ()
    roles: Mapping[str, int] = {}
    """The number of nodes of each role; empty if all nodes are alike."""
    faulty_roles: tuple[str, ...] = ()


class Node:
    """Description of one node, as it is passed to the user's `command` and `Client`. The ports and
    `shared_dir` are the same for all nodes."""

    def __init__(
        self,
        number: int,
        name: str,
        role: str,
        host: str,
        ports: tuple[int, int],
        folder: str,
        shared_dir: str,
    ) -> None:
        self.number, self.name, self.role = number, name, role
        self.host, (self.port, self.peer_port) = host, ports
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
        self._real_path = os.path.abspath(path)
        sys.argv = [path]
        # At the end, so that a file named redis.py does not hide the library.
        sys.path.append(os.path.dirname(self._real_path))
        # Libraries for jobs name a task after its module, which the workers import by this name.
        name = os.path.basename(path).removesuffix(".py")
        spec = find_spec(name) if name.isidentifier() and name not in sys.modules else None
        name = name if spec and spec.origin == self._real_path else MODULE
        self._module = sys.modules[name] = ModuleType(name)
        self._module.__file__ = self._real_path
        try:
            exec(compile(read_python(path), self._real_path, "exec"), vars(self._module))
        except UsageError:
            raise
        except (Exception, SystemExit) as error:
            raise self._mistake(error, "cannot be loaded") from None
        self._require(getattr(self._module, "command", None), "`def command(node)`", 1)
        self.client_class: Any = getattr(self._module, "Client", None)
        self._require(self.client_class, "a class Client with `def __init__(self, node)`", 1)
        names = set(dir(self.client_class))
        has_jobs = not names.isdisjoint(JOB_METHODS) and not names.issuperset(KEY_METHODS)
        has_jobs |= names.issuperset(JOB_METHODS)
        has_cas = not has_jobs and "cas" in names
        methods = JOB_METHODS if has_jobs else KEY_METHODS | (CAS_METHOD if has_cas else {})
        for name, parameters in methods.items():
            form = f"`def {name}({', '.join(('self', *parameters))})` in its class Client"
            self._require(getattr(self.client_class, name, None), form, 1 + len(parameters))
        self.outline = Outline(has_jobs, has_cas, self._hooks())
        if has_jobs:
            self._read_roles()

    def call_hook(self, name: str, nodes: list[Node]) -> None:
        """Call `setup` or `check`, and raise an exception if it fails."""
        result = getattr(self._module, name)(nodes)
        if name == CHECK and result not in (None, True, False):
            raise WrongUse(f"check returned {result!r:.60} instead of None, True or False")
        if name == CHECK and result is not None and not result:
            raise AssertionError("it returned False")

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

    def _hooks(self) -> tuple[str, ...]:
        hooks = tuple(name for name in HOOKS if callable(getattr(self._module, name, None)))
        for name in hooks:
            if [*signature(function := getattr(self._module, name)).parameters][:1] != ["nodes"]:
                raise UsageError(
                    f"engine calls `{name}` of {self._path} with the list of nodes: write exactly "
                    f"`def {name}(nodes)`, or rename it if it has another purpose."
                )
            self._require(function, f"`def {name}(nodes)`", 1)
        return hooks

    def _read_roles(self) -> None:
        names = {name.upper(): name for name in vars(self._module)}
        for wanted in "ROLES", "FAULTY_ROLES":
            close = get_close_matches(wanted, names, cutoff=0.85)
            if close and not hasattr(self._module, wanted):
                raise UsageError(
                    f"{self._path} has {names[close[0]]}, but no {wanted}: correct that name, or "
                    "choose a different one if it has another purpose."
                )
        roles = getattr(self._module, "ROLES", {})
        faulty = getattr(self._module, "FAULTY_ROLES", [WORKER] if roles else [])
        if roles != {} and not (
            isinstance(roles, dict)
            and WORKER in roles
            and all(re.fullmatch("(?!shared$|clients$)[a-z][a-z_-]*", str(one)) for one in roles)
            and all(isinstance(count, int) and count > 0 for count in roles.values())
            and sum(roles.values()) <= NODES_MAX
        ):
            raise UsageError(
                f"ROLES of {self._path} is {roles!r:.{ERROR_CHARS_MAX}}: give the number of nodes "
                f'for "worker" and for each other role in small letters, at most {NODES_MAX} in '
                'all, as in {"broker": 1, "worker": 2}.'
            )
        is_list = isinstance(faulty, list | tuple | set) and bool(faulty) == bool(roles)
        if not is_list or any(str(role) not in roles for role in faulty):
            raise UsageError(
                f"FAULTY_ROLES of {self._path} is {faulty!r:.{ERROR_CHARS_MAX}}: list some of the "
                'roles in ROLES, as in ["worker", "broker"].'
            )
        in_order = tuple(role for role in roles if role in faulty)
        self.outline = self.outline._replace(roles=roles, faulty_roles=in_order)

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


def execute_for_jobs(client: Any, kind: str, job: str, _: object) -> list[str] | None:
    """Call `submit` or `finished` of the user's client, as `execute` does for keys."""
    if kind != READ:
        if client.submit(job) is False:
            raise RuntimeError("submit returned False")
        return None
    listed = client.finished()
    if isinstance(listed, Iterable) and not isinstance(listed, str | bytes | Mapping):
        jobs = [one.decode(errors="replace") if isinstance(one, bytes) else one for one in listed]
        if all(isinstance(one, str) for one in jobs):
            return jobs
        listed = jobs
    raise WrongUse(f"finished returned {listed!r:.60} instead of a list of texts or bytes")


def looks_like_mistake(error: BaseException) -> bool:
    """Return whether an exception suggests a bug in the user's client, such as a NameError.

    Errors that mention `NoneType` do not count, because a reply during a fault may be None.
    """
    is_about_code = isinstance(error, NameError | ImportError | AttributeError | TypeError)
    return is_about_code and "NoneType" not in str(error)
