"""Keeps a worker that imports the user's files from repeating what the program has done.

What the top level prints, or appends to a text file, is dropped. Any other change outside the
process stops the import before it happens. Python's audit events show most of them. SQLite is
read-only meanwhile, and `_WRITERS` has functions of other libraries that cause no such event.

A thread or fork that runs the user's code may change anything later, so its start stops the import
too, if the job can then run in its program. Otherwise it only causes a notice, since it may be
harmless.

This guards against mistakes, and is no sandbox.
"""

from __future__ import annotations

import builtins
import fcntl
import io
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial, wraps
from threading import Thread
from types import CodeType, FrameType
from typing import Any, NoReturn

from engine.mapreduce.loading.code_references import nested_code
from engine.mapreduce.loading.job_errors import user_location
from engine.mapreduce.loading.job_sources import is_user_file
from engine.mapreduce.request import NotForWorkers
from engine.runtime.system import path_of
from engine.terminal import print_notice

_CHANGES = {
    **dict.fromkeys(("os.remove", "os.rmdir"), "delete"),
    **dict.fromkeys(("os.chmod", "os.chown", "os.utime"), "change"),
}
"""Events whose arguments begin with an existing path, and end with the descriptor of its folder."""
_CREATIONS = {"os.mkdir": 0, "os.link": 1, "os.symlink": 1}
"""Events that create a file, with the index of its path among the arguments."""
_COMMANDS = ("os.system", "os.exec", "os.posix_spawn", "subprocess.Popen")
_POOL_MODULES = ("concurrent.futures.thread", "multiprocessing.pool")
_HTTP_WRITES = (b"POST ", b"PUT ", b"PATCH ", b"DELETE ")
_WRITERS = {
    "duckdb": r"(write|to)_(csv|parquet)",
    "engine.kv": r"put\w*|delete\w*|append|add|txn",
    "pandas": r"to_(feather|hdf|orc|parquet)",
    "polars": r"(sink|write)_\w+",
    "pyarrow": r"write_\w+",
    "redis": r"[hm]?set(ex)?|delete|h?incr\w*|[lr]push|[sxz]add|publish|flush(all|db)",
    "torch": r"save",
}
"""The names of functions that write, by their package."""


class _Stopped(BaseException):
    """Ends an import, also inside `except Exception`."""


class ImportGuard:
    """Context for the imports of a worker. Raises NotForWorkers at its end if it has stopped one.

    `is_private` returns whether a path is of no concern to the program.
    """

    def __init__(self, is_private: Callable[[str], bool], *, can_run_inline: bool) -> None:
        self._is_private = is_private
        self._can_run_inline = can_run_inline
        self._is_active = False
        self._cause = ""
        self._notices: list[str] = []
        """Printed at the end, since output is dropped until then."""
        self._has_read_only_database = False
        self._temporary: list[str] = []
        """The paths that `tempfile` has created."""
        self._names: set[str] = set()
        """The names in the user's files."""
        self._appended = ""
        """The text file that `open` is opening for appends."""
        self._undo = ExitStack()

    def __enter__(self) -> None:
        for stream in {sys.stdout, sys.stderr} - {None}:
            self._drop_writes(stream)
        for module in (builtins, io):
            self._replace(module, "open", self._open)
        self._replace(Thread, "start", self._start_thread)
        with suppress(ImportError):  # a Python without SQLite
            import sqlite3

            for module in (sqlite3, sqlite3.dbapi2):
                self._replace(module, "connect", self._connect)
        self._undo.callback(_restore_profiler, sys.getprofile())
        self._is_active = True
        sys.addaudithook(self._on_event)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._is_active = False
        self._undo.close()
        if error and self._has_read_only_database and "readonly database" in str(error):
            place = user_location(error.__context__ or error)
            self._cause = self._cause or _explain(place, "write to a database")
        if self._cause:
            raise NotForWorkers(self._cause) from None
        for notice in dict.fromkeys(self._notices):
            print_notice(notice)

    def _stop(self, action: str) -> NoReturn:
        self._cause = self._cause or _explain(_user_line(), action)
        raise _Stopped

    # --- functions that work differently during the import ---

    def _replace(self, owner: Any, name: str, guarded: Callable[..., Any]) -> None:
        """Let calls from the user's top level go to `guarded`, which gets the original first."""
        original = getattr(owner, name)

        @wraps(original)
        def call(*arguments: Any, **keywords: Any) -> Any:
            if self._is_active and _is_in_user_import():
                return guarded(original, *arguments, **keywords)
            return original(*arguments, **keywords)

        # Like a compiled original, a `staticmethod` is not bound as the attribute of a class.
        setattr(owner, name, call if isinstance(owner, type) else staticmethod(call))
        self._undo.callback(setattr, owner, name, original)

    def _drop_writes(self, stream: Any) -> None:
        self._replace(stream, "write", lambda write, text: len(text))

    def _open(self, original: Any, file: Any, mode: str = "r", *more: Any, **keywords: Any) -> Any:
        if "a" not in mode or "b" in mode or isinstance(file, int) or not os.path.isfile(file):
            return original(file, mode, *more, **keywords)
        self._appended = _resolve(file)
        try:
            stream = original(file, mode, *more, **keywords)
        finally:
            self._appended = ""
        stream.reconfigure(line_buffering=True)  # so that the lines of workers do not mix
        self._drop_writes(stream)
        return stream

    def _connect(self, original: Any, *arguments: Any, **keywords: Any) -> Any:
        import sqlite3

        def allow_writes() -> None:
            with suppress(sqlite3.ProgrammingError):  # it is closed
                connection.execute("pragma query_only = off")

        connection = original(*arguments, **keywords)
        path = sqlite3.Cursor(connection).execute("pragma database_list").fetchall()[0][2]
        if path and not self._may_change(path):
            connection.execute("pragma query_only = on")
            self._has_read_only_database = True
            self._undo.callback(allow_writes)
        return connection

    def _start_thread(self, original: Any, thread: Thread) -> None:
        if _runs_user_code(thread):
            self._on_start("a thread")
        original(thread)

    # --- audit events ---

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_active:
            return
        if event == "exec" and is_user_file(arguments[0].co_filename):
            self._watch_writers(arguments[0])
        elif event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
            self._temporary.append(_resolve(arguments[0]))
        elif event in _COMMANDS and _is_in_user_import() and _is_command_of_user():
            self._stop("run a command")
        elif _is_sent_change(event, arguments) and _is_in_user_import():
            self._stop("send data to a server")
        elif event == "os.fork" and _is_in_user_import():
            self._on_start("a process")
        for verb, path in _file_changes(event, arguments):
            if verb == "lock" and not self._can_run_inline:
                continue  # a lock that is released again is no reason to refuse the job
            if not self._may_change(path) and _is_in_user_import():
                self._stop(f"{verb} {path}")

    def _on_start(self, what: str) -> None:
        if self._can_run_inline:
            self._stop(f"start {what}")
        self._notices.append(f"{_user_line()} starts {what} again in a worker that imports it.")

    def _may_change(self, path: str) -> bool:
        is_device = path.startswith(("/dev/", "/proc/")) and not path.startswith("/dev/shm/")
        is_cache = "/__pycache__" in path or "/.cache/" in path
        is_own = path == self._appended or path.startswith(tuple(self._temporary))
        return is_device or is_cache or is_own or self._is_private(path)

    def _watch_writers(self, module: CodeType) -> None:
        """Check every call from now on, which is slow, if the user's files name a writer."""
        self._names.update(name for code in nested_code(module) for name in code.co_names)
        for package, pattern in _WRITERS.items():
            is_imported = any(name.startswith(package) for name in self._names)
            if is_imported and any(re.fullmatch(pattern, name) for name in self._names):
                sys.setprofile(self._on_call)

    def _on_call(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "call":
            name, module = frame.f_code.co_name, frame.f_globals.get("__name__")
        elif event == "c_call":
            name, module = function.__name__, function.__module__
        else:
            return
        if name in self._names and _is_writer(str(module), name) and _is_in_user_import():
            self._stop(f"call {name}")


def _restore_profiler(profiler: Any) -> None:
    """Set the profiler again. That of `cProfile` is no function, and installs itself."""
    if sys.getprofile() is not profiler:
        if hasattr(profiler, "enable"):
            profiler.enable()
        else:
            sys.setprofile(profiler)


def _explain(place: str, action: str) -> str:
    """Return the cause of a `NotForWorkers` for an effect of the line at `place`."""
    return (
        f"would make workers import your files, and {place} would {action} again; move that into "
        'the job\'s setup if the job needs it, or else under `if __name__ == "__main__":`'
    )


def _user_line() -> str:
    """Return the innermost line of the user's code that is running, as in "job.py, line 3"."""
    frame = next(frame for frame in _frames() if is_user_file(frame.f_code.co_filename))
    return f"{frame.f_code.co_filename}, line {frame.f_lineno}"


def _runs_user_code(thread: Thread) -> bool:
    """Return whether a thread has the user's code as its target, its `run` or a timer's call."""
    for name in ("_target", "run", "function"):
        target: Any = getattr(thread, name, None)
        function = target.func if isinstance(target, partial) else target
        if hasattr(function, "__code__") and is_user_file(function.__code__.co_filename):
            return True
    return False


def _is_writer(module: str, name: str) -> bool:
    return any(
        module.lstrip("_").startswith(package) and re.fullmatch(pattern, name)
        for package, pattern in _WRITERS.items()
    )


def _file_changes(event: str, arguments: tuple[Any, ...]) -> Iterator[tuple[str, str]]:
    """Yield a verb and a path for each file that the call of an audit event would change."""
    if event == "open":
        if arguments[2] & (os.O_WRONLY | os.O_RDWR) and not isinstance(arguments[0], int):
            yield "write", _resolve(arguments[0])
    elif event == "os.truncate" and not isinstance(arguments[0], int):
        yield "write", _resolve(arguments[0])
    elif event in ("fcntl.flock", "fcntl.lockf") and arguments[1] & fcntl.LOCK_EX:
        yield "lock", _resolve(arguments[0])  # it would wait forever if the program has the lock
    elif event == "os.rename":
        yield "move", _resolve(arguments[0], arguments[2])
        yield "replace", _resolve(arguments[1], arguments[3])
    elif event in _CHANGES:
        path = _resolve(arguments[0], arguments[-1])
        if os.path.lexists(path):
            yield _CHANGES[event], path
    elif event in _CREATIONS:
        path = _resolve(arguments[_CREATIONS[event]], arguments[-1])
        if not os.path.lexists(path):
            yield "create", path


def _resolve(path: Any, folder: int = -1) -> str:
    """Return the absolute path of a descriptor, or of a name in the folder with that descriptor."""
    if isinstance(path, int):
        return path_of(path)
    parent, name = os.path.split(os.path.normpath(os.fsdecode(path)))
    if folder >= 0:
        parent = os.path.join(path_of(folder), parent)
    return os.path.join(os.path.realpath(parent), name)


def _is_sent_change(event: str, arguments: tuple[Any, ...]) -> bool:
    if event == "http.client.send":
        return isinstance(arguments[1], bytes) and arguments[1].startswith(_HTTP_WRITES)
    return event == "smtplib.send"


def _frames() -> Iterator[FrameType]:
    """Yield the frames of the calls that led to this module, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals is not globals():
            yield frame
        frame = frame.f_back


def _is_in_user_import() -> bool:
    """Return whether the top level of a user's file has caused the current call.

    What a library does during its own import, and what `tempfile` does, is not the user's effect.
    A user's function in a pool of threads counts, since only the top level can have submitted it.
    """
    has_user_code = False
    for frame in _frames():
        module, path = frame.f_globals.get("__name__"), frame.f_code.co_filename
        if module in ("tempfile", "importlib._bootstrap"):
            return False
        if module in _POOL_MODULES and has_user_code:
            return True
        if frame.f_code.co_name == "<module>" and not path.startswith("<"):
            return is_user_file(path) and module != "__main__"
        has_user_code = has_user_code or is_user_file(path)
    return False


def _is_command_of_user() -> bool:
    """Return whether the user's own code starts a command, other than a filter that it keeps.

    Libraries run commands to inspect the system. `Popen` with a pipe as stdin opens a connection.
    """
    is_filter = False
    for frame in _frames():
        if frame.f_globals.get("__name__") not in ("os", "subprocess"):
            return is_user_file(frame.f_code.co_filename) and not is_filter
        is_filter = frame.f_locals.get("p2cwrite", -1) != -1
    return False
