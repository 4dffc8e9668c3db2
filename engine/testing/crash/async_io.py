"""Tells whether a traced program may change or sync a file through io_uring or Linux's AIO.

The tracer sees only the calls that submit such requests. Many programs submit nothing that concerns
a file: libuv, and so Node.js, uses a ring for `epoll_ctl`. So the requests themselves are read.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import re
import struct

from engine.testing.crash.system_calls import NUMBERS, call_libc
from engine.testing.crash.tracer import GET_MESSAGE, StoppedCall, read_proc

SETUP_SQPOLL, ENTER_REGISTERED_RING, FIXED_FILE = 2, 16, 1
ENTRIES_OFFSET, ENTRY = 0x10000000, struct.Struct("BB2xi56x")
"""Offset at which a ring's submission queue entries are mapped, and the opcode, flags and
descriptor of one."""
HARMLESS_OPCODES = frozenset(
    (
        *(1, 4, 21, 22, 24, 49, 60),  # reads
        *(9, 10, 13, 16, 26, 27, 34, 45, 47, 48, 57, 58),  # sockets
        *(6, 7, 11, 12, 15, 29, 50, 51, 52, 53, 59),  # polls, timers and waits
        *(0, 14, 19, 20, 31, 32, 40),  # descriptors, buffers and the ring itself
    )
)
WRITE_OPCODES = (2, 5, 23, 61)
AIO_HARMLESS_OPCODES, AIO_OPCODE_OFFSET, AIO_REQUESTS_MAX = (0, 5, 7), 16, 1 << 16


class AsyncRequests:
    """Reads the asynchronous requests of one traced program."""

    def __init__(self) -> None:
        self._entries: dict[int, bytes] = {}
        """The submission queue entries of each ring at its last call, by inode."""

    def may_change_files(self, call: StoppedCall) -> bool:
        """Return whether a call with the verb "async" may lead to a change or a sync of a file.
        Raises ProcessLookupError if the thread was killed."""
        try:
            if call.name == "io_uring_setup":  # with SQPOLL, requests need no system call
                return bool(_number_at(call, call.number("parameters") + 8, 4) & SETUP_SQPOLL)
            if call.name == "io_submit":
                return _submits_changes(call)
            return bool(call.number("flags") & ENTER_REGISTERED_RING) or self._has_changes(call)
        except OSError:
            call_libc("ptrace", GET_MESSAGE, call.thread, 0, ctypes.byref(ctypes.c_long()))
            return True  # it lives, and its requests cannot be read

    def _has_changes(self, call: StoppedCall) -> bool:
        """Check each entry of a ring that is new, whether or not this call submits it."""
        inode = os.stat(call.path()).st_ino
        old, new = self._entries.get(inode, b""), _read_entries(call, inode)
        self._entries[inode] = new
        for start in range(0, len(new), ENTRY.size):
            opcode, flags, fd = ENTRY.unpack_from(new, start)
            part = slice(start, start + ENTRY.size)
            if opcode in HARMLESS_OPCODES or new[part] == old[part]:
                continue
            is_plain_write = opcode in WRITE_OPCODES and not flags & FIXED_FILE
            if not is_plain_write or os.path.isfile(f"{call.proc}/fd/{fd}"):
                return True
        return False


def _read_entries(call: StoppedCall, inode: int) -> bytes:
    """Return all submission queue entries of the ring that a call refers to. Raises OSError.

    The ring is mapped again, since many kernels show its entries neither in `fdinfo` nor in `mem`.
    """
    with open(f"{call.proc}/maps", "rb") as file:
        pattern = rb"(?m)^(\w+)-(\w+) \S+ %x \S+ %d +anon_inode" % (ENTRIES_OFFSET, inode)
        sizes = [int(end, 16) - int(start, 16) for start, end in re.findall(pattern, file.read())]
    if not sizes:
        raise FileNotFoundError
    pid = int(read_proc(f"{call.proc}/status").partition(b"\nTgid:")[2].split()[0])
    process = call_libc("syscall", NUMBERS["pidfd_open"], pid, 0)
    try:
        ring = call_libc("syscall", NUMBERS["pidfd_getfd"], process, call.number("fd"), 0)
    finally:
        os.close(process)
    try:
        with mmap.mmap(ring, max(sizes), prot=mmap.PROT_READ, offset=ENTRIES_OFFSET) as entries:
            return entries[:]
    finally:
        os.close(ring)


def _submits_changes(call: StoppedCall) -> bool:
    for index in range(min(call.number("count"), AIO_REQUESTS_MAX)):
        request = _number_at(call, call.number("requests") + 8 * index, 8)
        if _number_at(call, request + AIO_OPCODE_OFFSET, 2) not in AIO_HARMLESS_OPCODES:
            return True
    return False


def _number_at(call: StoppedCall, address: int, size: int) -> int:
    return int.from_bytes(read_proc(f"{call.proc}/mem", size, address), "little")
