"""Launcher of `engine.bench.stopwatch`: runs one command, and prints its time and peak memory.

This is a separate process because Linux passes a parent's peak memory on to its children. Run with
`-I -S` it takes 11 MB, which is the minimum of every reported peak. It adopts orphans of the
command, so that a helper that outlives its parent is counted, and none is left behind.

The command is ended when the launcher's stdin is closed, which happens if its parent is killed.

usage: python -I -S stopwatch_process.py TIMEOUT_SECONDS CORE STDOUT STDERR COMMAND [ARGUMENT …]
"""

import _thread
import json
import os
import resource
import signal
import sys
import time
from contextlib import suppress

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


def watch_parent() -> None:
    """Wait until stdin is closed, which means that the parent has died, and then send SIGTERM to
    this process."""
    os.read(0, 1)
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


def start(stdout: str, stderr: str, command: list[str]) -> int:
    """Start the command in a process group of its own; return its pid."""
    write = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    return os.posix_spawnp(
        command[0],
        command,
        os.environ,
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, stdout, write, 0o644),
            (os.POSIX_SPAWN_OPEN, 2, stderr, write, 0o644),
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


def resources_used(io_before: dict[str, int]) -> dict[str, float | None]:
    """Return the CPU time, peak memory and I/O of the children that have ended, by their names in
    `stopwatch.Measurement`. `io_before` has the counters of /proc/self/io before their start."""
    io = {name: count - io_before[name] for name, count in own_figures("io").items()}
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    unit = 1 if sys.platform == "darwin" else 1024  # unit of ru_maxrss
    return {
        "user": used.ru_utime,
        "system": used.ru_stime,
        "largest": used.ru_maxrss * unit,
        "read": io.get("rchar"),
        "written": io.get("wchar"),
        "inherited": own_figures("status").get("VmHWM", 0) * 1024,
    }


def main(timeout: str, core: str, stdout: str, stderr: str, *command: str) -> None:
    """Run the command and print its cost as JSON. A `timeout` of 0 means no limit. `core` pins the
    command to one core, unless it is empty."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (*INTERRUPTS, signal.SIGALRM))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _thread.start_new_thread(watch_parent, ())
    adopt_orphans()
    if core and hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {int(core)})
    io_before = own_figures("io")
    begin = time.monotonic()
    pid = start(stdout, stderr, list(command))
    executed_at = time.monotonic()
    killed, interrupted = 0, False

    def expire(*_: object) -> None:
        nonlocal killed
        killed += kill_children(pid)

    def interrupt(*_: object) -> None:
        nonlocal interrupted
        interrupted = True
        for number in INTERRUPTS:  # a second signal would interrupt the command's cleanup
            signal.signal(number, lambda *_: None)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        signal.setitimer(signal.ITIMER_REAL, GRACE_SECONDS)

    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, float(timeout))
    for number in INTERRUPTS:
        if signal.getsignal(number) != signal.SIG_IGN:  # as after `nohup`
            signal.signal(number, interrupt)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    _, status = os.waitpid(pid, 0)
    wall = time.monotonic() - begin
    signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTS)
    timed_out, killed = killed > 0, 0
    if interrupted:  # a shell does not pass the signal on
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGTERM)
    signal.setitimer(signal.ITIMER_REAL, GRACE_SECONDS, KILL_INTERVAL_SECONDS)
    lingered = 0.0
    with suppress(ChildProcessError):
        while True:
            os.wait()
            lingered = time.monotonic() - begin - wall
    signal.setitimer(signal.ITIMER_REAL, 0)
    if sys.platform != "linux":  # the orphans were not adopted
        kill_children(pid)
    cost = {
        **resources_used(io_before),
        "wall": wall,
        "code": os.waitstatus_to_exitcode(status),
        "timed_out": timed_out,
        "left_behind": killed,
        "started_at": begin,
        "executed_at": executed_at,
        "lingered": lingered,
    }
    with suppress(BrokenPipeError):  # the parent was killed
        os.write(1, json.dumps(cost).encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
