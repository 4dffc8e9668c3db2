"""Resources of a store depend on its data, not on the number of its operations or starts.

A stretch of load is the warm-up, and nine more follow. Memory, descriptors and disk rise and fall
with snapshots and connections, so each stretch counts with its peak. No process ends during the
load, which would hide a leak of memory. Then one replica of each group is restarted many times,
while the clients only read.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from fixed_leader import FIXED_TIMING, fix_leader
from harness import Program, programs
from kv.ageing.doses import DOSES, STRETCHES
from store_checks import statuses_of, stopped_and_checked
from support import (
    REPORT_LINES,
    WATCHDOG,
    ci_or_full,
    engine_command,
    eventually,
    import_or_skip,
    needs_linux,
)

from engine.kv.cluster_config import load_cluster
from engine.storage.snapshots import TAKING

DOSE_NAME = ci_or_full("ci", "full")
DOSE = DOSES[DOSE_NAME]
MEMORY, DESCRIPTORS, DISK = "memory", "descriptors", "disk"
GROWTH_MAX = 0.1
PLAIN = "kv", "up"
SHARDED = "shards", "up", "--shards", DOSE.shards, "--replicas", DOSE.sharded_replicas

pytestmark = [pytest.mark.processes, needs_linux]
pytestmark += ci_or_full([], [pytest.mark.timeout(12 * WATCHDOG)])

Usage = dict[tuple[str, str], int]
"""Figures by resource, and by the name of a process or a folder."""


class Group:
    """Replicas of which the first two lead in turn, and the last one is restarted."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._turns = folder, 0
        self._admins = [replica.admin for replica in load_cluster(str(folder))]
        self.change_leader()
        statuses = statuses_of(folder)
        self.gateways = [status.redis for status in statuses.values() if status.redis]
        self.replicas = {number: psutil.Process(one.pid) for number, one in statuses.items()}

    def change_leader(self) -> None:
        self._turns += 1
        leaders = self._admins[:2]
        fix_leader(self._admins, leaders[self._turns % len(leaders)])

    def restart(self) -> None:
        """Restart the last replica, in turn after a kill and an orderly stop."""
        old = self.replicas[number := len(self.replicas)]
        old.send_signal(signal.SIGKILL if self._turns % 2 else signal.SIGTERM)
        eventually(lambda: not old.is_running(), "the replica to end")
        new = eventually(lambda: statuses_of(self.folder).get(number), "the replica to start")
        self.replicas[number] = psutil.Process(new.pid)
        self.change_leader()

    def processes(self) -> Iterator[tuple[str, psutil.Process]]:
        yield f"supervisor of {self.folder.name}", self.replicas[1].parent()
        for number, replica in self.replicas.items():
            name = f"{self.folder.name}/{number}"
            yield f"replica {name}", replica
            children = Path(f"/proc/{replica.pid}/task/{replica.pid}/children").read_text()
            for child in children.split():
                yield f"Lua of {name}", psutil.Process(int(child))


class AgeingStore:
    """A store that is up, and the process of its clients."""

    def __init__(self, folder: Path, up: Program, stack: ExitStack) -> None:
        self._folder, self._up, self.operations = folder, up, 0
        self._groups = [Group(path.parent) for path in sorted(folder.rglob("cluster.json"))]
        gateways = [address for group in self._groups for address in group.gateways]
        code = "from kv.ageing.workload import run; run()"
        command = engine_command(DOSE_NAME, folder, *gateways, code=code)
        self._client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(self._client)
        stack.callback(self._client.kill)

    def run_stretch(self) -> Usage:
        """Run rounds under each of two leaders, and return the peaks."""
        peaks: Usage = {}
        for number in range(DOSE.rounds):
            if number % (DOSE.rounds // 2) == 0:
                for group in self._groups:
                    group.change_leader()
            self._run_client(b"round\n")
            peaks |= {key: max(now, peaks.get(key, 0)) for key, now in self.usage().items()}
        return peaks

    def restart(self, count: int) -> None:
        for _ in range(count):
            for group in self._groups:
                group.restart()
            if self.operations:
                self._run_client(b"read\n")

    def _run_client(self, request: bytes) -> None:
        os.write(self._client.stdin.fileno(), request)
        line = self._client.stdout.readline()
        assert line, "the client has failed"
        self.operations = int(line)

    def usage(self) -> Usage:
        """Measure between two snapshots, since only some samples would see one being written."""
        eventually(lambda: not any(self._folder.rglob(f"*{TAKING}")), "the snapshots to end")
        processes = {name: one for group in self._groups for name, one in group.processes()}
        processes |= {
            "up": psutil.Process(self._up.pid),
            "client": psutil.Process(self._client.pid),
        }
        usage = {(DISK, self._folder.name): size_of(self._folder)}
        for name, process in processes.items():
            memory = process.memory_info()
            usage[MEMORY, name] = memory.rss - memory.shared  # without the pages of files
            usage[DESCRIPTORS, name] = process.num_fds()
        return usage


def size_of(folder: Path) -> int:
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # a replica has just removed it
                size += os.lstat(os.path.join(parent, name)).st_size
    return size


def find_growth(before: Usage, after: Usage) -> dict[tuple[str, str], str]:
    """Return the figures that have grown too much."""
    return {
        key: f"from {before[key]:,} to {figure:,}"
        for key, figure in after.items()
        if figure > (1 + GROWTH_MAX) * before[key]
    }


@contextmanager
def ageing_store(root: Path, *words: object, leaks: str = "none") -> Iterator[AgeingStore]:
    import_or_skip("lupa", "lua")
    folder, code = root / "store", "from kv.ageing.store_program import run; run()"
    flags = "--dir", folder, "--json", "--redis", 0, *FIXED_TIMING
    with programs(root) as start, stopped_and_checked(root), ExitStack() as stack:
        up = start(DOSE_NAME, leaks, *words, *flags, code=code)
        up.announcement()
        yield AgeingStore(folder, up, stack)


def run_load(store: AgeingStore) -> tuple[Usage, Usage]:
    """Return the peaks of the warm-up, and the lower peaks of the last two stretches: a leak shows
    in both, and a snapshot that a busy machine has delayed in only one."""
    store.restart(DOSE.restarts // STRETCHES)
    warm_up, *_, before_last, last = [store.run_stretch() for _ in range(STRETCHES)]
    assert store.operations >= DOSE.operations
    return warm_up, {key: min(peak, before_last[key]) for key, peak in last.items()}


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config) -> None:
    for name, value in DOSE.variables.items():
        monkeypatch.setenv(name, value)
    paths = [*map(str, pytestconfig.getini("pythonpath")), os.environ.get("PYTHONPATH")]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, paths)))


@pytest.mark.parametrize("words", [PLAIN, SHARDED], ids=["plain", "sharded"])
def test_resources_stay_level(tmp_path: Path, pytestconfig: pytest.Config, words: tuple) -> None:
    with ageing_store(tmp_path, *words) as store:
        warm_up, aged = run_load(store)
        store.restart(DOSE.restarts - DOSE.restarts // STRETCHES)
        restarted = store.usage()
    lines = [f"{store.operations:,} operations: the warm-up, after the load, after the restarts"]
    for key in sorted(aged):
        figures = [f"{usage.get(key, 0):15,}" for usage in (warm_up, aged, restarted)]
        lines.append(f"{' of '.join(key):45}{''.join(figures)}")
    print(*lines, sep="\n")
    if DOSE_NAME == "full":
        pytestconfig.stash.setdefault(REPORT_LINES, []).extend(lines)
    assert not find_growth(warm_up, aged), "after the load"
    assert not find_growth(warm_up, restarted), "after the restarts"


@pytest.mark.skipif(DOSE_NAME == "full", reason="the leaks are made for the dose of CI")
def test_planted_leaks_are_found(tmp_path: Path) -> None:
    with ageing_store(tmp_path, *PLAIN, "--replicas", 1, leaks="planted") as store:
        grown = find_growth(*run_load(store))
    replica = "replica store/1"
    assert grown.keys() == {(MEMORY, replica), (DESCRIPTORS, replica), (DISK, "store")}, grown
