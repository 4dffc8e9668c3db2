"""Folders of a sharded store that are empty, missing, swapped or foreign, and interrupted starts.
The tests share two stores, and put back what they have moved."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from shards.memory_groups import keys_of
from shards.running_store import Commands, sharded_store
from store_checks import check_logs, stopped_and_checked
from support import WATCHDOG, ci_or_full, engine

from engine.errors import EngineError
from engine.kv.client.store import Store
from engine.kv.cluster_config import client_endpoints
from engine.kv.part_list import READY, part_list_path, read_part_list
from engine.kv.sharding import ShardedEndpoints
from engine.kv.store_parts import CONTROLLER
from engine.shards.controller import ShardController
from engine.shards.deployments import local_store
from engine.shards.deployments.store_folders import (
    folder_problem,
    is_sharded,
    locate_part,
    part_folder,
)
from engine.shards.deployments.store_process import is_running
from engine.shards.deployments.store_start import StoreStart

pytestmark = pytest.mark.processes

SHARDS = 4
KEYS = [keys_of(shard, SHARDS, 1)[0] for shard in range(SHARDS)]
FLAGS = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS)
PARTS = CONTROLLER, 1, 2
NAMES = "the shard controller", "group 1", "group 2"


def stop(folder: Path) -> None:
    with suppress(EngineError):  # it is not up
        local_store.stop_stores(str(folder))


def write_keys(folder: Path) -> None:
    with Store(str(folder), timeout=WATCHDOG) as client:
        for key in KEYS:
            client.put(key, key)


def read_keys(folder: Path, shards: range | list[int] = range(SHARDS)) -> None:
    with Store(str(folder), timeout=WATCHDOG) as client:
        assert [client.get(KEYS[shard]).value for shard in shards] == [KEYS[n] for n in shards]


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Return two stores that are down. Group 1 has the shards 2 and 3."""
    folders = [tmp_path_factory.mktemp("folders") / "store" for _ in range(2)]
    for folder in folders:
        with sharded_store(folder, *FLAGS):
            assert engine("shards", "status", "--wait", "--cluster", str(folder)).code == 0
            write_keys(folder)
    return folders


class Disks:
    """Moves the files of a store's parts, until `undo`."""

    def __init__(self, store: Path, other: Path, aside: Path) -> None:
        self.store, self.other, self._aside = store, other, aside
        self._moves: list[tuple[Path, Path]] = []

    def path(self, part: int) -> Path:
        return Path(part_folder(str(self.store), part))

    def move(self, source: Path, target: Path | None = None) -> Path:
        target = target or self._aside / str(len(self._moves))
        self._moves.append((source, source.rename(target)))
        return target

    def move_files(self, source: Path, target: Path | None = None) -> Path:
        """Move the files of a part, which leaves its folder empty."""
        target = target or self._aside / f"files-{len(self._moves)}"
        target.mkdir(exist_ok=True)
        for path in [*source.iterdir()]:
            if path.name != "shards":
                self.move(path, target / path.name)
        return target

    def empty(self, part: int) -> None:
        self.move_files(self.path(part))

    def lose_replicas(self, part: int) -> None:
        self.move(self.path(part) / "1")

    def lose_logs(self, part: int) -> None:
        self.move_files(self.path(part) / "1" / "log")

    def take_foreign(self, part: int) -> None:
        self.empty(part)
        self.move_files(Path(part_folder(str(self.other), part)), self.path(part))

    def take_foreign_replicas(self, part: int) -> None:
        self.lose_replicas(part)
        self.move(Path(part_folder(str(self.other), part)) / "1", self.path(part) / "1")

    def swap(self, part: int) -> None:
        """Exchange the files of a part with those of the next one."""
        first, second = self.path(part), self.path((part + 1) % 3)
        aside = self.move_files(first)
        self.move_files(second, first)
        self.move_files(aside, second)

    def forget_part_list(self) -> None:
        """Leave the folder as release 0.2 has written it."""
        self.move(Path(part_list_path(str(self.store))))

    def undo(self, *, but_part_list: bool = False) -> None:
        stop(self.store)
        while len(self._moves) > but_part_list:
            source, target = self._moves.pop()
            target.rename(source)


@pytest.fixture
def disks(stores: list[Path], tmp_path: Path) -> Iterator[Disks]:
    disks = Disks(*stores, tmp_path)
    yield disks
    disks.undo()
    check_logs(disks.store)


@pytest.fixture
def commands(disks: Disks, capfd: pytest.CaptureFixture[str]) -> Commands:
    return Commands(str(disks.store), capfd)


def running_parts(disks: Disks) -> list[int]:
    return [part for part in PARTS if is_running(str(disks.path(part)))]


# --- refused folders ------------------------------------------------------------------------------


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize(
    ("damage", "fault"),
    [
        (Disks.empty, "is empty"),
        (Disks.lose_replicas, "has lost the data of all replicas"),
        (Disks.lose_logs, "has lost the data of all replicas"),
        (Disks.take_foreign, "has the data of another store, or data that was replaced"),
        (Disks.take_foreign_replicas, "has lost the data of 1 of 1 replicas"),
        (Disks.swap, "has the data of NEXT"),
    ],
)
def test_wrong_folder_is_named_with_its_remedy(
    disks: Disks, part: int, damage: Callable[[Disks, int], None], fault: str
) -> None:
    store = str(disks.store)
    assert [folder_problem(store, one) for one in PARTS] == ["", "", ""]
    damage(disks, part)
    fault = fault.replace("NEXT", NAMES[(part + 1) % 3])
    problem = folder_problem(store, part)
    assert problem.startswith(f"The folder of {NAMES[part]}, {disks.path(part)}, {fault}: ")
    verb = "rebuild-controller" if part == CONTROLLER else f"restore FILE --group {part}"
    assert (f"`engine shards {verb} --cluster {store}`" in problem) == (damage is not Disks.swap)
    if damage is Disks.swap:
        move = f"of {NAMES[part]} from {disks.path((part + 1) % 3)} to {disks.path(part)}"
        assert move in problem.partition(": move back the files")[2]
    assert folder_problem(store, (part + 2) % 3) == ""
    assert locate_part(str(disks.path(part))) == (store, part)


@pytest.mark.parametrize("has_list", [True, False], ids=["0.3", "0.2"])
@pytest.mark.parametrize(
    ("part", "damage"),
    [
        (1, Disks.empty),
        (2, Disks.take_foreign),
        (CONTROLLER, Disks.empty),
        *ci_or_full([], [(2, Disks.empty), (1, Disks.lose_logs), (CONTROLLER, Disks.take_foreign)]),
    ],
)
def test_other_parts_serve_until_the_folder_is_back(
    disks: Disks,
    commands: Commands,
    part: int,
    damage: Callable[[Disks, int], None],
    has_list: bool,
) -> None:
    if not has_list:
        disks.forget_part_list()
    damage(disks, part)
    ran = commands.run("up", "--detach", "--yes")
    assert (ran.code, ran.err.count("\n")) == (6, 1), ran
    assert str(disks.path(part)) in ran.err
    assert running_parts(disks) == [one for one in PARTS if one != part]
    read_keys(disks.store, [[0, 1, 2, 3], [0, 1], [2, 3]][part])
    endpoints = client_endpoints(str(disks.store))
    both_are_listed = part == CONTROLLER or damage is Disks.lose_logs
    assert (type(endpoints), len(endpoints)) == (ShardedEndpoints, 1 + both_are_listed)
    status = commands.run("status")
    assert (status.code, NAMES[part] in (status.out + status.err).lower()) == (4, True), status
    disks.undo(but_part_list=not has_list)
    assert commands.run("up", "--detach").code == 0
    read_keys(disks.store)
    parts = read_part_list(str(disks.store)).parts
    assert {number: one.state for number, one in parts.items()} == dict.fromkeys(PARTS, READY)


def test_missing_folders_of_all_other_parts_are_named(disks: Disks, commands: Commands) -> None:
    """The part list is gone with them, so group 2 is known only from the configuration."""
    disks.move(disks.store / "shards")
    ran = commands.run("up", "--detach", "--json")
    assert ran.code == json.loads(ran.out)["exit_code"] == 6
    for part in (CONTROLLER, 2):
        assert f"{disks.path(part)}, is missing" in json.loads(ran.out)["error"]
    read_keys(disks.store, [2, 3])
    assert not (disks.store / "shards").exists()


def test_swapped_folders_of_release_0_2_are_refused(disks: Disks, commands: Commands) -> None:
    disks.forget_part_list()
    disks.swap(2)
    assert "has the data of group 2: move back" in commands.run("up", "--detach").err
    ran = commands.run("rebuild-controller", "--without", "2")
    assert (ran.code, "move back the files of the shard controller" in ran.err) == (6, True), ran
    assert running_parts(disks) == [1]


@pytest.mark.parametrize("part", PARTS)
def test_kv_up_creates_no_store_in_an_empty_folder(disks: Disks, part: int) -> None:
    disks.empty(part)
    ran = engine("kv", "up", "--only", "--detach", "--dir", str(disks.path(part)))
    assert (ran.code, "is empty" in ran.err) == (6, True)
    assert {path.name for path in disks.path(part).iterdir()} <= {"shards"}


def test_kv_up_starts_the_whole_store(disks: Disks) -> None:
    ran = engine("kv", "up", "--detach", "--json", "--dir", str(disks.store))
    assert (ran.code, len(json.loads(ran.out)["replicas"])) == (0, 1)
    assert running_parts(disks) == [*PARTS]
    read_keys(disks.store)


def test_part_is_no_store_of_its_own(disks: Disks, capfd: pytest.CaptureFixture[str]) -> None:
    assert [is_sharded(str(disks.path(part))) for part in PARTS] == [False, True, False]
    ran = Commands(str(disks.path(2)), capfd).run("up", "--yes")
    assert (ran.code, f"is a part of the store in {disks.store}" in ran.err) == (2, True)


@pytest.mark.parametrize("text", ["", "[]", '{"version": 1, "shards": 0, "parts": {"1": {}}}'])
def test_damaged_part_list_is_named(disks: Disks, commands: Commands, text: str) -> None:
    disks.forget_part_list()
    Path(part_list_path(str(disks.store))).write_text(text)
    ran = commands.run("up", "--detach")
    assert (ran.code, "parts.json is damaged: delete it" in ran.err) == (6, True)


def test_lost_replica_stays_down(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "store"
    with sharded_store(folder, "--groups", "1", "--replicas", "3", "--shards", str(SHARDS)):
        write_keys(folder)
        stop(folder)
        shutil.rmtree(folder / "3" / "log")
        (folder / "3" / "log").mkdir()
        ran = Commands(str(folder), capfd).run("up", "--detach")
        assert ran.code == 0
        assert "Replica 3 of group 1 is not started, since its log is missing" in ran.err
        read_keys(folder)
        assert not any((folder / "3" / "log").iterdir())


# --- interrupted commands -------------------------------------------------------------------------


class Crash(KeyboardInterrupt):
    """End of a command between two of its steps."""


def crash_after_each_step(patch: pytest.MonkeyPatch) -> set[str]:
    """End the command after each step that has not ended one yet. Returns these steps."""
    crashed: set[str] = set()

    def crash_after(owner: Any, name: str) -> None:
        step = getattr(owner, name)

        def run(*arguments: Any, **options: Any) -> Any:
            result = step(*arguments, **options)
            named = [list(one) if type(one) is dict else one for one in arguments]
            key = f"{name}{[one for one in named if type(one) in (str, int, list)]}"
            if key not in crashed:
                crashed.add(key)
                raise Crash
            return result

        patch.setattr(owner, name, run)

    for name in ("reserve_group", "record_part", "enable_sharding", "mark_as_sharded"):
        crash_after(local_store, name)
    crash_after(ShardController, "create")
    crash_after(ShardController, "join")
    crash_after(StoreStart, "_enter_new_store")
    patch.setattr(StoreStart, "stop", lambda _: None)
    return crashed


def test_up_continues_after_a_crash_at_any_step(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store with keys is sharded, and a group joins. `up` needs none of their flags again."""
    folder = tmp_path / "store"
    commands, crashed = Commands(str(folder), capfd), crash_after_each_step(monkeypatch)
    with stopped_and_checked(folder):
        assert engine("kv", "up", "--detach", "--replicas", "1", "--dir", str(folder)).code == 0
        write_keys(folder)
        for words in (("up", "--detach", "--yes", *FLAGS), ("join", "--replicas", "1")):
            ran = commands.run(*words)
            while ran.code == 130:
                if ci_or_full(False, True):
                    stop(folder)
                ran = commands.run("up", "--detach")
            assert ran.code == 0, ran
        assert len(crashed) == 20, crashed
        status = commands.json("status", "--wait")
        assert sorted(row["owner"] for row in status["shards"]) == [1, 1, 2, 3]
        assert len(client_endpoints(str(folder))) == 3
        read_keys(folder)


def test_up_adopts_a_part_that_a_killed_command_has_started(
    disks: Disks, commands: Commands
) -> None:
    """The supervisor finds its output closed when it has a leader."""
    words = "kv", "up", "--only", "--json", "--dir", str(disks.path(2))
    command = [sys.executable, "-m", "engine_cmd.main", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as orphan:
        try:
            orphan.stdout.close()
            assert any(b"started: supervisor" in line for line in orphan.stderr)
            assert commands.run("up", "--detach").code == 0
            read_keys(disks.store)
        finally:
            orphan.terminate()
