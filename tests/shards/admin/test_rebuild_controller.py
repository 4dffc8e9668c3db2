"""`engine shards rebuild-controller` in a local folder, and its configurations in memory."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest
from shards.checked_store import CheckedStore
from shards.memory_groups import CONTROLLER, MemoryNetwork, Message, keys_of
from shards.running_store import Commands, sharded_store, start
from support import ci_or_full, engine, first_seed

from engine.kv.admin.cluster_control import stop_cluster
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.messages import Configuration, GetConfiguration
from engine.kv.sharding import ShardConfiguration
from engine.shards.admin.group_records import GroupRecords
from engine.shards.admin.group_reports import GroupReport
from engine.shards.admin.rebuild_controller import first_configurations
from engine.shards.configurations import assign_shard, leave_groups
from engine.shards.deployments.local_store import stop_stores
from engine.shards.deployments.store_process import is_running
from engine.shards.group.group_answers import shard_figures
from engine.shards.messages import GroupShards

SHARDS = 4
SMALL = "--replicas", "1", "--shards", str(SHARDS)


def lose(path: Path, aside: Path) -> None:
    """Stop a part, and take its folder away."""
    stop_cluster(str(path))
    path.rename(aside)


@pytest.mark.processes
def test_running_store_goes_on_with_a_rebuilt_controller(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Group 3 lags behind, is the target of a move, and cannot be started during the rebuild."""
    root, old = tmp_path / "store", tmp_path / "old"
    with (
        sharded_store(root, "--groups", "4", *SMALL) as folder,
        CheckedStore(folder, SHARDS) as store,
    ):
        shards = Commands(folder, capsys)
        store.write("first")
        shards.json("leave", "4", "--wait")
        shards.json("remove", "4")
        store.assign(1, 1, 2, 2)
        store.settle()
        ran = shards.run("rebuild-controller")
        assert (ran.code, "is intact" in ran.err) == (6, True)
        lose(root / "shards/3", tmp_path / "3")
        store.assign(2, 1, 1, 2)
        store.settle()
        store.freeze(0, 2, 3)
        lose(root / "shards/controllers", old)
        store.write("without a controller", [1, 2, 3])

        ran = shards.run("rebuild-controller")
        assert (ran.code, "add --without 3" in ran.err) == (4, True)
        done = shards.json("rebuild-controller", "--without", "3")
        assert (done["configuration"], done["groups"], done["silent"]) == (2001, [1, 2], [3])
        (tmp_path / "3").rename(root / "shards/3")
        assert "is now followed by group 3" in shards.run("rebuild-controller").out
        start(root)
        assert store.settle() == (3, 1, 1, 2)
        store.check()

        shards.json("join", "--replicas", "1", "--wait")
        shards.json("leave", "1", "--wait")
        shards.json("move", "0", "5", "--wait")
        assert set(store.settle()) <= {2, 3, 5}
        store.check()

        lose(root / "shards/controllers", tmp_path / "new")
        old.rename(root / "shards/controllers")
        assert "rebuild-controller" in engine("shards", "up", "--detach", "--dir", folder).err
        (former,) = shards.json("rebuild-controller")["former"]
        assert Path(former, "1/log").is_dir()
        shards.json("move", "0", "2", "--wait")
        store.check()


@pytest.mark.processes
def test_old_copy_and_damaged_logs_count_as_lost(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root = tmp_path / "store"
    controllers = root / "shards/controllers"
    with sharded_store(root, *SMALL) as folder, CheckedStore(folder, SHARDS) as store:
        shards = Commands(folder, capsys)
        store.write("first")
        stop_cluster(str(controllers))
        assert shards.json("backup", str(tmp_path / "backup"))["shards"] == SHARDS
        shutil.copytree(controllers / "1", tmp_path / "old")
        start(root)
        store.assign(2, 2, 2, 1)
        store.settle()
        stop_cluster(str(controllers))
        shutil.rmtree(controllers / "1")
        (tmp_path / "old").rename(controllers / "1")
        shards.json("rebuild-controller", "--replicas", "3")
        stop_stores(folder)
        shutil.rmtree(controllers / "1/log")
        assert "is intact" in shards.run("rebuild-controller").err
        for path in (controllers / "2/log").iterdir():
            path.write_bytes(b"\xff" * 4096)

        ran = engine("shards", "rebuild-controller", "--cluster", folder)
        assert ran.code == 0, ran
        assert ran.out.endswith(f"engine shards up --dir {folder}\n")
        assert not any(is_running(str(path)) for path in (root, root / "shards/2", controllers))
        assert len([*controllers.glob("former-*/[23]/log")]) == 2
        start(root)
        assert store.settle() == (2, 2, 2, 1)
        assert len(store.deployment.endpoints(0).peers) == 3
        store.check()


# --- in memory ------------------------------------------------------------------------------------


class RebuiltNetwork(MemoryNetwork):
    """Network whose controller may lack the first configurations."""

    def __init__(self, shard_count: int, group_count: int) -> None:
        super().__init__(shard_count, group_count)
        for group in self.groups.values():
            group.state.format_level, group.state.identity = CURRENT_LEVEL, str(group.number)

    def _answer_configuration(self, message: Message) -> None:
        if isinstance(request := message.content, GetConfiguration):
            later = [one for one in self.configurations if one.number >= request.wanted]
            answer = Configuration(1, request.number, later[0] if later else None)
            self.messages.append(Message(CONTROLLER, message.source, answer))

    def rebuild(self) -> ShardConfiguration:
        """Replace the configurations by those that follow from the groups that are up."""
        states = [group.state for group in self.groups.values() if not group.is_down]
        reports = {
            one.group: GroupReport(
                GroupShards(0, 1, True, 1, one.group, 0, shard_figures(one)), one.configuration
            )
            for one in states
        }
        newest = max(states, key=lambda state: state.configuration.number)
        records = GroupRecords(newest.configuration, None, newest.endpoints, reports)
        self.configurations = [*first_configurations(records, (CONTROLLER,))]
        return newest.configuration


def change_at_random(network: RebuiltNetwork, rng: random.Random) -> None:
    """Change the configuration, stop or start a group, and run for a few steps."""
    members, group = [*network.configurations[-1].groups], rng.choice([*network.groups])
    if group not in members:
        network.join(group)
    elif len(members) > 1 and rng.random() < 0.5:
        network.change(leave_groups, [group])
    else:
        network.change(assign_shard, rng.randrange(SHARDS), group)
    rng.choice([*network.groups.values()]).is_down = rng.random() < 0.4
    if all(one.is_down for one in network.groups.values()):
        network.groups[1].is_down = False
    for _ in range(rng.randrange(40)):
        if not network.step():
            network.advance()
        network.holders()


@pytest.mark.parametrize("block", range(ci_or_full(1, 10)))
def test_rebuild_at_any_moment_keeps_all_keys(block: int) -> None:
    """Groups that are down may lag behind, or know configurations that no other group knows."""
    for seed in range(first_seed() + 40 * block, first_seed() + 40 * (block + 1)):
        rng, network = random.Random(seed), RebuiltNetwork(SHARDS, 4)
        network.join(*network.groups)
        network.settle()
        values = {key: key for shard in range(SHARDS) for key in keys_of(shard, SHARDS, 3)}
        for key in values:
            network.write(key, key)
        for _ in range(12):
            change_at_random(network, rng)
        for group in network.groups.values():  # the groups that lag behind may answer alone
            group.is_down = not group.is_down and rng.random() < 0.7
        rng.choice([*network.groups.values()]).is_down = False
        followed = network.rebuild()
        assert network.configurations[-1].owners == followed.owners
        for _ in range(3):
            change_at_random(network, rng)
        for group in network.groups.values():
            group.is_down = False
        network.settle()
        assert network.values() == values, seed


def test_lagging_group_finds_a_shard_at_a_group_that_has_left() -> None:
    """Group 2 has missed that the shard went to group 3, before that one left."""
    network = RebuiltNetwork(1, 3)
    network.join(1, 2)
    network.settle()
    network.write(b"key", b"value")
    network.groups[2].is_down = True
    network.join(3)
    network.change(assign_shard, 0, 3)
    network.settle()
    network.change(leave_groups, [1, 3])
    newest = network.configurations[-1]
    network.run_until(lambda: network.groups[1].state.configuration == newest)
    network.groups[2].is_down, network.groups[3].is_down = False, True
    network.rebuild()
    network.groups[3].is_down = False
    network.settle()
    assert (network.holders(), network.values()) == ({0: 2}, {b"key": b"value"})
