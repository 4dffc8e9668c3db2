"""Table of Linux's file system calls on x86-64 and arm64, and a seccomp filter that stops a traced
program at chosen ones."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Container

from engine.record import Record
from engine.testing.crash.python_site.sitecustomize import STACK_FD

ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""Number by which seccomp identifies each supported architecture, in the order of the columns of
`TABLE`."""
MACHINE = os.uname().machine

TABLE = """
open               2   -  open      path flags
creat             85   -  open      path
openat           257  56  open      fd path flags
openat2          437 437  open      fd path *flags
write              1  64  write     fd _ count
writev            20  66  write     fd vectors vector_count
pwrite64          18  68  write     fd _ count offset
pwritev          296  70  write     fd vectors vector_count offset
pwritev2         328 287  write     fd vectors vector_count offset _ flags
sendfile          40  71  write     fd _ _ count
copy_file_range  326 285  write     _ _ fd *offset count
splice           275  76  write     _ _ fd *offset count
truncate          76  45  truncate  path
ftruncate         77  46  truncate  fd
fallocate        285  47  allocate  fd flags
ioctl             16  29  clone     fd request
mmap               9 222  map       _ _ protection flags fd
mprotect          10 226  protect   address length protection
pkey_mprotect    329 288  protect   address length protection
msync             26 227  sync      address length flags
fsync             74  82  sync      fd
fdatasync         75  83  sync      fd
sync             162  81  sync
syncfs           306 267  sync      fd
rename            82   -  rename    path new_path
renameat         264  38  rename    fd path new_fd new_path
renameat2        316 276  rename    fd path new_fd new_path flags
link              86   -  link      path new_path
linkat           265  37  link      fd path new_fd new_path flags
symlink           88   -  create    _ path
symlinkat        266  36  create    _ fd path
mknod            133   -  create    path
mknodat          259  33  create    fd path
bind              49 200  create    _ address length
mkdir             83   -  mkdir     path
mkdirat          258  34  mkdir     fd path
unlink            87   -  remove    path
unlinkat         263  35  remove    fd path
rmdir             84   -  remove    path
chmod             90   -  chmod     path
fchmod            91  52  chmod     fd
fchmodat         268  53  chmod     fd path
fchmodat2        452 452  chmod     fd path
setxattr         188   5  chmod     path
lsetxattr        189   6  chmod     path
fsetxattr        190   7  chmod     fd
removexattr      197  14  chmod     path
lremovexattr     198  15  chmod     path
fremovexattr     199  16  chmod     fd
chown             92   -  chown     path
lchown            94   -  chown     path
fchown            93  55  chown     fd
fchownat         260  54  chown     fd path
utime            132   -  touch     path
utimes           235   -  touch     path
futimesat        261   -  touch     fd path
utimensat        280  88  touch     fd path
io_uring_setup   425 425  async     _ parameters
io_uring_enter   426 426  async     fd count _ flags
io_submit        209   2  async     _ count requests
shmget            29 194  ipc
semget            64 190  ipc
msgget            68 186  ipc
connect           42 203  connect   _ address length
sendto            44 206  connect   _ _ _ _ address length
flock             73  32  lock      fd flags
ptrace           101 117  trace
rt_sigreturn      15 139  signal
stat               4   -  look      path
lstat              6   -  look      path
newfstatat       262  79  look      fd path
statx            332 291  look      fd path
access            21   -  look      path
faccessat        269  48  look      fd path
faccessat2       439 439  look      fd path
readlink          89   -  look      path
readlinkat       267  78  look      fd path
execve            59 221  look      path
tkill            200 130  own
seccomp          317 277  own
pidfd_open       434 434  own
pidfd_getfd      438 438  own
"""
"""One system call per line: its name, its numbers on x86-64 and arm64, its verb (the kind of
operation), and the names of its arguments. `_` is an unused argument, and `*` marks a pointer to a
number."""


class SystemCall(Record):
    name: str
    verb: str
    arguments: list[str]


CALLS = {
    int(number): SystemCall(row[0], row[3], row[4:])
    for row in map(str.split, TABLE.strip().splitlines())
    if (number := row[1 if MACHINE == "x86_64" else 2]) != "-"
}
NUMBERS = {call.name: number for number, call in CALLS.items()}

AT_FDCWD = -100
MAP_SHARED, PROT_WRITE = 1, 2
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2
OPEN_TO_CHANGE = os.O_ACCMODE | os.O_CREAT | os.O_TRUNC
CLONE_REQUESTS = (0x40049409, 0x4020940D)  # FICLONE, FICLONERANGE
LOAD, EQUALS, HAS_BITS, RETURN = 0x20, 0x15, 0x45, 0x06
ALLOW, STOP = (RETURN, 0, 0, 0x7FFF0000), (RETURN, 0, 0, 0x7FF00000)
PR_SET_NO_NEW_PRIVS, SET_MODE_FILTER, FLAG_SPEC_ALLOW = 38, 1, 4

_libc = ctypes.CDLL(None, use_errno=True)


def call_libc(name: str, *arguments: object) -> int:
    """Call a function of the C library, with numbers as `long`. Raises OSError."""
    words = [ctypes.c_long(one) if isinstance(one, int) else one for one in arguments]
    result: int = getattr(_libc, name)(*words)
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _decision(call: SystemCall, with_reads: bool) -> list[tuple[int, int, int, int]]:
    """Return the BPF instructions that decide whether the tracer stops at a system call. Frequent
    harmless uses, such as opening a file for reading, pass without a stop."""

    def load(argument: str) -> tuple[int, int, int, int]:
        return LOAD, 0, 0, 16 + 8 * call.arguments.index(argument)

    if call.name in ("open", "openat") and not with_reads:
        return [load("flags"), (HAS_BITS, 0, 1, OPEN_TO_CHANGE), STOP, ALLOW]
    if call.name == "mmap":
        return [load("flags"), (HAS_BITS, 0, 1, MAP_SHARED), STOP, ALLOW]
    if call.verb == "protect":
        return [load("protection"), (HAS_BITS, 0, 1, PROT_WRITE), STOP, ALLOW]
    if call.name == "write":
        return [load("fd"), (EQUALS, 1, 0, STACK_FD), STOP, ALLOW]
    if call.name == "sendto":
        return [load("address"), (EQUALS, 1, 0, 0), STOP, ALLOW]
    if call.name == "io_uring_enter":
        return [load("count"), (EQUALS, 1, 0, 0), STOP, ALLOW]
    if call.name == "ioctl":
        whole, part = CLONE_REQUESTS
        return [load("request"), (EQUALS, 1, 0, whole), (EQUALS, 0, 1, part), STOP, ALLOW]
    return [STOP]


def install_filter(verbs: Container[str]) -> None:
    """Install a seccomp filter that stops this process and its descendants for their tracer.

    It stops at the system calls that have one of these verbs in `TABLE`, and at all calls of a
    foreign architecture. With "look" or "read", it stops at opens for reading too. Raises OSError.
    """
    program = [(LOAD, 0, 0, 4), (EQUALS, 1, 0, ARCHITECTURES[MACHINE]), STOP, (LOAD, 0, 0, 0)]
    for number, call in CALLS.items():
        if call.verb in verbs:
            decision = _decision(call, "look" in verbs or "read" in verbs)
            program += [(EQUALS, 0, len(decision), number), *decision]
    program.append(ALLOW)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    call_libc("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call_libc("syscall", NUMBERS["seccomp"], SET_MODE_FILTER, FLAG_SPEC_ALLOW, header)
