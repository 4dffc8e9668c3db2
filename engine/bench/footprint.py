"""The files, ports and servers that a run uses, found by tracing its system calls.

Run as a program, this module executes a command under the tracer and saves its `Footprint`.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import socket
import stat
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from fcntl import LOCK_EX
from importlib.util import source_from_cache
from itertools import filterfalse
from pathlib import Path

import psutil

from engine.bench.stopwatch_process import GRACE_SECONDS
from engine.record import Record
from engine.testing.crash.system_calls import OPEN_TO_CHANGE
from engine.testing.crash.tracer import CallObserver, Observation, StoppedCall, read_proc
from engine.testing.crash.tree import Undecided
from engine.testing.kill_tests.job_chaos.native_accesses import NAME_SERVICES
from engine.testing.kill_tests.server_chaos.node_tracer import NodeTracer

MANY_FILES, FILES_MAX = 1000, 1_000_000
NAME_VERBS = frozenset(("create", "link", "mkdir", "remove", "rename"))
FILE_VERBS = frozenset(("chmod", "chown", "lock", "open", "touch", "truncate"))
CLOCK_TICK = 0.01
"""The times of files may lag behind the clock by this many seconds."""


class Footprint(Record):
    """The resources that a run has used: files by their real paths, and others in words, such as
    "the port 80"."""

    used: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    """The resources that no other program may use at the same time: the files that the run has
    written, removed or locked, and the addresses that it has bound."""
    temporary: frozenset[str] = frozenset()
    """The changed files that existed neither before nor after the run."""
    read: frozenset[str] = frozenset()
    """The files that the run has opened for reading before it changed them, if it did."""
    written: frozenset[str] = frozenset()
    """The files that the run has modified and left behind."""
    seen: frozenset[str] = frozenset()
    """The files of which the run has only read the status."""
    servers: frozenset[str] = frozenset()
    """The addresses to which the run has connected, without those of its own processes."""
    gap: str = ""
    """Why the footprint is incomplete, or ""."""
    is_inflated: bool = False
    """True if the run has cost more than later ones, since Python has written byte code or many
    files were traced."""
    cpu: float = 0.0
    """CPU time of the run, without that of the tracer."""
    code: int = 0

    @property
    def lasting(self) -> frozenset[str]:
        return self.changed - self.temporary

    @property
    def inputs(self) -> frozenset[str]:
        """The resources that the run has used and left as they were."""
        return (self.used - self.changed) | (self.read - self.written)

    def joined(self, other: Footprint) -> Footprint:
        sets = {name: getattr(self, name) | getattr(other, name) for name in _SETS}
        return self._replace(**sets, gap=self.gap or other.gap)


_SETS = ("used", "changed", "temporary", "read", "written", "seen", "servers")


def traced_command(command: Sequence[str], result: Path, verb: str) -> list[str]:
    """Return a command that runs `command`, and saves its footprint for `read_footprint`.

    With the `verb` "read", the files that it only reads are traced too, and with "look" also those
    whose status it reads. Either can make it many times slower.
    """
    return [sys.executable, "-Pm", __name__, str(result), verb, *command]


def read_footprint(result: Path) -> Footprint:
    try:
        fields = json.loads(result.read_bytes())
    except FileNotFoundError:
        return Footprint(gap="the tracer has ended too early", code=1)
    return Footprint(**fields | {name: frozenset(fields[name]) for name in _SETS})


class Observer(CallObserver):
    """Collects a footprint. A failed attempt counts too, since it may succeed in another run."""

    def __init__(self, read_verb: str) -> None:
        self.verbs = NAME_VERBS | FILE_VERBS | {"connect", "trace", read_verb}
        self.tracer = NodeTracer(self, self.give_up, GRACE_SECONDS)
        self._used: set[str] = set()
        self._changed: set[str] = set()
        self._new: set[str] = set()
        self._read: set[str] = set()
        self._seen: set[str] = set()
        self._peers: dict[str, str] = {}
        """The addresses to which the run has connected, each with the name of its resource."""
        self._own_ports: set[str] = set()
        self._gap, self._has_compiled, self._began = "", False, time.time() - CLOCK_TICK

    def footprint(self, code: int) -> Footprint:
        own = self._changed | self._own_ports
        return Footprint(
            frozenset(self._used),
            frozenset(self._changed),
            frozenset(filterfalse(os.path.lexists, self._new)),
            frozenset(self._read),
            frozenset(filter(self._is_written, self._changed)),
            frozenset(self._seen - self._used),
            frozenset(address for address, name in self._peers.items() if name not in own),
            self._gap,
            self._has_compiled or len(self._used) + len(self._seen) > MANY_FILES,
            sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]),
            code,
        )

    def _is_written(self, path: str) -> bool:
        return os.path.isfile(path) and os.stat(path).st_ctime >= self._began

    def give_up(self, reason: str) -> None:
        self._gap = self._gap or reason

    def before_program(self, pid: int) -> None:
        with suppress(FileNotFoundError, ProcessLookupError):
            self._used.add(path := os.readlink(f"/proc/{pid}/exe"))
            if os.geteuid() and os.stat(path).st_mode & (stat.S_ISUID | stat.S_ISGID):
                self.give_up(f"{path} cannot gain its privileges under a tracer")

    def observe(self, call: StoppedCall) -> Observation:
        if call.verb == "trace":
            self.give_up("it traces processes itself")
        elif call.verb == "connect" or call.name == "bind":
            self._add_address(call)
        elif call.verb == "look":
            if len(self._seen) < FILES_MAX:
                self._seen.add(os.path.realpath(call.path()))
        elif call.verb in NAME_VERBS:
            for prefix in {"rename": ("", "new_"), "link": ("new_",)}.get(call.verb, ("",)):
                folder, name = os.path.split(path := call.path(prefix))
                if call.verb != "mkdir" or not os.path.exists(path):
                    self._add(os.path.join(os.path.realpath(folder), name), is_changed=True)
        else:
            path = os.path.realpath(call.path())
            flags = call.number("flags", OPEN_TO_CHANGE)
            mask = LOCK_EX if call.verb == "lock" else OPEN_TO_CHANGE
            is_changed = call.verb not in ("open", "lock") or bool(flags & mask)
            if is_changed and call.verb == "open":  # not /dev/null, nor a file without a name
                is_changed = not (os.path.isdir(path) or Path(path).is_char_device())
            if call.verb == "open" and not flags & (os.O_WRONLY | os.O_TRUNC):
                self._add_read(path, is_changed=is_changed)
            self._add(path, is_changed=is_changed)
        yield from ()

    def _add_read(self, path: str, *, is_changed: bool) -> None:
        """Note a file that is opened for reading, unless it is an empty one such as a lock."""
        if path not in self._changed and len(self._read) < FILES_MAX:
            with suppress(OSError):
                if os.path.getsize(path) or not is_changed:
                    self._read.add(path)

    def _add(self, path: str, *, is_changed: bool) -> None:
        if path.startswith("/proc/") and not path.startswith("/proc/sys/"):
            return
        if path.endswith(" (deleted)"):  # a file without a name, whose number may be used again
            return
        if "/__pycache__" in path or path.startswith(f"{sys.pycache_prefix}/"):
            self._has_compiled |= is_changed
            with suppress(ValueError):
                self._used.add(os.path.realpath(source_from_cache(path)))
        elif len(self._used) < FILES_MAX:
            self._used.add(path)
            if is_changed and path not in self._changed:
                self._changed.add(path)
                if os.path.isabs(path) and not os.path.lexists(path):
                    self._new.add(path)
        else:
            self.give_up(f"it uses more than {FILES_MAX:,} files")

    def _add_address(self, call: StoppedCall) -> None:
        size = call.number("length") % 256
        raw = read_proc(f"{call.proc}/mem", size, call.number("address")).ljust(24, b"\0")
        family, port = int.from_bytes(raw[:2], sys.byteorder), int.from_bytes(raw[2:4])
        if family == socket.AF_UNIX and raw[2]:
            address = name = os.path.realpath(call.path())
            if call.verb == "connect" and (
                name.startswith(NAME_SERVICES) or not os.path.exists(name)
            ):
                return
        elif family == socket.AF_UNIX and size > 2:
            address = name = f"the socket @{os.fsdecode(raw[3:].strip(b'\0'))}"
        elif family in (socket.AF_INET, socket.AF_INET6) and port:
            host = socket.inet_ntop(family, raw[4:8] if family == socket.AF_INET else raw[8:24])
            address, name = f"port {port} of {host}", f"the port {port}"
        else:
            return
        if call.name == "bind":
            self._add(name, is_changed=True)
        elif address not in self._peers:
            self._peers[address] = name
            if family != socket.AF_UNIX and name not in self._changed:
                self._find_own_ports()

    def _find_own_ports(self) -> None:
        """Note the ports of the run's servers, which may have let the system choose them."""
        for thread in self.tracer.threads:
            with suppress(psutil.Error):
                for one in psutil.Process(thread).net_connections("inet"):
                    if one.laddr and not one.raddr:
                        self._own_ports.add(f"the port {one.laddr.port}")


def main(result: str, read_verb: str, *command: str) -> None:
    """Run the command, and save its footprint in the file `result`."""
    # Python may have changed its own environment, to choose a locale.
    entries = Path("/proc/self/environ").read_bytes().split(b"\0")
    environment = dict(entry.split(b"=", 1) for entry in entries if entry.find(b"=") > 0)

    def start() -> None:
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], command, environment)

    def pass_on(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.killpg(0, signal.SIGTERM)

    observer, code = Observer(read_verb), 1
    signal.signal(signal.SIGTERM, pass_on)
    try:
        code = observer.tracer.run(start) or 0
    except Undecided as error:
        observer.give_up(str(error))
    Path(result).write_text(json.dumps(observer.footprint(code)._asdict(), default=list))


if __name__ == "__main__":
    main(*sys.argv[1:])
