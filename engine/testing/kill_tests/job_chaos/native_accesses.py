"""Notes the files that any code of a run opens for writing, and the servers that it connects to.

C libraries and child programs raise no audit events. So the coordinator installs a seccomp filter,
which all its descendants inherit. It holds each such system call until the test process has noted
it. Unlike ptrace, this does not interfere with the signals that the test sends.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import select
import socket
import struct
from contextlib import suppress

from engine.runtime.system import IS_LINUX
from engine.testing.crash import system_calls as calls
from engine.testing.crash.system_calls import ALLOW, EQUALS, HAS_BITS, LOAD, NUMBERS, RETURN
from engine.testing.crash.tracer import StoppedCall, read_proc
from engine.testing.kill_tests.job_chaos.accesses import (
    CONNECT,
    READ,
    Access,
    file_state,
    kind_of,
    open_journal,
    server_name,
    write_access,
)

NOTIFY, FLAG_NEW_LISTENER, FLAG_CONTINUE = (RETURN, 0, 0, 0x7FC00000), 8, 1
RECEIVE, SEND = 0xC0502100, 0xC0182101
NOTIFICATION, RESPONSE = struct.Struct("QI4xi12x6Q"), struct.Struct("QqiI")
STREAM_PROTOCOLS = (b"TCP", b"MPTCP", b"UNIX")
NAME_SERVICES = ("/run/nscd/", "/run/systemd/", "/var/lib/sss/")
"""Folders of the sockets through which the C library looks up users and hosts."""


def install_filter() -> int | None:
    """Make this process and its descendants wait at the calls of interest. Return the descriptor
    for a `NativeRecorder` in another process, or None if this system has no such filters."""
    version = [*map(int, re.findall(r"\d+", os.uname().release)[:2])]
    is_linux = IS_LINUX and hasattr(os, "getxattr")
    if not is_linux or calls.MACHINE not in calls.ARCHITECTURES or version < [5, 5]:
        return None
    architecture = calls.ARCHITECTURES[calls.MACHINE]
    program = [(LOAD, 0, 0, 4), (EQUALS, 1, 0, architecture), ALLOW, (LOAD, 0, 0, 0)]
    for number, call in calls.CALLS.items():
        if call.verb == "open" and "flags" in call.arguments:
            flags = LOAD, 0, 0, 16 + 8 * call.arguments.index("flags")
            program += (EQUALS, 0, 4, number), flags, (HAS_BITS, 0, 1, os.O_ACCMODE), NOTIFY, ALLOW
        elif call.verb == "open" or call.name in ("bind", "connect"):
            program += (EQUALS, 0, 1, number), NOTIFY
    program.append(ALLOW)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    options = calls.FLAG_SPEC_ALLOW | FLAG_NEW_LISTENER
    try:
        calls.call_libc("prctl", calls.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        return calls.call_libc(
            "syscall", NUMBERS["seccomp"], calls.SET_MODE_FILTER, options, header
        )
    except OSError:  # a container may forbid it, or have the only listener that a process can have
        return None


class NativeRecorder:
    """Listener of `install_filter`, which writes to the journal of the run in `folder`."""

    def __init__(self, listener: int, folder: str) -> None:
        self._listener, self._journal = listener, open_journal(folder)
        self._folder = os.path.join(os.path.realpath(folder), "")
        self._noted: set[tuple[str, str]] = set()
        self.is_blind = False
        """True if a process could not be inspected."""

    def fileno(self) -> int:
        return self._listener

    def close(self) -> None:
        os.close(self._listener)
        os.close(self._journal)

    def receive(self) -> None:
        """Note one waiting system call, and let it go on."""
        poll = select.poll()
        poll.register(self._listener)
        if not any(events & select.POLLIN for _, events in poll.poll(0)):
            return  # all processes have ended, and the ioctl would block
        notification = bytearray(NOTIFICATION.size)
        with suppress(FileNotFoundError):  # a signal has interrupted the call
            fcntl.ioctl(self._listener, RECEIVE, notification)
            identity, thread, number, *values = NOTIFICATION.unpack(notification)
            try:
                self._note(thread, number, values)
            except PermissionError:
                self.is_blind = True
            except OSError, ValueError, OverflowError, struct.error:
                pass  # the thread was killed, or the call has an invalid argument
            fcntl.ioctl(self._listener, SEND, RESPONSE.pack(identity, 0, 0, FLAG_CONTINUE))

    def _note(self, thread: int, number: int, values: list[int]) -> None:
        is_bind = number == NUMBERS["bind"]
        if is_bind or number == NUMBERS["connect"]:
            name, kind = _server(f"/proc/{thread}", *values[:3]), CONNECT
        else:
            call = StoppedCall(thread, number, values)
            name = os.path.realpath(call.path())
            kind = kind_of(call.number("flags", os.O_WRONLY | os.O_TRUNC))
        is_ignored = not name or name.startswith((self._folder, *NAME_SERVICES))
        if is_ignored or kind == READ or "/__pycache__/" in name or (name, kind) in self._noted:
            return
        self._noted.add((name, kind))
        place = ""  # for a socket that the run itself serves
        if not is_bind:
            program = os.readlink(f"/proc/{thread}/exe")
            is_python = program == os.readlink("/proc/self/exe")
            place = "a library" if is_python else f"the program {os.path.basename(program)}"
        write_access(self._journal, Access(name, kind, place, False, file_state(name), True))


def _server(proc: str, descriptor: int, pointer: int, size: int) -> str:
    """Return the `server_name` for the arguments of `connect` or `bind`; "" for datagrams, which
    the C library uses to look up hosts."""
    protocol = os.getxattr(f"{proc}/fd/{descriptor & 0xFFFFFFFF}", "system.sockprotoname")
    if not protocol.startswith(STREAM_PROTOCOLS):
        return ""
    address = read_proc(f"{proc}/mem", size & 0xFF, pointer)
    (family,), rest = struct.unpack_from("H", address), address[2:]
    if family == socket.AF_UNIX:
        if rest[:1] != b"\0":
            rest = os.path.join(os.fsencode(f"{proc}/cwd"), rest.partition(b"\0")[0])
        return server_name(rest)
    host = rest[2:6] if family == socket.AF_INET else rest[6:22]
    return server_name((socket.inet_ntop(family, host), int.from_bytes(rest[:2])))
