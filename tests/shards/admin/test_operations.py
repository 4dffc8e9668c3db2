"""Verbs of `engine shards` while a group is down, and the removal of groups. One store with one
replica in each group serves all tests; each begins with the shards 0 and 1 in group 1."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from shards.memory_groups import keys_of
from shards.running_store import Commands, connect_controller, sharded_store
from support import WATCHDOG, engine

from engine.errors import RefusedError
from engine.kv.admin.cluster_control import stop_cluster
from engine.kv.client.store import Store
from engine.shards.admin.operations import follow_moves
from engine.shards.deployments.local_store import LocalDeployment, controllers_folder, group_folder
from engine.shards.deployments.store_process import is_running

pytestmark = pytest.mark.processes

SHARDS = 4
KEYS = [keys_of(shard, SHARDS, 1)[0] for shard in range(SHARDS)]
WAIT = "--wait", "--timeout", str(WATCHDOG)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    flags = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS)
    with sharded_store(tmp_path_factory.mktemp("operations") / "store", *flags) as path:
        with Store(path, timeout=WATCHDOG) as client:
            for key in KEYS:
                client.put(key, key)
        yield path


@pytest.fixture
def commands(folder: str, capfd: pytest.CaptureFixture[str]) -> Iterator[Commands]:
    commands = Commands(folder, capfd)
    for shard in range(SHARDS):
        commands.json("move", str(shard), str(1 + shard // 2))
    commands.json("status", *WAIT)
    yield commands
    commands.json("up", "--detach")
    check_keys(folder, SHARDS)


@pytest.fixture
def short_wait(monkeypatch: pytest.MonkeyPatch) -> tuple[str, ...]:
    """Return flags that give up on a move soon. The controller keeps its time to answer."""
    connect = LocalDeployment.connect_controller
    monkeypatch.setattr(LocalDeployment, "connect_controller", lambda it, *_: connect(it, WATCHDOG))
    return "--wait", "--timeout", "0.5"


def check_keys(folder: str, count: int) -> None:
    with Store(folder, timeout=WATCHDOG) as client:
        assert [client.get(key).value for key in KEYS[:count]] == KEYS[:count]


def test_wait_ends_when_the_old_group_has_deleted_the_shard(commands: Commands) -> None:
    ran = commands.run("move", "0", "2", *WAIT)
    assert (ran.code, ran.out) == (0, "shard 0: group 1 to 2\n")
    assert ran.err.endswith("engine: 1 of 1 shards moved\n")
    answers = LocalDeployment(commands.folder).group_shards()
    found = {n: [(one.shard, one.state) for one in answers[n].shards] for n in answers}
    assert sorted(found[2]) == [(0, "serving"), (2, "serving"), (3, "serving")]
    assert found[1] == [(1, "serving")]


def test_target_that_is_down_is_refused(commands: Commands) -> None:
    commands.json("move", "2", "1", *WAIT)
    before = commands.json("query")
    stop_cluster(group_folder(commands.folder, 2))
    for words in ("move 0 2", "leave 1", "join 2", "rebalance"):
        ran = commands.run(*words.split())
        assert (ran.code, ran.out) == (4, ""), words
        assert f"Group 2 in {commands.folder} is down: start it" in ran.err
    assert commands.json("query") == before


def test_status_names_the_group_and_its_shards(commands: Commands) -> None:
    stop_cluster(group_folder(commands.folder, 2))
    ran = commands.run("status")
    assert "group 2: down, with shards 2-3\n" in ran.out
    for one in (ran, engine("kv", "status", "--cluster", commands.folder)):
        assert (one.code, one.err.endswith("Down with group 2: shards 2-3.\n")) == (4, True), one
    stop_cluster(controllers_folder(commands.folder))
    ran = commands.run("status", "--json")
    status = json.loads(ran.out)
    assert (ran.code, status["controller_answers"]) == (4, False)
    assert [group["shards_down"] for group in status["groups"]] == [[], [2, 3]]


def test_move_to_a_group_that_has_stopped_is_called_off(commands: Commands) -> None:
    folder = commands.folder
    stop_cluster(group_folder(folder, 2))
    with connect_controller(folder) as controller:
        controller.leave([1])
    ran = commands.run("status", "--wait", "--timeout", "0.1")
    assert (ran.code, f"Group 2 in {folder} is down" in ran.err) == (4, True)
    assert "`engine shards cancel`" in ran.err
    assert "may still be needed for shards 0-1" in commands.run("remove", "1").err
    assert commands.run("cancel", "0").out == "shard 0: stays with group 1\n"
    assert commands.json("cancel")["cancelled"] == [{"shard": 1, "group": 1}]
    assert commands.json("query")["shards"] == [1, 1, 2, 2]
    with pytest.raises(RefusedError, match="Shard 0 no longer moves to group 2"):
        follow_moves(LocalDeployment(folder), {0: 2}, None, print)
    check_keys(folder, 2)


def test_move_to_a_full_group_is_reported_as_stuck(
    commands: Commands, short_wait: tuple[str, ...]
) -> None:
    """A shard that fits into one part arrives nevertheless."""
    large = [b"{%s}%d" % (KEYS[2], number) for number in range(6)]
    with Store(commands.folder, timeout=WATCHDOG) as client:
        for key in large:
            client.put(key, bytes(100_000))
        assert engine("kv", "quota", "1", "--cluster", commands.folder).code == 0
        commands.json("move", "3", "1", *WAIT)
        ran = commands.run("leave", "2", *short_wait)
        status = commands.run("status")
        for one, code in ((ran, 6), (status, 0)):
            assert one.code == code, one
            assert "The move of shard 2 is stuck, since group 1 uses " in one.err
        assert "moving from group 2, stuck: group 1 has no room\n" in status.out
        assert [one["shards_stuck"] for one in commands.json("status")["groups"]] == [[2], []]
        commands.json("cancel")
        assert engine("kv", "quota", "default", "--cluster", commands.folder).code == 0
        for key in large:
            client.delete(key)


def test_group_that_is_down_with_shards_is_not_removed(
    commands: Commands, short_wait: tuple[str, ...]
) -> None:
    stop_cluster(group_folder(commands.folder, 2))
    ran = commands.run("leave", "2", *short_wait, "--json")
    assert "Its shards move once it is back." in ran.err
    assert (ran.code, len(json.loads(ran.out)["moves"])) == (4, 2)
    assert "group 2: down, with shards 2-3; has left\n" in commands.run("status").out
    for words in (["cancel"], ["cancel", "2"]):
        ran = commands.run(*words)
        assert (ran.code, ran.out) == (4, "")
        assert "group 2 must answer first. Group 2 in " in ran.err
        assert "must answer first" in json.loads(commands.run(*words, "--json").out)["error"]
    ran = commands.run("remove", "2")
    assert (ran.code in (4, 6), "shards 2-3" in ran.err) == (True, True)
    commands.json("up", "--detach")
    commands.json("join", "2")


def test_removed_group_stays_down_and_its_number_stays_used(commands: Commands) -> None:
    """This holds even without the group's folder and without the part list."""
    folder = commands.folder
    for group in (3, 4):
        moves = commands.json("join", "--replicas", "1", *WAIT)["moves"]
        assert {move["to"] for move in moves} == {group}
        commands.json("leave", str(group), *WAIT)
        if group == 3:
            stop_cluster(group_folder(folder, 2))
            assert commands.run("remove", "3").err.endswith("Group 3 was not removed.\n")
            commands.json("up", "--detach")
        else:
            stop_cluster(group_folder(folder, 4))
            shutil.rmtree(group_folder(folder, 4))
            ran = commands.run("up", "--detach")
            assert (ran.code, "`engine shards remove 4" in ran.err) == (0, True)
            assert commands.run("status").code == 0
        assert commands.run("remove", str(group)).out.startswith(f"Group {group} is removed")
        commands.json("up", "--detach")
        assert not is_running(group_folder(folder, group))
        assert [one["group"] for one in commands.json("status")["groups"]] == [1, 2]
        assert "was removed" in engine("kv", "up", "--dir", group_folder(folder, group)).err
        assert commands.run("join", str(group)).code == 2
        if group == 3:
            shutil.rmtree(group_folder(folder, 3))
            Path(folder, "shards", "parts.json").unlink()
            commands.json("up", "--detach")
            commands.json("remove", "3")


def test_store_goes_on_without_the_files_of_a_removed_first_group(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with sharded_store(tmp_path / "store", "--replicas", "1", "--shards", str(SHARDS)) as path:
        commands = Commands(path, capfd)
        with Store(path, timeout=WATCHDOG) as client:
            client.put(KEYS[0], KEYS[0])
        commands.json("leave", "1", *WAIT)
        commands.json("remove", "1")
        shutil.rmtree(Path(path, "1"))
        Path(path, "cluster.json").unlink()
        assert [*commands.json("up", "--detach")["groups"]] == ["2"]
        assert commands.run("status").code == 0
        check_keys(path, 1)


def test_join_with_invalid_flags_leaves_no_group_behind(commands: Commands) -> None:
    assert "There is no port" in commands.run("join", "--health", "65535").err
    assert [*commands.json("up", "--detach")["groups"]] == ["1", "2"]
