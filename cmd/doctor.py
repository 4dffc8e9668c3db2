"""`engine doctor`: check whether this installation and machine can run the engine.

Each check is a function that returns a finding and never repairs anything. A finding is OK, WARN
(it works, but slower or with weaker guarantees) or FAIL (it does not work), with a hint about what
to do. Temporary files are made in the current directory, where jobs would write, and removed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import NamedTuple

from engine.terminal import print_lines
from engine_cmd.flags import Parser, print_json

OK, WARN, FAIL = "OK", "WARN", "FAIL"

MEMORY_PER_WORKER = 512 << 20
"""Bytes of memory that a worker takes by default, on a machine that has this much for each core."""
FREE_DISK_MIN = 1 << 30
OPEN_FILES_MIN = 1024
SYNC_SLOW_SECONDS = 0.020
SYNCS = 21
VOLATILE = ("tmpfs", "ramfs", "devtmpfs")
REMOTE = ("nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "fuse.sshfs")


class Finding(NamedTuple):
    """Result of a check; `hint` says what to do unless the state is OK."""

    state: str
    found: str
    hint: str = ""


def main(argv: list[str]) -> int:
    """Run all checks and print them. Returns 1 if one of them fails."""
    parser = Parser(prog="engine doctor", description="Check this installation and machine.")
    parser.flag("--json", "print the results as one JSON object")
    as_json = parser.parse_args(argv).json
    findings = {name: run_check(check) for name, check in CHECKS.items()}
    if as_json:
        print_json(_to_json(findings))
    else:
        for name, finding in findings.items():
            hint = f" -> {finding.hint}" if finding.hint else ""
            print_lines(f"{finding.state:<4}  {name:<12}  {finding.found}{hint}")
    return int(any(finding.state == FAIL for finding in findings.values()))


def run_check(check: Callable[[], Finding]) -> Finding:
    """Run a check; an exception is a failure of that check."""
    try:
        return check()
    except Exception as error:  # any error is a finding
        message = str(error).splitlines()[0] if str(error) else type(error).__name__
        return Finding(FAIL, f"{type(error).__name__}: {message}", "repair this and run it again")


def _to_json(findings: dict[str, Finding]) -> dict[str, object]:
    from engine import __version__

    return {
        "version": __version__,
        "ok": not any(finding.state == FAIL for finding in findings.values()),
        "checks": {name: finding._asdict() for name, finding in findings.items()},
        "error": None,
    }


# --- the installation ----------------------------------------------------------------------------


def python_version() -> Finding:
    import platform

    found = f"{platform.python_implementation()} {platform.python_version()} on {sys.platform}"
    if "t" in getattr(sys, "abiflags", ""):
        found += ", free-threaded"
    if platform.python_implementation() != "CPython":
        return Finding(FAIL, found, "use CPython: the kernels are built for it")
    return Finding(OK, found)


def kernels() -> Finding:
    import importlib
    from pathlib import Path

    import engine

    folder = Path(engine.__file__).parent / "kernels"
    names = sorted(path.stem for path in folder.glob("*.pyi"))
    try:
        for name in names:
            importlib.import_module(f"engine.kernels.{name}")
    except ImportError as error:
        return Finding(FAIL, str(error), "`make kernels` in a clone, else install engine again")
    return Finding(OK, f"{', '.join(names)} load from {folder}")


def instructions() -> Finding:
    """Report the CPU instruction sets that the compiled word counter can use here, and the one that
    it chooses."""
    try:
        from engine.kernels.words import isa_levels
    except ImportError:
        return Finding(FAIL, "unknown, because the kernels do not load")
    levels = isa_levels()
    return Finding(OK, f"the kernels use {levels[-1]} (of {', '.join(levels)})")


def letters() -> Finding:
    """Report the Unicode version of the word counter's own table of letters, which makes counts
    independent of the Python version."""
    import unicodedata

    try:
        from engine.kernels.words import WORDS
    except ImportError:
        return Finding(FAIL, "unknown, because the kernels do not load")
    return Finding(OK, f"{WORDS}, on every Python (this one has {unicodedata.unidata_version})")


def zeromq() -> Finding:
    import zmq

    found = f"pyzmq {zmq.__version__}, libzmq {zmq.zmq_version()}"
    if not zmq.has("ipc"):
        return Finding(FAIL, found, "this libzmq has no ipc: install pyzmq's own wheel")
    return Finding(OK, found)


def packages() -> Finding:
    """Check that the required packages can be imported."""
    from engine_cmd.installation import REQUIRED, dependency_problem

    if (problem := dependency_problem()) is not None:
        return Finding(FAIL, *problem)
    return Finding(OK, ", ".join(f"{name} {_installed_version(name)}" for name in REQUIRED))


def extras() -> Finding:
    """List the optional packages that are missing."""
    from engine.extras import PACKAGES, install_command

    missing = [
        f"for {name}: {install_command(*lacking)}"
        for name, extra in PACKAGES.items()
        if (lacking := [one for one in extra if _installed_version(one) is None])
    ]
    if missing:
        return Finding(OK, f"optional, {'; '.join(missing)}")
    return Finding(OK, "all optional packages are installed")


def _installed_version(requirement: str) -> str | None:
    """Return the version of the package in a requirement such as `fsspec[http]>=2025.10`, or None
    if it is not installed."""
    import re
    from importlib import metadata

    try:
        return metadata.version(re.split(r"[\[<>=]", requirement)[0])
    except metadata.PackageNotFoundError:
        return None


# --- processes -----------------------------------------------------------------------------------


def fork() -> Finding:
    """Check that a forked child can itself fork, since workers are started that way."""
    import time

    started = time.perf_counter()
    child = os.fork()
    if child == 0:  # only system calls from here to `_exit`
        grandchild = os.fork()
        if grandchild == 0:
            os._exit(7)
        os._exit(os.waitstatus_to_exitcode(os.waitpid(grandchild, 0)[1]))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    milliseconds = (time.perf_counter() - started) * 1000
    if code != 7:
        return Finding(FAIL, f"a forked child ended with {code}", "see `ulimit -u` and seccomp")
    return Finding(OK, f"a child and its child were started and reaped in {milliseconds:.1f} ms")


def pidfd() -> Finding:
    """Check for pidfds, without which each worker is a new interpreter instead of a fork."""
    from engine.runtime.system import IS_LINUX, pidfd_open

    if not IS_LINUX:
        return Finding(OK, "only Linux has them; here each worker is a new interpreter")
    try:
        descriptor = pidfd_open(os.getpid())
    except OSError as error:
        hint = "workers start more slowly; Linux 5.3 or later has pidfds"
        return Finding(WARN, f"pidfd_open: {error.strerror}", hint)
    os.close(descriptor)
    return Finding(OK, "exits of workers are detected at once")


def open_files() -> Finding:
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < OPEN_FILES_MIN:
        return Finding(WARN, f"{soft} open files", f"`ulimit -n {min(hard, 4096):d}` before a job")
    return Finding(OK, f"{soft} open files")


# --- memory --------------------------------------------------------------------------------------


def memory() -> Finding:
    """Compare the memory with what a worker on each core would take, within cgroup limits."""
    from engine.runtime.system import available_memory, usable_cores

    cores, free = usable_cores(), available_memory()
    found = f"{_size(free)} free for {cores} workers"
    if free < cores * MEMORY_PER_WORKER:
        hint = f"give --memory {max(free // cores // 2 >> 20, 16)}, or fewer --workers"
        return Finding(WARN, found, hint)
    return Finding(OK, found)


def page_size() -> Finding:
    return Finding(OK, f"{os.sysconf('SC_PAGE_SIZE')} bytes")


# --- folders and disk ----------------------------------------------------------------------------


def sockets() -> Finding:
    """Check that Unix sockets can be created in the temporary folder, and that their paths are
    short enough."""
    import socket
    import tempfile

    from engine.runtime.system import IPC_PATH_MAX

    with tempfile.TemporaryDirectory(prefix="engine-") as folder:
        path = os.path.join(folder, "coordinator")
        length = len(os.fsencode(path))
        if length > IPC_PATH_MAX:
            hint = "set TMPDIR to a shorter folder"
            return Finding(FAIL, f"{path}: {length} bytes, over {IPC_PATH_MAX}", hint)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(path)
    return Finding(OK, f"sockets can be made in {tempfile.gettempdir()}")


def filesystem() -> Finding:
    """Warn if the current folder, where outputs and temporary files go, is in memory, on a network
    file system, or deleted with its container."""
    kind = _filesystem_of(os.getcwd())
    found = f"{os.getcwd()} is on {kind or 'an unnamed filesystem'}"
    if kind in VOLATILE:
        return Finding(WARN, found, "outputs there use memory and are lost at a reboot")
    if kind in REMOTE:
        return Finding(WARN, found, "give --scratch DIR on a local disk")
    if kind == "overlay":
        return Finding(WARN, found, "it is deleted with its container: give --out on a volume")
    return Finding(OK, found)


def disk() -> Finding:
    status = os.statvfs(os.getcwd())
    free = status.f_bavail * status.f_frsize
    if free < FREE_DISK_MIN:
        return Finding(WARN, f"{_size(free)} free here", "a job may need as much as its input")
    return Finding(OK, f"{_size(free)} free here")


def sync() -> Finding:
    """Measure how long it takes to sync a small append to the disk, and warn if that is slow. It
    matters because a MapReduce job syncs its journal many times, and each output file once."""
    import statistics
    import tempfile

    if _filesystem_of(os.getcwd()) in VOLATILE:
        return Finding(WARN, "a sync in memory reaches no disk", "run this in a folder on a disk")
    with tempfile.NamedTemporaryFile(prefix=".engine-doctor-", dir=os.getcwd()) as file:
        seconds = statistics.median(_sync_seconds(file.fileno()) for _ in range(SYNCS))
    found = f"a small append is on disk after {seconds * 1000:.2f} ms (median of {SYNCS})"
    if seconds > SYNC_SLOW_SECONDS:
        return Finding(WARN, found, "a slow disk: give --out on a faster one")
    return Finding(OK, found)


def _sync_seconds(descriptor: int) -> float:
    import time

    from engine.storage.files import sync_file

    started = time.perf_counter()
    os.write(descriptor, b"\0" * 512)
    sync_file(descriptor)
    return time.perf_counter() - started


def _filesystem_of(path: str) -> str:
    """Return the type of the file system with the longest mount point that contains `path`."""
    import psutil

    real = os.path.realpath(path)
    holders = [
        (len(mount.mountpoint), mount.fstype)
        for mount in psutil.disk_partitions(all=True)
        if os.path.commonpath([real, mount.mountpoint]) == mount.mountpoint
    ]
    return max(holders, default=(0, ""))[1]


def _size(number: int) -> str:
    return f"{number / (1 << 30):.1f} GiB" if number >= 1 << 30 else f"{number >> 20} MiB"


CHECKS: dict[str, Callable[[], Finding]] = {
    "python": python_version,
    "kernels": kernels,
    "instructions": instructions,
    "letters": letters,
    "packages": packages,
    "zeromq": zeromq,
    "fork": fork,
    "pidfd": pidfd,
    "open files": open_files,
    "memory": memory,
    "page size": page_size,
    "sockets": sockets,
    "filesystem": filesystem,
    "disk": disk,
    "fsync": sync,
    "extras": extras,
}
