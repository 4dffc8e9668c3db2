"""Resource limits of this process (cores, memory, file descriptors), and memory used so far.

Cores and memory are those of the machine, less the limits of cgroups v1 and v2. A cgroup's limits
also apply to its descendants, so the process's own cgroup and all its ancestors are read. Files
that are missing or unreadable set no limit. `root` precedes every path, for tests.
"""

from __future__ import annotations

import os

from engine.static_typing import Iterator

UNLIMITED = 1 << 62
"""Limits of this size or more mean "no limit": v1 then reports about 2**63 bytes."""


def usable_cores(root: str = "") -> int:
    """Return the number of cores in this process's affinity mask and CPU quotas, at least 1."""
    if hasattr(os, "sched_getaffinity"):
        cores = len(os.sched_getaffinity(0))
    else:
        cores = os.cpu_count() or 1
    for folder in _cgroups(root, "cpu"):
        quota, _, period = _read(f"{folder}/cpu.max").partition(" ")
        if not period:
            quota = _read(f"{folder}/cpu.cfs_quota_us")
            period = _read(f"{folder}/cpu.cfs_period_us")
        microseconds, each = _number(quota), _number(period)
        if microseconds < UNLIMITED and 0 < each < UNLIMITED:
            cores = min(cores, -(-microseconds // each))
    return max(cores, 1)


def available_memory(root: str = "") -> int:
    """Return the bytes that this process can still allocate without swapping or hitting a limit.

    Where the kernel does not report available memory (macOS), half of the physical memory counts.
    The page cache counts as available, since the kernel drops it when processes need the memory.
    """
    available = _fields(_read(f"{root}/proc/meminfo")).get("MemAvailable:", -1) << 10
    if available < 0:
        available = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2
    for folder in _cgroups(root, "memory"):
        statistics = _fields(_read(f"{folder}/memory.stat"))
        names = ("memory.max", "memory.high", "memory.limit_in_bytes")
        limit = min([_number(_read(f"{folder}/{name}")) for name in names])
        # In v1 this includes the limits of ancestors that are not mounted, such as an ECS task.
        limit = min(limit, statistics.get("hierarchical_memory_limit", UNLIMITED))
        if limit < UNLIMITED:
            available = min(available, limit - _used(folder, statistics))
    return max(available, 0)


def out_of_memory() -> str:
    """Return the message for a MemoryError."""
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

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError):
        pass  # macOS reports no hard limit, and refuses a soft limit as high as that
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return UNLIMITED if soft == resource.RLIM_INFINITY else soft


def peak_memory_of(pid: int) -> int:
    """Largest resident memory of a process so far, in bytes; 0 if it is gone or not known here."""
    try:
        with open(f"/proc/{pid}/status", "rb", buffering=0) as file:
            for line in file.read().splitlines():
                if line.startswith(b"VmHWM:"):
                    return int(line.split()[1]) * 1024
    except (FileNotFoundError, ProcessLookupError):
        pass
    return 0


def own_memory_figures(root: str = "") -> dict[str, int]:
    """Return the sizes in the status of this process, such as "VmData:", in bytes."""
    lines = [
        line
        for line in _read(f"{root}/proc/self/status").splitlines()
        if line.startswith(("Vm", "Rss"))
    ]
    return {name: size << 10 for name, size in _fields("\n".join(lines)).items()}


def own_peak_memory() -> int:
    """Return the largest resident memory of this process so far, in bytes."""
    if peak := peak_memory_of(os.getpid()):  # Linux's ru_maxrss includes the parent's memory
        return peak
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def _used(folder: str, statistics: dict[str, int]) -> int:
    """Return the bytes charged to a cgroup that the kernel cannot reclaim."""
    usage = _read(f"{folder}/memory.current") or _read(f"{folder}/memory.usage_in_bytes") or "0"
    # In v1 only the fields with "total_" include the descendants, as the usage does.
    names = ("inactive_file", "active_file")
    cache = sum([statistics.get(f"total_{name}", statistics.get(name, 0)) for name in names])
    return max(int(usage) - cache, 0)


# --- finding the cgroups -------------------------------------------------------------------------


def _cgroups(root: str, controller: str) -> Iterator[str]:
    """Yield the folders of this process's cgroup and its ancestors, in each hierarchy that may
    hold `controller`: on hybrid systems that is v1 for some controllers and v2 for others."""
    own = {}
    for line in _read(f"{root}/proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = path
    if not own:
        return
    mounts: dict[str, list[tuple[str, str]]] = {}
    for line in _read(f"{root}/proc/self/mountinfo").splitlines():
        mount, _, filesystem = line.partition(" - ")
        kind, _, options = filesystem.split(" ", 2)
        if kind == "cgroup2" or (kind == "cgroup" and controller in options.split(",")):
            top, point = mount.split(" ")[3:5]
            mounts.setdefault(kind, []).append((_unescape(top), _unescape(point)))
    for kind, path in own.items():
        if kind in mounts:
            yield from _ancestors(root, path, mounts[kind])


def _ancestors(root: str, path: str, mounts: list[tuple[str, str]]) -> Iterator[str]:
    """Yield the folders from that of the cgroup `path` up to its mount point.

    A mount shows one subtree of the hierarchy, and a container's shows only its own. `path` may lie
    outside it, if the mount came from another cgroup namespace: then its top is the best guess.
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


# --- reading files -------------------------------------------------------------------------------


def _read(path: str) -> str:
    """Return the text of a file without the final newline; "" if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return os.fsdecode(file.readall()).rstrip("\n")
    except OSError:
        return ""


def _fields(text: str) -> dict[str, int]:
    """Parse lines of a name and a number, as in /proc/meminfo and memory.stat."""
    rows = (line.split() for line in text.splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1}


def _number(text: str) -> int:
    """Parse a limit; "max", -1 and a missing file mean that there is none."""
    return int(text) if text.isdigit() else UNLIMITED
