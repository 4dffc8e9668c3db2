"""Runs a program under ptrace, and shows an observer the system calls that a seccomp filter picks.

Calls whose result the observer wants are executed one at a time, in all threads and processes, so
the order of the recording is the real one.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import struct
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from math import inf

from engine.testing.crash import system_calls
from engine.testing.crash.system_calls import ARCHITECTURES, AT_FDCWD, MACHINE, call_libc
from engine.testing.crash.tree import Undecided

CONTINUE, UNTIL_RESULT, SEIZE, LISTEN, GET_CALL = 7, 24, 0x4206, 0x4208, 0x420E
GET_MESSAGE, GET_REGISTERS, SET_REGISTERS = 0x4201, 0x4204, 0x4205
OPTIONS = 0x10009F  # TRACESYSGOOD, FORK, VFORK, CLONE, EXEC, SECCOMP; EXITKILL
EVENT_EXEC, EVENT_SECCOMP, EVENT_STOP, RESULT_STOP = 4, 7, 128, signal.SIGTRAP | 0x80
ALL_THREADS = 0x40000000
CALL_INFO = struct.Struct("4xI16x7q")
RESULT_REGISTER, *ARGUMENT_REGISTERS = (
    (10, 14, 13, 12, 7, 9, 8) if MACHINE == "x86_64" else (0, 0, 1, 2, 3, 4, 5)
)
"""Indexes in `user_regs_struct` of the registers for a system call's result and arguments. On
x86-64 they are rax, and rdi, rsi, rdx, r10, r8, r9. On arm64 they are x0, and x0 to x5."""
WAKE_SIGNALS = (signal.SIGCHLD, signal.SIGIO)
IDLE_SECONDS = 0.05
PATH_BYTES = 4096
AF_UNIX = b"\1\0"
RWF_SYNCS, RWF_APPEND = 6, 16
VECTOR, VECTORS_MAX = struct.Struct("QQ"), 1024

EXECUTE, EXECUTE_BESIDE_OTHERS = 0, -1
Observation = Generator[int, int | None]
"""Generator with which an observer follows one system call. It is started before the call executes.

`yield EXECUTE` runs the call and returns its result, or None if the thread died. `yield
EXECUTE_BESIDE_OTHERS` does the same without holding up other threads, for a call that may wait for
one of them. After the call, yielding a signal number sends that signal to the thread, and resumes
once its handler has returned.
"""


def require_tracing() -> None:
    """Raise Undecided if programs cannot be traced on this kind of system."""
    if not (
        sys.platform == "linux"
        and MACHINE in ARCHITECTURES
        and sys.maxsize > 1 << 32
        and hasattr(signal, "sigtimedwait")
        and [*map(int, re.findall(r"\d+", os.uname().release)[:2])] >= [5, 3]
    ):
        raise Undecided("programs can be traced only on Linux 5.3 or later, on x86-64 or arm64")


def wait_for_children() -> None:
    """Wait a moment for one of `WAKE_SIGNALS`, which the caller has blocked."""
    signal.sigtimedwait(WAKE_SIGNALS, IDLE_SECONDS)


def read_proc(path: str, size: int = 4096, offset: int = 0) -> bytes:
    """Read a file in /proc. Raises ProcessLookupError if the process or the requested data is gone,
    or PermissionError."""
    try:
        fd = os.open(path, os.O_RDONLY)
        try:
            return os.pread(fd, size, offset)
        finally:
            os.close(fd)
    except PermissionError:
        raise
    except OSError:
        raise ProcessLookupError from None


class StoppedCall:
    """A system call at which a traced thread is stopped.

    Methods raise ProcessLookupError if the thread was killed. They also raise it for an invalid
    argument, which would make the call fail anyway.
    """

    def __init__(self, thread: int, number: int, values: list[int]) -> None:
        self.thread, self.proc = thread, f"/proc/{thread}"
        self.name, self.verb, self._names = system_calls.CALLS[number]
        self._values = dict(zip(self._names, values, strict=False))
        self.result: int | None = None
        """The result that the program gets, once an observer has let the call execute."""

    def has(self, name: str) -> bool:
        return name in self._values

    def number(self, name: str, default: int = 0) -> int:
        if pointer := self._values.get(f"*{name}"):
            return int.from_bytes(read_proc(f"{self.proc}/mem", 8, pointer), "little")
        value = self._values.get(name, default)
        return ctypes.c_int(value).value if name.endswith("fd") else value

    def path(self, prefix: str = "") -> str:
        """Return a path under which the tracer can reach the file that the call refers to. With the
        prefix "new_", return the target of a rename or link."""
        text = b""
        if pointer := self._values.get(f"{prefix}path"):
            text = read_proc(f"{self.proc}/mem", PATH_BYTES, pointer)
        elif self.name == "bind" or self.verb == "connect":
            size = self.number("length") % PATH_BYTES
            text = read_proc(f"{self.proc}/mem", size, self.number("address"))
            text = text[2:] if text[:2] == AF_UNIX else b""
        path, fd = os.fsdecode(text.partition(b"\0")[0]), self.number(f"{prefix}fd", AT_FDCWD)
        if path.startswith("/"):
            for number, stream in enumerate(("/dev/stdin", "/dev/stdout", "/dev/stderr")):
                path = f"/dev/fd/{number}" if path == stream else path
            return re.sub("^/(proc/(thread-)?self(?=/)|dev(?=/fd/))", self.proc, path).rstrip("/")
        start = "cwd" if fd == AT_FDCWD else f"fd/{fd}"
        return f"{self.proc}/{start}/{path}".rstrip("/")

    def position_and_flags(self) -> tuple[int, int]:
        """Return the file position and the open flags of the descriptor that the call uses."""
        words = read_proc(f"{self.proc}/fdinfo/{self.number('fd')}").split()
        return int(words[1]), int(words[3], 8)

    def lengths(self) -> list[int]:
        """Return the lengths of the buffers of a write."""
        if self.has("count"):
            return [self.number("count") % (1 << 64)]
        size = VECTOR.size * min(self.number("vector_count") % (1 << 32), VECTORS_MAX)
        vectors = read_proc(f"{self.proc}/mem", size, self.number("vectors")).ljust(size, b"\0")
        return [length for _, length in VECTOR.iter_unpack(vectors)]

    def write_target(self, size: int) -> tuple[int, bool]:
        """Return the offset of a write to a file of this size, and whether the write syncs."""
        position, open_flags = self.position_and_flags()
        offset, flags = self.number("offset", -1), self.number("flags")
        if open_flags & os.O_APPEND or flags & RWF_APPEND:
            offset = size
        syncs = bool(open_flags & os.O_DSYNC or flags & RWF_SYNCS)
        return position if offset < 0 else offset, syncs

    def set_result(self, result: int) -> None:
        """Replace the result of the executed call."""
        self.result = result
        self._set_register(RESULT_REGISTER, result)

    @contextmanager
    def replacing(self, name: str, value: int) -> Iterator[None]:
        """Replace one argument of the system call while the block executes that call.

        The original value is restored afterwards, since compiled code may use that register again.
        """
        register = ARGUMENT_REGISTERS[self._names.index(name)]
        self._set_register(register, value)
        yield
        if register != RESULT_REGISTER:
            self._set_register(register, self._values[name])

    def _set_register(self, index: int, value: int) -> None:
        registers = (ctypes.c_long * 64)()
        vector = (ctypes.c_long * 2)(ctypes.addressof(registers), ctypes.sizeof(registers))
        call_libc("ptrace", GET_REGISTERS, self.thread, 1, vector)
        registers[index] = value
        call_libc("ptrace", SET_REGISTERS, self.thread, 1, vector)


class CallObserver:
    """Base class for objects that a `Tracer` notifies of system calls. `verbs` selects the kinds of
    calls. An exception in an observer kills the traced program."""

    verbs: frozenset[str] = frozenset()

    def observe(self, call: StoppedCall) -> Observation:
        raise NotImplementedError

    def is_independent(self, call: StoppedCall) -> bool:
        """Return whether a call may pass unobserved while another one is executed."""
        return False

    def before_program(self, pid: int) -> None:
        """Hook that is called after a process has done an `exec`, before the new program runs."""

    def idle(self) -> None:
        """Hook that is called each time before the tracer waits for the traced processes."""


class Tracer:
    """Runs a program once under ptrace. The calling process must have one thread and no other
    children.

    `timeout` limits the run. `grace` limits how long other processes may outlive the program's main
    process.
    """

    def __init__(self, observer: CallObserver, timeout: float = inf, grace: float = inf) -> None:
        self._observer, self._grace = observer, grace
        self._deadline = time.monotonic() + timeout
        self.pid = 0
        self.exit_code: int | None = None
        self.has_expired = False
        self.threads: set[int] = set()
        self._observations: dict[int, tuple[Observation, int]] = {}
        self._calls: dict[int, StoppedCall] = {}
        """The last observed call of each thread."""
        self._active = 0
        """The thread whose call is being executed."""
        self._waiting: dict[int, int] = {}
        """Threads that are held stopped while another thread's call is executed, each with its
        `waitpid` status."""
        self._info = ctypes.create_string_buffer(CALL_INFO.size)

    def run(self, start: Callable[[], object]) -> int | None:
        """Fork a traced child that calls `start`, which must execute a program or exit.

        Wait until all traced processes have ended. Return the child's exit code, or None after a
        timeout. Raises Undecided if the program cannot be traced.
        """
        require_tracing()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, WAKE_SIGNALS)
        try:
            self._start(start)
            with suppress(ChildProcessError):
                while True:
                    self._step()
            return self.exit_code
        except BaseException:
            self.kill()
            with suppress(ChildProcessError):
                while True:
                    thread, status = os.waitpid(-1, ALL_THREADS)
                    if os.WIFSTOPPED(status):
                        os.kill(thread, signal.SIGKILL)
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def kill(self) -> None:
        """Kill all traced processes, also those that are just starting."""
        self._deadline = 0
        for thread in self.threads:
            with suppress(ProcessLookupError):
                os.kill(thread, signal.SIGKILL)

    def _start(self, start: Callable[[], object]) -> None:
        (seized, tell_seized), (errors, report_error) = os.pipe(), os.pipe()
        if not (pid := os.fork()):
            try:
                os.close(tell_seized)
                if os.read(seized, 1):
                    try:
                        system_calls.install_filter(self._observer.verbs)
                    except OSError as error:
                        os.write(report_error, bytes([error.errno or 1]))
                    else:
                        os.close(report_error)
                        signal.pthread_sigmask(signal.SIG_SETMASK, ())
                        start()
            finally:
                os._exit(127)
        self.pid = pid
        self.threads.add(pid)
        os.close(report_error)
        try:
            call_libc("ptrace", SEIZE, pid, 0, OPTIONS)
            os.write(tell_seized, b"1")
            os.set_blocking(errors, False)
            while (number := _read_if_ready(errors)) is None:
                self._step()  # a signal would stop the child
            if number:
                raise OSError(number[0], os.strerror(number[0]))
        except OSError as error:
            raise Undecided(
                f"the program cannot be traced ({error.strerror}): allow ptrace and seccomp in "
                "this container or with kernel.yama.ptrace_scope, and run it without a debugger"
            ) from None
        finally:
            for fd in (seized, tell_seized, errors):
                os.close(fd)

    def _step(self) -> None:
        """Handle the next stop or end of a thread. Raises ChildProcessError if none is left."""
        if self._waiting and not self._active:
            thread = next(iter(self._waiting))
            status = self._waiting[thread]
        else:
            thread, status = os.waitpid(-1, os.WNOHANG | ALL_THREADS)
        self._waiting.pop(thread, None)
        if not thread:
            self._observer.idle()
            wait_for_children()
        elif os.WIFSTOPPED(status):
            self.threads.add(thread)
            with suppress(ProcessLookupError):  # it was killed, and its end follows
                self._handle_stop(thread, status)
        else:
            self.threads.discard(thread)
            self._calls.pop(thread, None)
            self._finish(thread)
            if thread == self.pid and not self.has_expired:
                self.exit_code = os.waitstatus_to_exitcode(status)
                self._deadline = min(self._deadline, time.monotonic() + self._grace)
        if self.threads and time.monotonic() > self._deadline:
            self.has_expired = self.has_expired or self._deadline > 0
            self.kill()

    def _handle_stop(self, thread: int, status: int) -> None:
        event, number = status >> 16, os.WSTOPSIG(status)
        if not event and number != RESULT_STOP:
            call_libc("ptrace", CONTINUE, thread, 0, number)
            return
        if event:
            self._finish(thread)  # its signal handler has returned, or must wait
        if event == EVENT_EXEC:  # the thread has taken the ID of its process
            self.threads -= {_event_message(thread)} - {thread}
            self._observer.before_program(thread)
        if event and event != EVENT_SECCOMP:
            is_paused = event == EVENT_STOP and number != signal.SIGTRAP
            call_libc("ptrace", LISTEN if is_paused else CONTINUE, thread, 0, 0)
            return
        call_libc("ptrace", GET_CALL, thread, CALL_INFO.size, self._info)
        architecture, first, *values = CALL_INFO.unpack(self._info)
        if architecture != ARCHITECTURES[MACHINE]:
            raise Undecided("a program of 32 bits cannot be traced: use its build for 64 bits")
        call = StoppedCall(thread, first, values) if event else None
        if self._active not in (0, thread):
            if not (call and self._observer.is_independent(call)):
                self._waiting[thread] = status
                return
        elif call:
            self._calls[thread] = call
            self._advance(thread, self._observer.observe(call), None)
        else:
            self._calls[thread].result = first
            self._advance(thread, self._observations[thread][0], first)
        request = CONTINUE
        if thread in self._observations:
            if (wanted := self._observations[thread][1]) > 0:
                call_libc("syscall", system_calls.NUMBERS["tkill"], thread, wanted)
            else:
                request = UNTIL_RESULT
        call_libc("ptrace", request, thread, 0, 0)

    def _advance(self, thread: int, observation: Observation, result: int | None) -> None:
        if self._active == thread:
            self._active = 0
        try:
            wanted = observation.send(result)
        except StopIteration, ProcessLookupError:
            self._observations.pop(thread, None)
        except OSError as error:
            self._observations.pop(thread, None)
            with suppress(ProcessLookupError):
                _event_message(thread)  # fails if it was killed, which explains the error
                raise Undecided(
                    f"process {thread} or its files cannot be inspected ({error.strerror})"
                ) from None
        else:
            self._observations[thread] = observation, wanted
            if wanted != EXECUTE_BESIDE_OTHERS:
                self._active = self._active or thread

    def _finish(self, thread: int) -> None:
        while thread in self._observations:
            self._advance(thread, self._observations[thread][0], None)


def _event_message(thread: int) -> int:
    call_libc("ptrace", GET_MESSAGE, thread, 0, ctypes.byref(message := ctypes.c_long()))
    return message.value


def _read_if_ready(fd: int) -> bytes | None:
    try:
        return os.read(fd, 1)
    except BlockingIOError:
        return None
