"""Records the files and environment variables that a job's code reads, so that `--resume` can tell
whether they have changed.

A *read* is a pair of a name, such as `file:rates.txt` or `variable:RATE`, and a digest of what was
there. Python reports each `open` as an audit event. Compiled libraries and commands open files
unseen, so a file also counts if a function of the job names it while it calls one of these.
"""

from __future__ import annotations

import os
import stat
import sys
from _thread import allocate_lock, get_ident
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType

from engine.kernels.checksum import crc32c
from engine.mapreduce.job import Job, own_members
from engine.mapreduce.library_calls import (
    generator_call,
    given_path,
    may_read_unseen,
    named_files,
    path_text,
    reads_of_command,
    source_of_entropy,
)
from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file
from engine.mapreduce.random_states import (
    GENERATOR_PACKAGES,
    CommonSeed,
    global_generators,
    position_of,
)
from engine.runtime.system import KERNEL_FOLDERS
from engine.static_typing import Any

Read = tuple[str, str]

FILE, EXISTS, NAMES, TREE, VARIABLE = "file:", "exists:", "names:", "tree:", "variable:"
"""The kinds of reads: a file; whether there is one; the names in a folder; all files of a folder or
a pattern; and an environment variable."""
RANDOM = "random:"
"""Marks a random generator from which the job has drawn without seeding it."""
UNREPEATABLE = "?"
"""The digest of random numbers that no other process gets."""
CHANGED = "changed:"
"""Marks a variable of the program that the job has changed, and which a resumed job would lack."""
HASHED_BYTES_MAX = 1 << 20
"""Size of the largest file that is compared by its contents, and not by its size and times."""
TREE_FILES_MAX = 10_000
"""Number of files from which a folder always counts as changed."""
_INQUIRIES = {
    **dict.fromkeys(("access", "exists", "is_dir", "is_file", "isdir", "isfile"), EXISTS),
    **dict.fromkeys(("getmtime", "getsize", "stat"), FILE),
}
"""The functions of `os` and `pathlib` that look at a file without opening it, and their reads."""
_POOLS = ("concurrent.futures.thread", "multiprocessing.pool")

_recorders: list[ReadRecorder] = []
_lock = allocate_lock()
_has_audit_hook = False
_tool: int | None = None
"""The number under which `sys.monitoring` reports the calls of the job's code."""


def changed_read(reads: Iterable[Iterable[str]]) -> str:
    """Return a clause such as "rates.txt has changed" if one of the reads would now give another
    result, and otherwise ""."""
    for name, digest in reads:
        if name.startswith(CHANGED):
            return f"its changes of {name.removeprefix(CHANGED)} are lost"
        if _digest(name, os.environ) != digest:
            if name.startswith(RANDOM):
                return f"it draws numbers from {name.removeprefix(RANDOM)}, which had another seed"
            prefix = "$" if name.startswith(VARIABLE) else ""
            return f"{prefix}{name.partition(':')[2]} has changed"
    return ""


def _digest(name: str, environment: Mapping[str, str]) -> str:
    subject = name.partition(":")[2]
    try:
        if name.startswith(FILE):
            log = f"{subject}-wal"  # has the latest changes of a SQLite database
            has_log = os.path.exists(log) and os.path.getsize(log)
            return _file_digest(subject) + (_file_digest(log) if has_log else "")
        if name.startswith(VARIABLE):
            from hashlib import sha256  # the value may be a secret

            return sha256(os.fsencode(environment[subject])).hexdigest()[:16]
        if name.startswith(EXISTS):
            return "yes" if os.path.exists(subject) else ""
        if name.startswith(RANDOM):
            return position_of(global_generators()[subject])
        if name.startswith(CHANGED):
            return ""
        found = sorted(os.listdir(subject)) if name.startswith(NAMES) else _tree(subject)
        return f"{crc32c(ascii(found).encode()):08x}"
    except OSError, KeyError, ValueError:
        return ""


def _file_digest(path: str) -> str:
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode):
        return ""
    if status.st_size > HASHED_BYTES_MAX:
        return f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
    with open(path, "rb", buffering=0) as file:
        return f"{status.st_size} {crc32c(file.readall()):08x}"


def _tree(subject: str) -> object:
    from glob import escape, iglob

    pattern = f"{escape(subject)}/**" if os.path.isdir(subject) else subject
    paths = sorted(islice(iglob(pattern, recursive=True), TREE_FILES_MAX))
    if len(paths) == TREE_FILES_MAX:
        return os.urandom(8)
    return [(path, (status := os.stat(path)).st_size, status.st_mtime_ns) for path in paths]


class ReadRecorder:
    """Context in which the reads of a job's code are recorded, in this thread and in new ones.

    That code is the user's own and that of `packages`. `codes` are those of its functions that are
    loaded already. `environment` has the values with which environment variables are recorded.
    Files in `own_folder` are left out.
    """

    def __init__(
        self,
        packages: Iterable[str],
        codes: Iterable[CodeType] = (),
        environment: Mapping[str, str] = os.environ,
        own_folder: str = "",
    ) -> None:
        self._packages = tuple(f"{one}{end}" for one in packages if one != "engine" for end in "/.")
        self._codes, self._environment = codes, environment
        self._own_folders = (*KERNEL_FOLDERS, *filter(None, [own_folder]))
        self._created: set[str] = set()
        self._appended: set[str] = set()
        self._read_by_python: set[str] = set()
        self._names: set[str] = set()
        self._unreported: list[tuple[str, str | None]] = []
        self._is_import = False
        self._positions: dict[str, str] | None = None
        self._other_threads = sys._current_frames().keys() - {get_ident()}
        self._folder = _working_folder()

    def __enter__(self) -> ReadRecorder:
        with _lock:
            if not _recorders:
                _install()
            _recorders.append(self)
        for code in self._codes:
            _watch_calls(code)
        return self

    def __exit__(self, *_: object) -> None:
        with _lock:
            _recorders[:] = [one for one in _recorders if one is not self]
            if not _recorders:
                _uninstall()

    def take(self) -> tuple[Read, ...]:
        """Return the reads since the last call."""
        reads, self._unreported = self._unreported, []
        return tuple(
            (name, _digest(name, self._environment) if digest is None else digest)
            for name, digest in reads
            if not self._is_only_written(name)
        )

    def add(self, kind: str, subject: str) -> None:
        """Record a read, unless it is of a file that the job has made."""
        if kind not in (VARIABLE, CHANGED):
            path = os.path.join(_working_folder(), subject)
            if path.startswith(self._own_folders) or os.path.normpath(path) in self._created:
                return
            subject = subject if _working_folder() == self._folder else path
        if (name := kind + subject) not in self._names:
            self._names.add(name)
            is_later = kind in (VARIABLE, EXISTS, CHANGED)  # the job may set or write these
            self._unreported.append((name, None if is_later else _digest(name, {})))

    def add_unseen(self, path: str) -> None:
        """Record a file, folder or pattern that a library may read."""
        self.add(FILE if os.path.isfile(path) else TREE, path)

    def add_command(self, command: str, folder: str) -> None:
        """Record what a shell command that runs in `folder` may read."""
        for kind, names in zip((FILE, VARIABLE), reads_of_command(command, folder), strict=True):
            for name in sorted(names):
                self.add(kind, name)

    def run_import(self, load: Callable[[], object]) -> None:
        """Call `load`, which imports a job's file, and also record the random numbers that it
        draws. Unlike those of `setup`, they are meant to be the same for all workers."""
        self._is_import, seed = True, CommonSeed(int.from_bytes(os.urandom(7)))
        try:
            load()
        finally:
            seed.stop()
        self.after_setup(seed.positions, has_program=True)

    def use_entropy(self, source: str) -> None:
        """Record a call such as `uuid4()`, if it is made during an import."""
        if self._is_import and (name := RANDOM + source) not in self._names:
            self._names.add(name)
            self._unreported.append((name, UNREPEATABLE))

    def remember_generators(self) -> None:
        """Record the global generators with their present states, which `changed_read` will find.
        Without this call, it is expected to find those at the time of `take`."""
        self._positions = {name: position_of(one) for name, one in global_generators().items()}

    def use_generator(self, package: str, *, is_drawn: bool) -> None:
        """Record a draw from a global generator, unless the job has seeded that before."""
        if (name := RANDOM + package) not in self._names:
            self._names.add(name)
            digest = None if self._positions is None else self._positions.get(package, UNREPEATABLE)
            self._unreported += [(name, digest)] if is_drawn else []

    def after_setup(self, imported: Mapping[str, str], *, has_program: bool) -> None:
        """Record what libraries have drawn so far, as for a random projection. `imported` has the
        first positions of the generators that `remember_generators` has not seen.

        Without a program, a seed can only come from what is compared anyway, so the numbers of
        tasks do not count.
        """
        first = {**imported, **(self._positions or {})}
        for package, generator in global_generators().items():
            if first.get(package) not in (None, position_of(generator)):
                self.use_generator(package, is_drawn=True)
        if not has_program:
            self._names.update(RANDOM + package for package in GENERATOR_PACKAGES)

    def is_own(self, path: str) -> bool:
        """Return whether a source file is part of the job's code."""
        if path.partition("-packages/")[2].startswith(self._packages):
            return True
        return is_user_file(path) and path != "<string>"

    def is_job_running(self, frame: FrameType | None) -> bool:
        """Return whether the job's code has caused the call in `frame`, as opposed to engine, the
        import of a library or another thread of the program."""
        if get_ident() in self._other_threads:
            return False
        while frame is not None:
            path = frame.f_code.co_filename
            if self.is_own(path) or frame.f_globals.get("__name__") in _POOLS:
                return True
            if path.startswith((ENGINE_FOLDER, "<frozen importlib")):
                return False
            frame = frame.f_back
        return False

    def on_event(self, event: str, arguments: tuple[Any, ...], frame: FrameType) -> None:
        """Handle one of the audit events of `_EVENTS`, which a call in `frame` has raised."""
        subject = arguments[0]
        if event == "exec":
            if isinstance(subject, CodeType) and self.is_own(subject.co_filename):
                _watch_calls(subject)
                if get_ident() not in self._other_threads:
                    self.add(FILE, subject.co_filename)
        elif isinstance(subject, str | bytes | os.PathLike | None) and self.is_job_running(frame):
            path = os.fsdecode(subject or ".")
            if event == "tempfile.mkdtemp":
                self._own_folders += (path,)
            elif event == "open":
                self._on_open(path, arguments[2])
            elif not self._is_in_library(frame):  # libraries list the import path, for example
                self.add(NAMES, path)

    def _on_open(self, path: str, flags: int) -> None:
        absolute = os.path.normpath(os.path.join(_working_folder(), path))
        if flags & (os.O_TRUNC | os.O_EXCL):
            self._created.add(absolute)
        elif flags & os.O_ACCMODE == os.O_WRONLY:
            self._appended.add(absolute)
        else:
            self._read_by_python.add(absolute)
            self.add(FILE, path)

    def _is_only_written(self, name: str) -> bool:
        """Return whether a file that was named to a library has turned out to be a log."""
        path = os.path.normpath(os.path.join(self._folder, name.removeprefix(FILE)))
        is_written = path in self._appended or path in self._created
        return is_written and path not in self._read_by_python

    def _is_in_library(self, frame: FrameType | None) -> bool:
        while frame is not None and not self.is_own(path := frame.f_code.co_filename):
            if "-packages/" in path:
                return True
            frame = frame.f_back
        return False


def constructors_of(cls: type[Job]) -> list[CodeType]:
    """Return the code of each `__init__` that the user has written for a job."""
    members = (member for name, member in own_members(cls) if name == "__init__")
    return [member.__code__ for member in members if isinstance(member, FunctionType)]


def _working_folder() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/"


# --- audit events and the environment ------------------------------------------------------------

_EVENTS = frozenset(("open", "os.listdir", "os.scandir", "exec", "tempfile.mkdtemp"))
_Environment: Any = os._Environ
_read_variable = _Environment.__getitem__


def _record_variable(environment: Any, name: Any) -> Any:
    """Replacement for `os.environ.__getitem__`, which raises no audit event."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__") in ("os", "collections.abc"):
        frame = frame.f_back
    # These read all variables, to start a command or to find a proxy.
    if (
        frame
        and type(name) in (str, bytes)
        and frame.f_globals.get("__name__")
        not in (
            "subprocess",
            "urllib.request",
        )
    ):
        for recorder in _recorders:
            if recorder.is_job_running(frame):
                recorder.add(VARIABLE, os.fsdecode(name))
    return _read_variable(environment, name)


def _install() -> None:
    """Begin to observe this process."""
    global _tool, _has_audit_hook
    _Environment.__getitem__ = _record_variable
    if not _has_audit_hook:  # which cannot be removed
        _has_audit_hook = True
        sys.addaudithook(_on_event)
    _tool = next((tool for tool in (4, 3, 2) if sys.monitoring.get_tool(tool) is None), None)
    if _tool is not None:
        sys.monitoring.use_tool_id(_tool, "engine")
        sys.monitoring.register_callback(_tool, sys.monitoring.events.CALL, _on_call)


def _uninstall() -> None:
    global _tool
    _Environment.__getitem__ = _read_variable
    if _tool is not None:
        sys.monitoring.free_tool_id(_tool)
    _tool = None


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _EVENTS and _recorders and (frame := sys._getframe().f_back):
        for recorder in _recorders:
            recorder.on_event(event, arguments, frame)


def _forget_recorders() -> None:
    """In a forked child, drop the recorders of the parent."""
    global _lock
    _lock = allocate_lock()
    _recorders.clear()
    _uninstall()


os.register_at_fork(after_in_child=_forget_recorders)


# --- calls of libraries --------------------------------------------------------------------------


def _watch_calls(code: CodeType) -> None:
    if _tool is not None:
        sys.monitoring.set_local_events(_tool, code, sys.monitoring.events.CALL)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            _watch_calls(constant)


def _on_call(code: CodeType, offset: int, function: Any, first: Any) -> object:
    """Record the files that the job's code may pass to a library in this call. A place in the code
    is examined again only while the `first` argument there names files."""
    if type(function) in (FunctionType, BuiltinFunctionType) and (
        kind := _INQUIRIES.get(function.__name__)
    ):
        is_of_files = str(function.__module__).startswith(("genericpath", "pathlib", "posix"))
        if is_of_files and (path := path_text(first)):
            for recorder in _recorders:
                recorder.add(kind, path)
            return None
    if use := generator_call(function, first):
        for recorder in _recorders:
            recorder.use_generator(use[0], is_drawn=use[1])
        return sys.monitoring.DISABLE
    if source := source_of_entropy(function, first):
        for recorder in _recorders:
            recorder.use_entropy(source)
    if not may_read_unseen(function):
        return sys.monitoring.DISABLE
    given = given_path(first)
    for path in [given] if given else named_files(first, sys._getframe(1)):
        for recorder in _recorders:
            recorder.add_unseen(path)
    return None if given else sys.monitoring.DISABLE
