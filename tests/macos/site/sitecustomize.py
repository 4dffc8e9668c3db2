"""Makes every Python on Linux that has this folder in PYTHONPATH resemble one on macOS.

It removes Linux's names and files, imitates the differences that engine has to handle, and refuses
to start a Python that would escape it. C libraries and psutil still see Linux. Other tests can
run with it too, except those that check imports or the environment:

    PYTHONPATH=$PWD/tests/macos/site .venv/bin/pytest tests/runtime
"""

import ctypes
import errno
import fcntl
import os
import re
import resource
import select
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn

import psutil

from engine.kernels import process

SITE = os.path.dirname(__file__)
sys.path.append(os.path.join(SITE, "../../shared"))
from linux_names import LINUX_METHODS, LINUX_NAMES, LINUX_PATHS  # noqa: E402

sys.path.pop()
F_GETPATH, F_FULLFSYNC, LOCAL_PEERPID = 50, 51, (0, 2)
INFINITY, OPEN_MAX, SOCKET_PATH_MAX, SOCKET_BUFFER = (1 << 63) - 1, 10240, 103, 8192
PEERCRED, RDHUP, readlink = (socket.SOL_SOCKET, socket.SO_PEERCRED), select.POLLRDHUP, os.readlink
hard_files_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]


def fail(number: int) -> NoReturn:
    raise OSError(number, os.strerror(number))


def replaces(owner: object, *names: str) -> Callable[[Any], None]:
    """Replace functions by the decorated one, whose first argument is the original."""

    def replace(name: str, new: Any) -> None:
        old = getattr(owner, name)
        if isinstance(owner, type):
            setattr(owner, name, lambda *arguments, **options: new(old, *arguments, **options))
        else:  # like a built-in function, it must not become a method of a class that stores it
            setattr(owner, name, staticmethod(partial(new, old)))

    def decorate(new: Any) -> None:
        for name in names:
            replace(name, new)

    return decorate


# --- files ---------------------------------------------------------------------------------------


def hide(path: object) -> None:
    if isinstance(path, str | bytes | os.PathLike) and re.match(LINUX_PATHS, os.fsdecode(path)):
        frame = sys._getframe()
        while not frame.f_globals.get("__name__", "").startswith("psutil"):
            frame = frame.f_back or fail(errno.ENOENT)


@replaces(os, "stat", "lstat", "readlink", "statvfs")
def _(old: Any, path: Any, **options: Any) -> Any:
    hide(path)
    return old(path, **options)


@replaces(os, "access")
def _(old: Any, path: Any, mode: int, **options: Any) -> bool:
    return not re.match(LINUX_PATHS, os.fsdecode(path)) and old(path, mode, **options)


@replaces(fcntl, "fcntl")
def _(old: Any, fd: int, command: int, argument: Any = 0, fsync: Any = os.fsync) -> Any:
    if command == F_GETPATH:
        path = readlink(b"/proc/self/fd/%d" % fd)
        return path.ljust(len(argument), b"\0") if path.startswith(b"/") else fail(errno.EBADF)
    return fsync(fd) if command == F_FULLFSYNC else old(fd, command, argument)


# --- sockets -------------------------------------------------------------------------------------


@replaces(socket, "socketpair")
def _(old: Any, *arguments: Any, **options: Any) -> Any:
    for end in (pair := old(*arguments, **options)):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER // 2)  # Linux doubles it
    return pair


@replaces(socket.socket, "getsockopt")
def _(old: Any, self: socket.socket, *option: int) -> Any:
    return old(self, *PEERCRED, 4) if option[:2] == LOCAL_PEERPID else old(self, *option)


@replaces(select, "poll")
def _(old: Any) -> Any:
    """Report nothing for an empty mask, and POLLHUP to a reader whose peer only stops sending."""
    poll = old()

    def register(fd: Any, mask: int = select.POLLIN | select.POLLOUT) -> None:
        poll.register(fd, mask | (RDHUP if mask & (select.POLLIN | select.POLLHUP) else 0))
        if not mask:
            poll.unregister(fd)

    def unregister(fd: Any) -> None:
        poll.register(fd)
        poll.unregister(fd)

    def wait(timeout: float | None = None) -> list[tuple[int, int]]:
        events = poll.poll(timeout)
        return [(fd, m ^ RDHUP | select.POLLHUP if m & RDHUP else m) for fd, m in events]

    return SimpleNamespace(register=register, modify=register, unregister=unregister, poll=wait)


def check_address(address: Any) -> None:
    if isinstance(address, tuple):
        if address[0].startswith("127.") and address[0] != "127.0.0.1":
            fail(errno.EADDRNOTAVAIL)
    elif len(path := os.fsencode(address)) > SOCKET_PATH_MAX or path.startswith(b"\0"):
        fail(errno.EINVAL)


# --- processes and limits ------------------------------------------------------------------------


@replaces(resource, "getrlimit")
def _(old: Any, kind: int) -> tuple[int, int]:
    soft, hard = (INFINITY if limit < 0 else limit for limit in old(kind))
    return soft, INFINITY if (kind, hard) == (resource.RLIMIT_NOFILE, hard_files_limit) else hard


@replaces(resource, "setrlimit")
def _(old: Any, kind: int, limits: tuple[int, int]) -> None:
    is_files = kind == resource.RLIMIT_NOFILE
    if kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA) or (is_files and limits[0] > OPEN_MAX):
        raise ValueError("current limit exceeds maximum limit")
    old(kind, tuple(min(limit, hard_files_limit) for limit in limits) if is_files else limits)


@replaces(resource, "getrusage")
def _(old: Any, who: int) -> Any:
    used = old(who)
    # Linux's own figure is in KiB, and includes the memory of the parent.
    peak = used.ru_maxrss << 10 if who else psutil.Process().memory_info().rss
    return resource.struct_rusage((*used[:2], peak, *used[3:]))


@replaces(os, "killpg")
def _(old: Any, group: int, number: int) -> None:
    """Refuse a group that has only zombies."""

    def is_alive(pid: int) -> bool:
        try:
            return os.getpgid(pid) == group and psutil.Process(pid).status() != "zombie"
        except OSError, psutil.Error:
            return False

    old(group, 0)
    old(group, number) if not group or any(map(is_alive, psutil.pids())) else fail(errno.EPERM)


@replaces(psutil, "net_connections")
def _(old: Any, *kind: str) -> NoReturn:
    raise psutil.AccessDenied


@replaces(ctypes.CDLL, "__getitem__")
def _(old: Any, library: ctypes.CDLL, name: str) -> Any:
    if name in ("prctl", "mallopt", "unshare", "pthread_setattr_default_np"):
        raise AttributeError(name)
    return old(library, name)


@replaces(subprocess.Popen, "__init__")
def _(old: Any, self: Any, args: Any, *rest: Any, **options: Any) -> None:
    """Keep the simulation in a Python that is started in isolation."""
    if args[0] == sys.executable:
        args = ["-P" if word in ("-I", "-S") else word for word in args[:3]] + list(args[3:])
        if (env := options.get("env")) is not None and SITE not in env.get("PYTHONPATH", ""):
            path = os.pathsep.join(filter(None, [env.get("PYTHONPATH"), SITE]))
            options["env"] = {**env, "PYTHONPATH": path}
    old(self, args, *rest, **options)


def check_start(program: Any, arguments: list[Any], env: Any) -> None:
    if program == sys.executable:
        has_site = SITE in (os.environ if env is None else env).get("PYTHONPATH", "")
        assert has_site, f"{arguments} would leave the simulation"
        assert not {"-I", "-E", "-S"} & {*arguments[:4]}, f"{arguments} would leave the simulation"


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        hide(arguments[0])
    elif event == "socket.bind":
        check_address(arguments[1])
    elif event in ("os.exec", "os.posix_spawn", "subprocess.Popen"):
        check_start(*arguments[:2], arguments[-1])


def record_process() -> None:
    """Add this process to the file that lists the simulated ones."""
    if path := os.environ.get("SIMULATED_PROCESSES"):
        with open(path, "a") as file:
            file.write(f"{os.getpid()}\n")


sysconfig.get_config_vars()  # their file is named after the platform
os.supports_follow_symlinks.add(os.stat)
socket.TCP_KEEPALIVE, resource.RLIM_INFINITY = socket.TCP_KEEPIDLE, INFINITY
fcntl.F_GETPATH, fcntl.F_FULLFSYNC = F_GETPATH, F_FULLFSYNC
process.set_title = process.parent_death_signal = lambda _: None
process.pidfd_open = process.pidfd_send_signal = lambda *_: fail(errno.ENOSYS)
for module, pattern in LINUX_NAMES.items():
    names = vars(__import__(module))
    for name in filter(re.compile(pattern, re.VERBOSE).fullmatch, list(names)):
        del names[name]
for name in LINUX_METHODS:
    delattr(psutil.Process, name)
for module in ("selectors", "shutil"):  # they have chosen Linux's calls
    sys.modules.pop(module, None)
sys.modules["_scproxy"] = SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
sys.platform = "darwin"
sys.addaudithook(audit)
record_process()
os.register_at_fork(after_in_child=record_process)
os.process_cpu_count = os.cpu_count  # as `os` defines it without sched_getaffinity
