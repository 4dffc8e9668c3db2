"""CPU and memory limits, read from fake file trees of every cgroup layout."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from engine.mapreduce.request import default_memory
from engine.runtime.process_memory import measure_memory
from engine.runtime.system import available_memory, usable_cores

MB = 1 << 20
NONE_V1 = (1 << 63) - 4096
MEMINFO = f"MemTotal: {9000 << 10} kB\nMemFree: 1 kB\nMemAvailable: {8000 << 10} kB\nHugePages: 0\n"
MOUNT = "32 23 0:29 {top} {point} rw,nosuid shared:9 - {kind} rw,{options}\n"
V2 = MOUNT.format(top="/", point="/sys/fs/cgroup", kind="cgroup2 cgroup2", options="nsdelegate")
DISK = "22 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n"


def v1(controllers: str, top: str = "/") -> str:
    point = f"/sys/fs/cgroup/{controllers}"
    return MOUNT.format(top=top, point=point, kind="cgroup cgroup", options=controllers)


@pytest.fixture(autouse=True)
def sixteen_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)), raising=False)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A machine without cgroups that has 8000 MB available."""
    write(tmp_path, {"proc/meminfo": MEMINFO})
    return tmp_path


def write(root: Path, files: dict[str, str | int]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n" if isinstance(content, int) else content)


def limits(root: Path, cgroup: str, mounts: str, files: dict[str, str | int]) -> tuple[int, int]:
    """Return the cores and the MB that a process in this file tree may use."""
    write(root, {"proc/self/cgroup": cgroup, "proc/self/mountinfo": DISK + mounts})
    write(root, {f"sys/fs/cgroup/{name}": content for name, content in files.items()})
    return usable_cores(str(root)), available_memory(str(root)) // MB


def test_without_cgroups_the_machine_is_the_limit(root: Path) -> None:
    assert (usable_cores(str(root)), available_memory(str(root))) == (16, 8000 * MB)
    assert limits(root, "0::/\n", "", {}) == (16, 8000)
    assert limits(root, "0::/a/b\n", V2, {}) == (16, 8000)


def test_without_proc_half_of_the_physical_memory_counts(tmp_path: Path) -> None:
    """macOS has no /proc."""
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert available_memory(str(tmp_path)) == physical // 2
    assert usable_cores(str(tmp_path)) == 16


def test_without_affinity_masks_all_cores_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "sched_getaffinity")
    monkeypatch.setattr(os, "cpu_count", lambda: 6)
    assert usable_cores(str(tmp_path)) == 6


@pytest.mark.parametrize(
    ("quota", "cores"),
    [
        ("max 100000", 16),
        ("400000 100000", 4),
        ("150000 100000", 2),
        ("1000 100000", 1),
        ("9900000 100000", 16),
    ],
)
def test_v2_quota_is_rounded_up(root: Path, quota: str, cores: int) -> None:
    assert limits(root, "0::/job\n", V2, {"job/cpu.max": f"{quota}\n"})[0] == cores


def test_v2_ancestors_limit_too(root: Path) -> None:
    files: dict[str, str | int] = {
        "user.slice/cpu.max": "300000 100000\n",
        "user.slice/job/cpu.max": "max 100000\n",
        "user.slice/memory.max": 1000 * MB,
        "user.slice/memory.current": 600 * MB,
        "user.slice/job/memory.max": "max\n",
        "user.slice/job/memory.high": 700 * MB,
        "user.slice/job/memory.current": 100 * MB,
    }
    assert limits(root, "0::/user.slice/job\n", V2, files) == (3, 400)
    write(root, {"sys/fs/cgroup/user.slice/memory.current": 100 * MB})
    assert available_memory(str(root)) == 600 * MB


def test_v2_page_cache_counts_as_available(root: Path) -> None:
    files: dict[str, str | int] = {
        "job/memory.max": 1000 * MB,
        "job/memory.current": 990 * MB,
        "job/memory.stat": f"anon 5\ninactive_file {300 * MB}\nactive_file {400 * MB}\n",
    }
    assert limits(root, "0::/job\n", V2, files)[1] == 710


def test_full_page_cache_does_not_shrink_the_workers(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files: dict[str, str | int] = {
        "memory.max": 8000 * MB,
        "memory.current": 8000 * MB,
        "memory.stat": f"file {7900 * MB}\nshmem {400 * MB}\nactive_file {7500 * MB}\n",
    }
    assert limits(root, "0::/\n", V2, files)[1] == 7500  # shared memory cannot be dropped
    monkeypatch.setattr("engine.runtime.system.available_memory", partial(available_memory, root))
    assert default_memory(4) == 512 * MB


def test_memory_over_its_limit_is_none_available(root: Path) -> None:
    files: dict[str, str | int] = {"job/memory.high": 10 * MB, "job/memory.current": 12 * MB}
    assert limits(root, "0::/job\n", V2, files)[1] == 0


V1_CGROUP = "9:name=systemd:/x\n4:memory:/a/b\n3:cpuset:/c\n2:cpu,cpuacct:/a\n"
V1_FILES: dict[str, str | int] = {
    "cpu,cpuacct/a/cpu.cfs_quota_us": 250000,
    "cpu,cpuacct/a/cpu.cfs_period_us": 100000,
    "cpu,cpuacct/cpu.cfs_quota_us": -1,
    "cpu,cpuacct/cpu.cfs_period_us": 100000,
    "memory/memory.limit_in_bytes": NONE_V1,
    "memory/a/memory.limit_in_bytes": 900 * MB,
    "memory/a/memory.usage_in_bytes": 500 * MB,
    "memory/a/memory.stat": f"inactive_file 0\ntotal_inactive_file {50 * MB}\n",
    "memory/a/b/memory.limit_in_bytes": NONE_V1,
}
V1_MOUNTS = v1("cpuset") + v1("cpu,cpuacct") + v1("memory")


def test_v1_limits(root: Path) -> None:
    assert limits(root, V1_CGROUP, V1_MOUNTS, V1_FILES) == (3, 450)


@pytest.mark.parametrize(("limit", "available"), [(1000 * MB, 900), (NONE_V1, 8000)])
def test_v1_limit_of_an_ancestor_that_is_not_mounted(
    root: Path, limit: int, available: int
) -> None:
    """On ECS and Fargate the task has the limit, and a container sees only its own cgroup."""
    files: dict[str, str | int] = {
        "memory/memory.limit_in_bytes": NONE_V1,
        "memory/memory.usage_in_bytes": 300 * MB,
        "memory/memory.stat": f"hierarchical_memory_limit {limit}\ntotal_active_file {200 * MB}\n",
    }
    assert limits(root, "4:memory:/ecs/t/c\n", v1("memory", "/ecs/t/c"), files)[1] == available
    assert measure_memory(str(root)).available == available * MB


def test_hybrid_reads_each_controller_where_it_is(root: Path) -> None:
    """Memory is limited by v1 and the CPU by v2."""
    unified = V2.replace("/sys/fs/cgroup", "/sys/fs/cgroup/unified")
    files = {**V1_FILES, "unified/z/cpu.max": "200000 100000\n"}
    cgroup = "4:memory:/a/b\n0::/z\n"
    assert limits(root, cgroup, v1("memory") + unified, files) == (2, 450)


def test_container_mount_shows_only_its_own_subtree(root: Path) -> None:
    """The cgroup's path is the host's, or relative to a namespace, and mounts start below."""
    files: dict[str, str | int] = {
        "cpu/cpu.cfs_quota_us": 100000,
        "cpu/cpu.cfs_period_us": 50000,
        "memory/memory.limit_in_bytes": 300 * MB,
        "memory/memory.usage_in_bytes": 100 * MB,
        "memory/inner/memory.limit_in_bytes": 50 * MB,
    }
    mounts = v1("cpu", "/docker/f00") + v1("memory", "/docker/f00")
    for path in ("/docker/f00", "/", "/docker/f00d", "/../f00"):
        assert limits(root, f"2:cpu:{path}\n4:memory:{path}\n", mounts, files) == (2, 200)
    assert limits(root, "2:cpu:/\n4:memory:/docker/f00/inner\n", mounts, files) == (2, 50)


def test_the_mount_with_most_ancestors_is_read(root: Path) -> None:
    """Bind mounts of a part of the hierarchy may precede it, at paths with escaped characters."""
    part = MOUNT.format(top="/a/b", point="/part", kind="cgroup2 none", options="x")
    whole = V2.replace("/sys/fs/cgroup", "/sys/fs/cgroup/all\\040of\\134it")
    files: dict[str, str | int] = {"all of\\it/a/cpu.max": "100000 100000\n"}
    assert limits(root, "0::/a/b\n", part + whole, files)[0] == 1


def test_this_machine_has_limits_and_no_slow_import_reads_them() -> None:
    code = (
        "import __future__, sys; before = set(sys.modules)\n"
        "from engine.runtime.system import available_memory, usable_cores\n"
        "assert usable_cores() >= 1 and available_memory() > 1 << 20\n"
        "print(*sorted(set(sys.modules) - before))"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == [
        "engine",
        "engine.runtime",
        "engine.runtime.system",
        "engine.static_typing",
    ]


@pytest.mark.parametrize("version", [1, 2])
def test_memory_of_a_replica_includes_all_cached_files(root: Path, version: int) -> None:
    """The log of a replica fills the cache of its cgroup, and the kernel drops that when needed."""
    statistics = f"inactive_file {100 * MB}\nactive_file {200 * MB}\n"
    if version == 1:
        names = "memory/memory.limit_in_bytes", "memory/memory.usage_in_bytes", "memory/memory.stat"
    else:
        names = "memory.max", "memory.current", "memory.stat"
    files = dict(zip(names, (500 * MB, 450 * MB, statistics), strict=True))
    limits(root, *(("4:memory:/\n", v1("memory")) if version == 1 else ("0::/\n", V2)), files)
    write(root, {"proc/self/status": "Name:\tengine x\nVmData:\t 1 kB\nRssAnon:\t 1024 kB\n"})
    assert measure_memory(str(root)) == (MB, 350 * MB)
