"""System calls and /proc files that only Linux has, each with a fallback for macOS.

Other modules use only what both systems have; `tests/project/test_code_rules.py` lists the few
exceptions. `tests/macos` runs the fallbacks on Linux, so they use portable calls where possible.
Even the smallest jobs import this module, so its functions import what they need only when called.

The cores and memory reported here respect the limits of cgroups v1 and v2. A cgroup's limits also
apply to its descendants, so the process's own cgroup and all its ancestors are read. Files that are
missing or unreadable set no limit. Tests pass `root` as a prefix for every path.
"""

from __future__ import annotations

import os
import sys

from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from select import epoll
    from socket import SocketType
    from typing import IO

    from engine.runtime.poll_set import PollSet

IS_LINUX = sys.platform == "linux"

# --- sockets -------------------------------------------------------------------------------------

IPC_PATH_MAX = 107 if IS_LINUX else 103
"""Maximum bytes of a Unix socket's path, from `struct sockaddr_un`."""
HAS_ABSTRACT_SOCKETS = IS_LINUX
CAN_RESERVE_PORTS = IS_LINUX
"""Whether a port can be reserved with a bound socket that does not listen, while another socket
listens on the same port. macOS may route connections to the socket that does not listen, and then
drops them."""
PEER_CLOSED = 0x2000 if IS_LINUX else 0x10
"""Event of a poller for a peer that has closed its end: EPOLLRDHUP, or POLLHUP."""
NO_SIGPIPE = 0x4000 if IS_LINUX else 0
"""Flag for `send` that prevents SIGPIPE (MSG_NOSIGNAL), or 0 on macOS. Python ignores SIGPIPE by
default, so the flag matters only in programs that have changed that."""
TCP_INFO = 11 if IS_LINUX else 0
"""The socket option that returns Linux's `struct tcp_info`; 0 on systems without it."""
_SOL_LOCAL, _LOCAL_PEERPID = 0, 2  # of macOS

KERNEL_FOLDERS = ("/dev/fd/", "/proc/", "/sys/")
"""Folders whose files show the state of the system, and hold no data."""


def new_poller() -> epoll | PollSet:
    """Return an epoll object or its substitute. Both take the masks `select.POLLIN` and so on."""
    if IS_LINUX:
        import select

        return select.epoll()
    from engine.runtime.poll_set import PollSet

    return PollSet()


def keepalive_options(idle: int, interval: int, count: int) -> list[tuple[int, int]]:
    """Return (TCP socket option, value) pairs that set the timing of keepalive probes. Options that
    this system lacks are left out."""
    import socket

    names = "TCP_KEEPIDLE" if IS_LINUX else "TCP_KEEPALIVE", "TCP_KEEPINTVL", "TCP_KEEPCNT"
    pairs = zip(names, (idle, interval, count), strict=True)
    return [(getattr(socket, name), value) for name, value in pairs if hasattr(socket, name)]


def peer_pid(connection: SocketType) -> int:
    """Return the pid of the process at the other end of a Unix socket. On macOS, return 0 if that
    process has disconnected."""
    import socket

    level = socket.SOL_SOCKET if IS_LINUX else _SOL_LOCAL
    option = socket.SO_PEERCRED if IS_LINUX else _LOCAL_PEERPID
    try:
        return int.from_bytes(connection.getsockopt(level, option, 4), sys.byteorder)
    except OSError:
        return 0


# --- files ---------------------------------------------------------------------------------------


def unnamed_file(label: str) -> IO[bytes]:
    """Return an empty temporary file that has no path. Raises OSError.

    The file is in memory (a memfd) if the system and this build of Python support that; `label` is
    then its name in /proc.
    """
    if hasattr(os, "memfd_create"):
        try:
            return open(os.memfd_create(label), "w+b")
        except OSError:
            pass  # the kernel or a sandbox refuses the call
    import tempfile

    return tempfile.TemporaryFile()


def allocate_file(fd: int, size: int) -> None:
    """Extend an empty file to `size` zero bytes and allocate their disk space. Raises OSError."""
    if IS_LINUX:
        os.posix_fallocate(fd, 0, size)
    else:
        while size:
            size -= os.write(fd, bytes(size))


def start_writeback(fd: int, start: int, size: int) -> None:
    """Ask the kernel to start writing a range of a file to disk, without waiting for it. Do nothing
    on systems without `posix_fadvise`."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, start, size, os.POSIX_FADV_DONTNEED)


def open_descriptors() -> set[int]:
    """Return the file descriptors of this process. Raises OSError on a Linux without /proc."""
    found = set()
    for fd in map(int, os.listdir("/proc/self/fd" if IS_LINUX else "/dev/fd")):
        try:
            os.get_inheritable(fd)
        except OSError:
            continue  # it was that of the listing
        found.add(fd)
    return found


def path_of(fd: int) -> str:
    """Return the current path of an open file. Raises OSError."""
    if sys.platform == "darwin":
        import fcntl

        return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
    return os.readlink(f"/proc/self/fd/{fd}")


# --- signals and exits ---------------------------------------------------------------------------

PARENT_IS_A_THREAD = IS_LINUX
"""Whether `parent_death_signal` fires when the thread that started the child ends, as on Linux, and
not only when the whole parent process ends."""
_SIGKILL = 9
_PR_SET_CHILD_SUBREAPER = 36
_GUARD = ("/bin/sh", "-c", 'read -r line || kill -s KILL -- "-$0" 2>/dev/null')
_has_pidfd: bool | None = None if IS_LINUX else False
_death_signal = bytearray(1)


def has_pidfd() -> bool:
    """Return whether pidfds (descriptors that refer to a process) work here. They need Linux 5.3 or
    later, and some sandboxes forbid them."""
    global _has_pidfd
    if _has_pidfd is None:
        try:
            fd = pidfd_open(os.getpid())
            try:
                pidfd_send_signal(fd, 0)  # signal 0 only checks that the call is permitted
            finally:
                os.close(fd)
            _has_pidfd = True
        except OSError:
            _has_pidfd = False
    return _has_pidfd


def pidfd_open(pid: int) -> int:
    """Return a pidfd, a descriptor that refers to the process `pid`. Raises OSError on failure, and
    always on macOS.

    If Python lacks `os.pidfd_open` because it was built for an old Linux, as conda's is, compiled
    code makes the system call.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    from engine.kernels import process

    return process.pidfd_open(pid)


def pidfd_send_signal(fd: int, number: int) -> None:
    """Send a signal to the process that a pidfd stands for. Raises OSError."""
    import signal

    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(fd, number)
    else:
        from engine.kernels import process

        process.pidfd_send_signal(fd, number)


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Return False if the group is empty, belongs to another
    user, or on macOS has only zombies."""
    try:
        os.killpg(group, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def parent_death_signal(number: int) -> None:
    """Have this process get a signal when its parent ends; 0 cancels that. The parent may have
    ended already, so check `os.getppid` afterwards.

    Linux sends the signal when the parent's thread ends. On macOS a thread of this process sends
    it, which does not survive `exec`: see `guard_program`.
    """
    from engine.kernels import process

    global _death_signal
    if IS_LINUX:
        process.parent_death_signal(number)
        return
    _death_signal[0] = 0
    if number:
        _death_signal = bytearray([number])
        process.watch_parent(_death_signal)


def guard_before_exec() -> Callable[[], None]:
    """Return a function that a child calls between fork and exec, so that Linux kills it when this
    process dies. Use it together with `guard_program`.

    The function makes at most one system call, so it needs no lock that another thread of the
    parent could have held at the fork.
    """
    from engine.kernels import process

    return lambda: process.parent_death_signal(_SIGKILL)


def guard_program(pid: int) -> Callable[[], None]:
    """Have the child `pid`, which leads a process group and may run any program, killed if this
    process dies. Return a function that cancels this; call it once, after the child has ended.

    On Linux there is nothing to do, because `guard_before_exec` has arranged the kill.
    """
    return (lambda: None) if IS_LINUX else guard_group(pid)


def guard_group(group: int) -> Callable[[], None]:
    """Have a process group killed if this process dies, and return a function that cancels this. A
    helper shell reads from a pipe to this process, and kills the group if the pipe closes."""
    if not os.path.exists(_GUARD[0]):  # as in a minimal container
        return lambda: None
    theirs, ours = os.pipe()
    stdin = [(os.POSIX_SPAWN_DUP2, theirs, 0)]
    guard = os.posix_spawn(_GUARD[0], [*_GUARD, str(group)], {}, file_actions=stdin, setpgroup=0)

    def release() -> None:
        os.write(ours, b"\n")
        os.close(ours)
        os.close(theirs)
        try:
            os.waitpid(guard, 0)
        except ChildProcessError:
            pass  # other code has reaped it

    return release


def wait_until_stopped(pid: int) -> None:
    """Wait until a child has stopped or exited, and do not reap it."""
    if not IS_LINUX:
        from engine.waiting import wait_until

        wait_until(lambda: (read_activity(pid) or "T")[0] in "TZ", None, 0.001)
        return
    try:
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    except ChildProcessError:
        pass  # it was reaped, or is the child of a process that has waited for it


def adopt_orphans() -> None:
    """Make this process the parent of any descendant whose own parent ends. macOS cannot do that:
    see `unadopted_descendants`."""
    if IS_LINUX:
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def unadopted_descendants() -> list[int]:
    """Return the pids of descendants that the caller must end itself, because this system cannot
    make it the parent of orphaned processes. On Linux, which can, the list is empty. On macOS it
    has the running descendants of this process, and the other members of the session that this
    process leads."""
    if IS_LINUX:
        return []
    import psutil

    found, own = [], psutil.Process()
    descendants = own.children(recursive=True)
    for process in psutil.process_iter():
        try:
            is_ours = process in descendants or os.getsid(process.pid) == own.pid
            if is_ours and process.pid not in (0, own.pid) and process.status() != "zombie":
                found.append(process.pid)
        except OSError, psutil.Error:
            continue  # it has ended
    return found


# --- the machine and its limits ------------------------------------------------------------------

UNLIMITED = 1 << 62
"""Value from which a limit means "no limit". Without a limit, cgroups v1 report about 2**63
bytes."""
OPEN_FILES_MAX = 1 << 62 if IS_LINUX else 10240
"""Highest soft limit of open files that the system is sure to accept, if the hard limit allows
it."""
CAN_PIN = IS_LINUX
"""Whether a process can be restricted to one core."""


def pin_thread(thread: int, cores: set[int]) -> None:
    """Restrict a thread to `cores`; 0 is the calling thread. Do nothing on macOS. Raises
    ProcessLookupError if the thread has ended."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(thread, cores)


def allowed_cores() -> set[int]:
    """Return the numbers of the cores on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return os.sched_getaffinity(0)
    return set(range(os.cpu_count() or 1))


def usable_cores(root: str = "") -> int:
    """Return how many cores this process can use, given its affinity mask and the CPU quotas of its
    cgroups. The result is at least 1."""
    cores = len(allowed_cores())
    for folder in _cgroups(root, "cpu"):
        quota, _, period = _text(f"{folder}/cpu.max").partition(" ")
        if not period:
            quota = _text(f"{folder}/cpu.cfs_quota_us")
            period = _text(f"{folder}/cpu.cfs_period_us")
        microseconds, each = _number(quota), _number(period)
        if microseconds < UNLIMITED and 0 < each < UNLIMITED:
            cores = min(cores, -(-microseconds // each))
    return max(cores, 1)


def available_memory(root: str = "") -> int:
    """Return the bytes that this process can still allocate without swapping or hitting a limit.

    Where the kernel does not report available memory (macOS), half of the physical memory counts.
    The page cache counts as available, since the kernel drops it when processes need the memory.
    """
    available = _fields(_text(f"{root}/proc/meminfo")).get("MemAvailable:", -1) << 10
    if available < 0:
        available = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2
    for folder in _cgroups(root, "memory"):
        statistics = _fields(_text(f"{folder}/memory.stat"))
        names = ("memory.max", "memory.high", "memory.limit_in_bytes")
        limit = min([_number(_text(f"{folder}/{name}")) for name in names])
        # In v1 this includes the limits of ancestors that are not mounted, such as an ECS task.
        limit = min(limit, statistics.get("hierarchical_memory_limit", UNLIMITED))
        if limit < UNLIMITED:
            available = min(available, limit - _used(folder, statistics))
    return max(available, 0)


def out_of_memory() -> str:
    """Return the message that the user sees after a MemoryError. It names the `ulimit` that is set,
    or else the available memory."""
    import resource

    for kind, name in ((resource.RLIMIT_AS, "ulimit -v"), (resource.RLIMIT_DATA, "ulimit -d")):
        if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            return (
                f"The command needs more than {limit:,} bytes of memory, which is the limit "
                f"({name}): raise it, or give a smaller input."
            )
    return (
        f"The command needs more than the {available_memory():,} bytes of memory that are "
        "available: free some, or give a smaller input."
    )


def raise_descriptor_limit() -> int:
    """Raise the soft limit of open files (often 1024) to the hard limit, and return it."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES_MAX)), hard))
    except OSError, ValueError:
        pass  # the kernel's own limit is lower
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return UNLIMITED if soft == resource.RLIM_INFINITY else soft


def limit_memory(kind: int, limits: tuple[int, int]) -> None:
    """Set the rlimit `kind`, RLIMIT_AS or RLIMIT_DATA, on Linux. On macOS do nothing: every process
    there has reserved hundreds of gigabytes of addresses, and a lower limit is refused."""
    if IS_LINUX:
        import resource

        resource.setrlimit(kind, limits)


def cpu_model() -> str:
    """Return the name of the processor, or else that of its architecture."""
    import platform

    for line in _text("/proc/cpuinfo").splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def boot_id() -> str:
    """Return the kernel's ID of the current boot, or "" on macOS. Readings of the monotonic clock
    are comparable only within one boot."""
    return _text("/proc/sys/kernel/random/boot_id")


# --- what processes do and use -------------------------------------------------------------------


def read_activity(pid: int) -> tuple[str, int, int] | None:
    """Return the scheduler's data on the main thread of a process, or None if the process has
    ended: (state letter, nanoseconds spent running, nanoseconds spent waiting for a core).

    Both times are 0 if the kernel keeps no scheduler statistics. On macOS the state is T (stopped),
    Z (zombie) or S (anything else).
    """
    if not IS_LINUX:
        import psutil

        try:
            return {"stopped": "T", "zombie": "Z"}.get(psutil.Process(pid).status(), "S"), 0, 0
        except psutil.Error:
            return None
    if not (fields := _stat_fields(f"/proc/{pid}/task/{pid}")):
        return None
    running, waiting = _read(f"/proc/{pid}/schedstat").split()[:2] or (b"0", b"0")
    return fields[0].decode(), int(running), int(waiting)


def thread_clocks() -> tuple[float, float, float]:
    """Return three clocks in seconds: the monotonic time, this thread's CPU time, and the time that
    this thread has waited for a core. The third is 0 without scheduler statistics, as on macOS."""
    from time import monotonic, thread_time

    def queued() -> float:
        fields = _read("/proc/thread-self/schedstat").split()
        return int(fields[1]) / 1e9 if fields else 0.0

    for _ in range(10):
        waited, now, cpu = queued(), monotonic(), thread_time()
        if waited == queued():  # otherwise the thread has lost its core between the readings
            break
    return now, cpu, waited


def thread_states(pid: int) -> dict[tuple[int, ...], bytes]:
    """Return the state letter, such as R for runnable, of each thread of a process and of its
    descendants. The result is empty on macOS.

    Each key lists the pids from `pid` down to the thread's process, and then the thread's ID.
    """
    states: dict[tuple[int, ...], bytes] = {}
    paths: list[tuple[int, ...]] = [(pid,)]
    for path in paths:
        for folder in _thread_folders(path[-1]):
            if fields := _stat_fields(folder):
                states[(*path, int(os.path.basename(folder)))] = fields[0]
            paths += [(*path, int(child)) for child in _read(f"{folder}/children").split()]
    return states


def waits_for_a_thread(thread: int) -> bool | None:
    """Return whether the sleeping thread with this ID can be woken only by another thread or
    process, not by a timer or a device. The result is True if it waits for a child process, for a
    pipe, or for a lock without a timeout, and None if the kernel does not show what it waits for.
    """
    function = _read(f"/proc/{thread}/wchan")
    if function in (b"", b"0"):  # also while a thread that has just fallen asleep is in a run queue
        return None
    if b"futex" in function:
        return _read(f"/proc/{thread}/syscall").split()[4:5] == [b"0x0"]  # the call's timeout
    return function == b"do_wait" or b"pipe" in function


def can_watch_threads() -> bool:
    """Return whether the kernel has the files for `thread_clocks` and `thread_states`."""
    has_statistics = any(map(int, _read("/proc/thread-self/schedstat").split()))
    return has_statistics and os.path.exists("/proc/thread-self/children")


def read_usage(pid: int) -> tuple[float, int, int] | None:
    """Return (CPU seconds, resident bytes, peak resident bytes) of a process, or None if it has
    ended.

    On Linux the seconds include those of children that it has waited for. macOS does not report the
    peak, so the current size is returned in its place.
    """
    if not IS_LINUX:
        import psutil

        try:
            process = psutil.Process(pid)
            resident = process.memory_info().rss
            return (sum(process.cpu_times()[:2]), resident, resident) if resident else None
        except psutil.Error:
            return None
    ticks, status = _stat_fields(f"/proc/{pid}")[11:15], _read(f"/proc/{pid}/status")
    if not (peak := _size_in(status, b"VmHWM:")):  # a zombie has no memory
        return None
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), _size_in(status, b"VmRSS:"), peak


def peak_memory_of(pid: int) -> int:
    """Return the peak resident memory of a process in bytes (on macOS, the current size), or 0 if
    the process has ended."""
    if IS_LINUX:
        return _size_in(_read(f"/proc/{pid}/status"), b"VmHWM:")
    return usage[2] if (usage := read_usage(pid)) else 0


def own_peak_memory() -> int:
    """Return the largest resident memory of this process so far, in bytes."""
    if IS_LINUX:  # its ru_maxrss includes the parent's memory
        return peak_memory_of(os.getpid())
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def own_memory_figures(root: str = "") -> dict[str, int]:
    """Return the memory fields of /proc/self/status in bytes, by names such as "VmData:"."""
    lines = [
        line
        for line in _text(f"{root}/proc/self/status").splitlines()
        if line.startswith(("Vm", "Rss"))
    ]
    return {name: size << 10 for name, size in _fields("\n".join(lines)).items()}


def own_usage() -> dict[str, int]:
    """Return the CPU time, resident memory and number of open descriptors of this process, for a
    monitor on another host.

    If the process has run out of descriptors and so cannot read /proc, only the number of
    descriptors is returned.
    """
    import errno
    import resource
    from time import process_time

    try:
        if IS_LINUX:
            with open("/proc/self/statm", "rb", buffering=0) as file:
                resident = int(file.readall().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            # Since Linux 6.2 the size is the number of entries, which saves listing thousands.
            descriptors = os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd")) - 1
        else:
            import psutil

            process = psutil.Process()
            resident, descriptors = process.memory_info().rss, process.num_fds()
    except OSError as error:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return {"process_open_fds": limit} if error.errno == errno.EMFILE else {}
    return {
        "process_cpu_ms": int(process_time() * 1000),
        "process_resident_bytes": resident,
        "process_open_fds": descriptors,
    }


def bytes_read_by(pid: int) -> int:
    """Return the bytes that a process has read; 0 on macOS."""
    fields = _read(f"/proc/{pid}/io").split()
    return int(fields[1]) if fields else 0


def maps_file(pid: int, path: str) -> bool:
    """Return whether a process has this file mapped into its memory; False on macOS."""
    return os.fsencode(os.path.realpath(path)) in _read(f"/proc/{pid}/maps")


def proportional_memory_of(pid: int) -> int:
    """Return the PSS of a process in bytes: its resident memory, with each shared page divided
    among its users. Returns 0 where that is unknown, as on macOS."""
    fields = _read(f"/proc/{pid}/smaps_rollup").split()
    return int(fields[fields.index(b"Pss:") + 1]) * 1024 if b"Pss:" in fields else 0


def is_in_disk_wait(pid: int) -> bool:
    """Return whether a thread of a process is in an uninterruptible wait; False on macOS."""
    return any(_stat_fields(folder)[:1] == [b"D"] for folder in _thread_folders(pid))


def descendants_of(pid: int) -> list[int]:
    """Return the children of a process, their children, and so on."""
    if os.path.exists(f"/proc/self/task/{os.getpid()}/children"):
        found = [pid]
        for parent in found:
            for folder in _thread_folders(parent):
                found += map(int, _read(f"{folder}/children").split())
        return found[1:]
    import psutil  # slower, because it reads all processes of the machine

    try:
        return [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.Error:
        return []


# --- reading /proc and cgroups -------------------------------------------------------------------


def _used(folder: str, statistics: dict[str, int]) -> int:
    """Return the bytes charged to a cgroup that the kernel cannot reclaim."""
    usage = _text(f"{folder}/memory.current") or _text(f"{folder}/memory.usage_in_bytes") or "0"
    # In v1 only the fields with "total_" include the descendants, as the usage does.
    names = ("inactive_file", "active_file")
    cache = sum([statistics.get(f"total_{name}", statistics.get(name, 0)) for name in names])
    return max(int(usage) - cache, 0)


def _cgroups(root: str, controller: str) -> Iterator[str]:
    """Yield the folders of this process's cgroup and its ancestors, in which limits of
    `controller`, such as "memory" or "cpu", may be set. Both cgroups v1 and v2 are searched, since
    a system may use v1 for some controllers and v2 for others."""
    own = {}
    for line in _text(f"{root}/proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = path
    if not own:
        return
    mounts: dict[str, list[tuple[str, str]]] = {}
    for line in _text(f"{root}/proc/self/mountinfo").splitlines():
        mount, _, filesystem = line.partition(" - ")
        kind, _, options = filesystem.split(" ", 2)
        if kind == "cgroup2" or (kind == "cgroup" and controller in options.split(",")):
            top, point = mount.split(" ")[3:5]
            mounts.setdefault(kind, []).append((_unescape(top), _unescape(point)))
    for kind, path in own.items():
        if kind in mounts:
            yield from _ancestors(root, path, mounts[kind])


def _ancestors(root: str, path: str, mounts: list[tuple[str, str]]) -> Iterator[str]:
    """Yield the folder of the cgroup `path`, then those of its ancestors up to the mount point.

    A mount shows one subtree of the hierarchy; in a container that is only the container's own. If
    the mount came from another cgroup namespace, `path` may lie outside that subtree. Then only the
    mount point is yielded, as the best guess.
    """
    point, below = mounts[0][1], ""
    for top, where in sorted(mounts, key=lambda mount: len(mount[0])):
        prefix = top.rstrip("/")
        if f"{path}/".startswith(f"{prefix}/") and ".." not in path.split("/"):
            point, below = where, path[len(prefix) :].strip("/")
            break
    point = f"{root}{point.rstrip('/')}"
    while below:
        yield f"{point}/{below}"
        below = below.rpartition("/")[0]
    yield point


def _unescape(path: str) -> str:
    """Decode the octal escapes of mountinfo."""
    for character in " \t\n\\":
        path = path.replace(f"\\{ord(character):03o}", character)
    return path


def _fields(text: str) -> dict[str, int]:
    """Parse lines of a name and a number, as in /proc/meminfo and memory.stat."""
    rows = (line.split() for line in text.splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1}


def _number(text: str) -> int:
    """Parse a limit from a cgroup's file. Return `UNLIMITED` for "max", -1, or the empty text of a
    missing file."""
    return int(text) if text.isdigit() else UNLIMITED


def _thread_folders(pid: int) -> list[str]:
    try:
        return [f"/proc/{pid}/task/{thread}" for thread in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return []


def _stat_fields(folder: str) -> list[bytes]:
    """Return the fields of the `stat` file in a folder of /proc, beginning with the state letter.
    The process name before them is skipped; it may contain parentheses."""
    return _read(f"{folder}/stat").rpartition(b")")[2].split()


def _size_in(status: bytes, name: bytes) -> int:
    return int(status.partition(b"\n" + name)[2].partition(b"kB")[0] or 0) << 10


def _text(path: str) -> str:
    return os.fsdecode(_read(path)).rstrip("\n")


def _read(path: str) -> bytes:
    """Return the bytes of a file; b"" if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""
