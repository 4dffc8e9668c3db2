"""The stored logs replay to the digests and hashes that their releases have reported."""

from __future__ import annotations

import inspect
import random
import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest
from stored.archives import archives, unpack
from support import import_or_skip

from engine.kv.format_level import FIRST_LEVEL, level_after
from engine.kv.state import effects, txn
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import StoreState
from engine.replica.config import GROUP
from engine.shards.group import group_state
from engine.shards.group.group_snapshot import read_snapshot
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import EnableSharding, LoadShard, decode_command
from engine.storage.entries import COMMAND
from engine.storage.filesystem import LocalDirectory
from engine.storage.segments import WalConfig
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WriteAheadLog

SHARDED = archives("sharded", "sharded-hosts", "upgraded-sharded")
STORES = archives("store", "expiry", "containers", "hosts", "many-starts", "upgraded") + SHARDED


class Log(NamedTuple):
    """Data of one replica. `entries` are the commands that follow the snapshot."""

    snapshot: list[bytes]
    entries: list[bytes]
    digest: int
    hash: int


def read_log(folder: Path, applied: int, *checksums: int) -> Log:
    with closing(LocalDirectory(str(folder / "log"))) as directory:
        snapshots = SnapshotStore(directory, GROUP)
        newest = snapshots.find()[:1]
        chunks = [chunk for one in newest for chunk in snapshots.read_chunks(one)]
        first = newest[0].last + 1 if newest else 1
        log = WriteAheadLog.open(directory, WalConfig(1 << 16), lambda: random.getrandbits(64))
        with closing(log):
            assert not log.findings
            entries = log.entries(GROUP, first, applied, 1 << 30)
    assert len(entries) == applied + 1 - first
    return Log(chunks, [entry.body for entry in entries if entry.kind == COMMAND], *checksums)


@pytest.fixture(scope="module")
def logs_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], dict[str, Log]]:
    """Return a function that reads the logs of an archive, by the folders of their replicas."""

    @cache
    def read(name: str) -> dict[str, Log]:
        folder = tmp_path_factory.mktemp("logs")
        replicas = unpack(name, folder)["replicas"]
        return {path: read_log(folder / path, *figures) for path, figures in replicas.items()}

    return read


def replay(log: Log) -> KvStateMachine | GroupState:
    state = read_snapshot(GROUP, iter(log.snapshot)) if log.snapshot else KvStateMachine(GROUP)
    for body in log.entries:
        state.apply(body)
        if type(state) is KvStateMachine and type(change := decode_command(body)) is EnableSharding:
            state = group_state.split_store(state, change) or state
    return state


def differing(logs: dict[str, Log]) -> Iterator[str]:
    """Yield the folder of each replica whose replay ends in another state than it did before.
    Neither checksum covers the identity of a group."""
    for folder, log in logs.items():
        state = replay(log)
        checksums = state.digest, [*state.state_hash()][-1]
        needs_identity = type(state) is GroupState and state.format_level > FIRST_LEVEL
        if checksums != (log.digest, log.hash) or (needs_identity and not state.identity):
            yield folder


@pytest.mark.parametrize("name", STORES)
def test_replay_reaches_the_recorded_state(name, logs_of):
    assert not [*differing(logs_of(name))]


@pytest.mark.parametrize("name", STORES + archives("class", "resumed-class"))
def test_archive_has_snapshots_and_entries_that_they_do_not_cover(name, logs_of):
    logs = logs_of(name).values()
    assert all(log.entries for log in logs)
    assert any(log.snapshot for log in logs)


@pytest.mark.parametrize("name", SHARDED)
def test_sharded_archive_has_moves_in_its_logs(name, logs_of):
    kinds = {type(decode_command(one)) for log in logs_of(name).values() for one in log.entries}
    assert kinds >= ({LoadShard} if "hosts" in name else {LoadShard, EnableSharding})


@pytest.mark.parametrize("name", archives("upgraded", "upgraded-sharded"))
def test_upgraded_log_crosses_the_levels_of_all_releases(name, logs_of):
    """No release has stayed at level 2: 0.3 raised its groups from 1 to 3."""
    levels = {level_after(body, FIRST_LEVEL) for body in logs_of(name)["store/1"].entries}
    assert levels >= {1, 3, 4, 5}


# --- planted mistakes -----------------------------------------------------------------------------

CONDITIONS = {
    "newer operations": [KvStateMachine._accepts],
    "puts with a ttl": [KvStateMachine._apply_frames],
    "long transactions": [txn.txn],
    "limit of leases": [StoreState.limited_leases.fget],
    "leases of effects": [effects._lacks_leases],
    "released leases": [StoreState.leave_lease],
    "any expired key": [StoreState.may_have_expired_keys],
    "expired lease": [StoreState.is_expired],
    "hidden keys": [StoreState.may_have_expired_keys, StoreState.is_expired],
    "split leases": [group_state._split_leases],
    "split rows": [group_state.split_store],
    "identities": [GroupState.apply_command],
    "rebuilt controller": [GroupState.can_adopt],
}
"""The functions that compare the format level during a replay."""
COMPARED_LEVEL = re.compile(r"\b\w+\.(?:format_)?level(?= [<=>]=? [A-Z])|(?<=<= )self\.level")
MISTAKES = [
    ("long transactions", 1, 2, "0.1/store"),
    ("newer operations", 1, 3, "0.1/expiry"),
    ("puts with a ttl", 1, 5, "0.2/expiry"),
    ("hidden keys", 1, 5, "0.1/expiry"),
    ("split leases", 1, 2, "0.2/sharded"),
    ("long transactions", 3, 1, "0.3/store"),
    ("split leases", 3, 1, "0.3/sharded"),
    ("identities", 3, 1, "0.3/sharded"),
    ("rebuilt controller", 3, 1, "0.5/upgraded-sharded"),
    ("split rows", 3, 2, "0.3/sharded"),
    ("newer operations", 3, 2, "0.3/containers"),
    ("newer operations", 3, 4, "0.3/expiry"),
    ("limit of leases", 3, 4, "0.3/expiry"),
    ("leases of effects", 3, 4, "0.3/expiry"),
    ("hidden keys", 3, 5, "0.3/expiry"),
    ("newer operations", 4, 3, "0.4/containers"),
    ("limit of leases", 4, 3, "0.4/expiry"),
    ("leases of effects", 4, 3, "0.4/expiry"),
    ("newer operations", 4, 5, "0.5/upgraded"),
    ("puts with a ttl", 4, 5, "0.4/expiry"),
    ("released leases", 4, 5, "0.4/expiry"),
    ("any expired key", 4, 5, "0.4/expiry"),
    ("hidden keys", 4, 5, "0.4/expiry"),
    ("released leases", 5, 4, "0.5/upgraded"),
    ("any expired key", 5, 4, "0.5/expiry"),
    ("expired lease", 5, 4, "0.5/expiry"),
]
"""A condition, a format level, the level for which the condition mistakes it, and an archive."""


@pytest.mark.parametrize(("condition", "level", "mistaken", "name"), MISTAKES)
def test_planted_mistake_is_found(condition, level, mistaken, name, logs_of, monkeypatch):
    wrong = rf"({mistaken} if \g<0> == {level} else \g<0>)"
    for function in CONDITIONS[condition]:
        source, count = COMPARED_LEVEL.subn(wrong, textwrap.dedent(inspect.getsource(function)))
        assert count
        constants = compile(source, "<planted>", "exec").co_consts
        (code,) = [one for one in constants if getattr(one, "co_name", "") == function.__name__]
        monkeypatch.setattr(function, "__code__", code)
    assert [*differing(logs_of(name))]


@pytest.mark.processes
def test_generator_works_with_this_release(tmp_path, monkeypatch, logs_of):
    import_or_skip("pytz", "test-extras")
    from stored import generate

    monkeypatch.setattr(generate, "TARGET", tmp_path, raising=False)
    generate.write_archive("expiry")
    assert not [*differing(logs_of(tmp_path / "expiry"))]
