"""Launcher of `engine.bench.stopwatch`: runs commands, and prints their time and peak memory.

This is a separate process because Linux passes a parent's peak memory on to its children. Run with
`-I -S` it takes 11 MB, which is the minimum of every reported peak. It adopts orphans of a command,
so that a helper that outlives its parent is counted, and none is left behind.

Each line on stdin is a request in JSON, and gets one line on stdout. The launcher ends its command
and itself when stdin is closed, which happens if its parent is killed.
"""

import _thread
import json
import os
import signal
import sys
import time
from contextlib import suppress
from queue import SimpleQueue

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

PR_SET_CHILD_SUBREAPER = 36
GRACE_SECONDS = 5.0
"""Time in which orphans, and a command that was interrupted, may end by themselves."""
KILL_INTERVAL_SECONDS = 0.2
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def adopt_orphans() -> None:
    """Become the parent of the command's descendants when their own parent ends. Without Linux and
    `ctypes`, do nothing."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def read_requests(requests: SimpleQueue[bytes]) -> None:
    """Pass on the lines of stdin. When it is closed, send SIGTERM to this process."""
    with open(0, "rb") as stdin:
        for line in stdin:
            requests.put(line)
    os.kill(os.getpid(), signal.SIGTERM)


def own_figures(name: str) -> dict[str, int]:
    """Return the numeric fields of the file /proc/self/`name`, by field name. The result is empty
    on macOS."""
    try:
        with open(f"/proc/self/{name}") as file:
            rows = [line.split() for line in file]
    except OSError:
        return {}
    return {row[0].rstrip(":"): int(row[1]) for row in rows if row[1:] and row[1].isdigit()}


def scheduler_seconds(process: int | str) -> tuple[float, float]:
    """Return how long the main thread of a process has run, and how long it has waited for a core.
    Both are 0 without scheduler statistics, as on macOS."""
    try:
        with open(f"/proc/{process}/schedstat", "rb", buffering=0) as file:
            running, queued, _ = file.read().split()
    except OSError:
        return 0.0, 0.0
    return int(running) / 1e9, int(queued) / 1e9


def start(request: dict[str, Any]) -> int:
    """Start the command in a process group of its own; return its pid."""
    write = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    os.chdir(request["cwd"])
    os.environ["PATH"] = request["environment"].get("PATH", os.defpath)
    if request["cores"] and hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, request["cores"])
    return os.posix_spawnp(
        request["command"][0],
        request["command"],
        request["environment"],
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, request["stdout"], write, 0o644),
            (os.POSIX_SPAWN_OPEN, 2, request["stderr"], write, 0o644),
        ],
        setpgroup=0,
        setsigmask=[],
        setsigdef=(signal.SIGPIPE, signal.SIGXFSZ),  # Python ignores them
    )


def kill_children(group: int) -> int:
    """Kill the command's process group and all children of this process, and return the number of
    children. Grandchildren are then adopted, and killed by the next call."""
    with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
        os.killpg(group, signal.SIGKILL)
    try:
        with open(f"/proc/self/task/{os.getpid()}/children") as file:
            children = [int(pid) for pid in file.read().split()]
    except OSError:
        return 1
    for pid in children:
        os.kill(pid, signal.SIGKILL)
    return len(children)


class Child:
    """The process of one measured command. The caller blocks signals while it is started."""

    def __init__(self, request: dict[str, Any]) -> None:
        self._request, self._io = request, own_figures("io")
        self._killed, self.is_interrupted = 0, False
        self._cpu = self._queued = 0.0
        self._largest = 0
        self._begin = time.monotonic()
        self._pid = start(request)
        self._executed_at = time.monotonic()

    def expire(self, *_: object) -> None:
        self._killed += kill_children(self._pid)

    def interrupt(self, *_: object) -> None:
        if not self.is_interrupted:  # a second signal would interrupt the command's cleanup
            self.is_interrupted = True
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGTERM)
            signal.setitimer(signal.ITIMER_REAL, GRACE_SECONDS)

    def finish(self) -> dict[str, object]:
        """Wait for the command and its orphans, and return the fields of a `Measurement`."""
        signal.setitimer(signal.ITIMER_REAL, self._request["timeout"])
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        status = self._leave_out_start() if self._request["stops_itself"] else None
        if status is None and sys.platform == "linux":  # reaping would delete its statistics
            self._queued -= scheduler_seconds("self")[1]
            os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOWAIT)
            end = time.monotonic()
            self._queued += scheduler_seconds("self")[1] + scheduler_seconds(self._pid)[1]
            status = self._wait(self._pid)
        else:
            status = self._wait(self._pid) if status is None else status
            end = time.monotonic()
        signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTS)
        timed_out, self._killed = self._killed > 0, 0
        lingered = self._end_orphans()
        io = {name: count - self._io[name] for name, count in own_figures("io").items()}
        return {
            "wall": end - self._begin,
            "cpu": self._cpu,
            "largest": self._largest * (1 if sys.platform == "darwin" else 1024),
            "read": io.get("rchar"),
            "written": io.get("wchar"),
            "inherited": own_figures("status").get("VmHWM", 0) * 1024,
            "code": os.waitstatus_to_exitcode(status),
            "timed_out": timed_out,
            "left_behind": self._killed,
            "started_at": self._begin,
            "executed_at": self._executed_at,
            "lingered": lingered,
            "queued": self._queued,
        }

    def _leave_out_start(self) -> int | None:
        """Wait until the command, a shell, has started and stopped itself. Then reset the clocks,
        and let it go on. Return its status if it has ended instead."""
        if not os.WIFSTOPPED(status := self._wait(self._pid, os.WUNTRACED)):
            return status
        self._cpu, self._queued = (-seconds for seconds in scheduler_seconds(self._pid))
        self._begin = time.monotonic()
        os.kill(self._pid, signal.SIGCONT)
        return None

    def _wait(self, pid: int, options: int = 0) -> int:
        _, status, used = os.wait4(pid, options)
        self._cpu += used.ru_utime + used.ru_stime
        self._largest = max(self._largest, used.ru_maxrss)
        return status

    def _end_orphans(self) -> float:
        """Wait for the processes that have outlived the command, and kill them after a while.
        Return the seconds until the last has ended."""
        begin, lingered = time.monotonic(), 0.0
        if self.is_interrupted:  # a shell does not pass the signal on
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._pid, signal.SIGTERM)
        signal.setitimer(signal.ITIMER_REAL, GRACE_SECONDS, KILL_INTERVAL_SECONDS)
        with suppress(ChildProcessError):
            while True:
                self._wait(-1)
                lingered = time.monotonic() - begin
        signal.setitimer(signal.ITIMER_REAL, 0)
        if sys.platform != "linux":  # the orphans were not adopted
            kill_children(self._pid)
        return lingered


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, (*INTERRUPTS, signal.SIGALRM))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    caught = [one for one in INTERRUPTS if signal.getsignal(one) != signal.SIG_IGN]  # see `nohup`
    requests: SimpleQueue[bytes] = SimpleQueue()
    _thread.start_new_thread(read_requests, (requests,))
    adopt_orphans()
    while True:
        for number in caught:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTS)
        request = json.loads(requests.get())
        signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTS)
        run = Child(request)
        signal.signal(signal.SIGALRM, run.expire)
        for number in caught:
            signal.signal(number, run.interrupt)
        with suppress(BrokenPipeError):  # the parent was killed
            os.write(1, json.dumps(run.finish()).encode() + b"\n")
        if run.is_interrupted:
            return


if __name__ == "__main__":
    main()
