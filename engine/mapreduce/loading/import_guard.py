"""Keeps a worker that imports the user's files from repeating the side effects of their top level.

Text that the top level prints, or appends to a text file, is dropped. Any other change outside the
process, such as deleting a file, aborts the import before the change is made. Most changes are
detected through Python's audit events. SQLite databases are read-only during the import, and
`_WRITERS` lists the functions of other libraries that write without an audit event.

A thread or forked process that runs the user's code could change anything later. Starting one
therefore aborts the import too, provided that the job can fall back to running in the user's
program. If the job cannot fall back, each worker starts it again, since the job may need it.

This protects against mistakes. It is not a sandbox.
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

_CHANGES = {
    **dict.fromkeys(("os.remove", "os.rmdir"), "delete"),
    **dict.fromkeys(("os.chmod", "os.chown", "os.utime"), "change"),
}
"""The audit events that delete or change an existing file, each with a verb for messages. Their
first argument is the path, and their last argument is `dir_fd`."""
_CREATIONS = {"os.mkdir": 0, "os.link": 1, "os.symlink": 1}
"""The audit events that create a folder or a link, each with the index of the argument that holds
the new path."""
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
"""For each package, a pattern for the names of its functions that write data without causing an
audit event."""


class _Stopped(BaseException):
    """Aborts the import of a user's file. It derives from `BaseException`, so that `except
    Exception` in that file does not catch it."""


class ImportGuard:
    """Context manager under which a worker imports the user's files without repeating their side
    effects.

    If it had to abort an import, it raises NotForWorkers on exit. `is_private(path)` returns True
    for files that the import may change, because the user's program does not see them.
    """

    def __init__(self, is_private: Callable[[str], bool], *, can_run_inline: bool) -> None:
        self._is_private = is_private
        self._can_run_inline = can_run_inline
        self._is_active = False
        self._cause = ""
        self._has_read_only_database = False
        self._temporary: list[str] = []
        """The paths that `tempfile` has created."""
        self._names: set[str] = set()
        """The names of all globals and attributes in the user's files that were imported so far."""
        self._appended = ""
        """Path of the text file that `_open` is opening in append mode right now, or "". The audit
        hook lets that one call pass."""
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

    def _stop(self, action: str) -> NoReturn:
        self._cause = self._cause or _explain(_user_line(), action)
        raise _Stopped

    # --- functions that work differently during the import ---

    def _replace(self, owner: Any, name: str, guarded: Callable[..., Any]) -> None:
        """Patch the function `owner.name` until this context manager exits. If the top-level code
        of a user's file causes a call, `guarded(original, ...)` is called instead. All other calls
        go to the original function."""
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

    def _may_change(self, path: str) -> bool:
        is_device = path.startswith(("/dev/", "/proc/")) and not path.startswith("/dev/shm/")
        is_cache = "/__pycache__" in path or "/.cache/" in path
        is_own = path == self._appended or path.startswith(tuple(self._temporary))
        return is_device or is_cache or is_own or self._is_private(path)

    def _watch_writers(self, module: CodeType) -> None:
        """Start checking every function call if the user's files mention a library function that
        writes data without causing an audit event (see `_WRITERS`). The check uses a profiler and
        is slow, so it is off otherwise."""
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
    """Reinstall the profiler that was active before the guard. A `cProfile` profiler is not a
    function, and must be installed with its own method `enable`."""
    if sys.getprofile() is not profiler:
        if hasattr(profiler, "enable"):
            profiler.enable()
        else:
            sys.setprofile(profiler)


def _explain(place: str, action: str) -> str:
    """Return the text of the NotForWorkers error which says that importing the source line `place`
    would repeat `action`, such as "run a command"."""
    return (
        f"would make workers import your files, and {place} would {action} again; move that into "
        'the job\'s setup if the job needs it, or else under `if __name__ == "__main__":`'
    )


def _user_line() -> str:
    """Return the innermost line of the user's code that is running, as in "job.py, line 3"."""
    frame = next(frame for frame in _frames() if is_user_file(frame.f_code.co_filename))
    return f"{frame.f_code.co_filename}, line {frame.f_lineno}"


def _runs_user_code(thread: Thread) -> bool:
    """Return whether a thread will run a function from the user's files: as its `target`, as its
    method `run`, or as the function of a `Timer`."""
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
    """Return the absolute path of a file, given as a path or as a descriptor. `folder` is the
    `dir_fd` to which a relative path refers, or -1 for the working directory."""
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
    """Yield the frames of the current call stack, the innermost first, without those of this
    module."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals is not globals():
            yield frame
        frame = frame.f_back


def _is_in_user_import() -> bool:
    """Return whether the current call was caused by the top level of a user's file that is being
    imported.

    Calls that a library makes during its own import do not count, nor do those of `tempfile`. A
    user's function that runs in a thread pool does count, since only the top level can have
    submitted it.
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
    """Return whether the subprocess that is being started counts as a side effect of the user's
    code.

    Two kinds do not count: a subprocess that a library starts, since libraries run commands to
    inspect the system, and one with a pipe as stdin, since that is a helper to which the job will
    send data.
    """
    is_filter = False
    for frame in _frames():
        if frame.f_globals.get("__name__") not in ("os", "subprocess"):
            return is_user_file(frame.f_code.co_filename) and not is_filter
        is_filter = frame.f_locals.get("p2cwrite", -1) != -1
    return False
