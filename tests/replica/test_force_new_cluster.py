"""`--force-new-cluster` on data directories that are written directly."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from engine.errors import RefusedError
from engine.kernels.checksum import crc32c
from engine.kv.admin.force_new_cluster import force_new_store
from engine.kv.server.process import QUARANTINE
from engine.replica import force_new_cluster as forcing
from engine.replica.bootstrap import open_log, write_first_snapshot
from engine.replica.command_log import STATE, encode_commands
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.force_new_cluster import SurvivorLog, force_new_cluster, rebuild_commands
from engine.shards.group.log_commands import EnableSharding, encode_command
from engine.storage.entries import COMMAND, Append, Entry, HardState, LogEnd
from engine.storage.member_dir import MemberDirectory, create_member_dir
from engine.storage.segments import WalConfig

COMMANDS = [encode_commands([b"command %d" % number]) for number in range(3)]


@pytest.fixture(autouse=True)
def no_wait_for_other_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forcing, "REPLY_TIMEOUT", 0)


def survivor(folder: Path, bodies: list[bytes], snapshot: bytes = b"") -> ReplicaConfig:
    """Create member 1 of three with these entries, after the snapshot of 5 entries, if any."""
    members = {number: f"ipc://{folder}/{number}" for number in (1, 2, 3)}
    config = ReplicaConfig(str(folder), initial_members=members, log=WalConfig(4096))
    create_member_dir(config.folder, 1)
    with closing(MemberDirectory(config.folder)) as member_dir:
        if snapshot:
            write_first_snapshot(member_dir.log, LogEnd(1, 5), members, [snapshot], config.log)
        with closing(open_log(member_dir, config)) as log:
            for index, body in enumerate(bodies, 6 if snapshot else 1):
                entry = Entry(2, COMMAND, crc32c(body), body)
                log.append((HardState(GROUP, 2, 0), Append(GROUP, index, (entry,))))
                log.mark_synced(log.sync())
    return config


def describe(folder: str) -> tuple[int, tuple[int, ...], LogEnd, int]:
    """Return the member ID of a directory, its voters, the end of its log and its commands."""
    with (
        closing(MemberDirectory(folder)) as member_dir,
        SurvivorLog(member_dir, WalConfig(4096)) as log,
    ):
        (state,) = rebuild_commands(log.snapshot_chunks(), log.entries())
        return member_dir.member, log.members.voters, log.end, STATE.unpack(state)[0]


def test_snapshot_and_later_entries_are_kept_and_so_is_the_old_log(tmp_path: Path) -> None:
    config = survivor(tmp_path, COMMANDS, STATE.pack(5, 0))
    member = force_new_cluster(config)
    assert member != 1
    assert describe(config.folder) == (member, (member,), LogEnd(2, 8), 8)
    assert describe(f"{tmp_path}/former-1") == (1, (1, 2, 3), LogEnd(2, 8), 8)
    assert force_new_cluster(config) == member


class Crash(BaseException):
    """End of the process, before a change of a name on disk."""


def test_crash_at_any_step_leaves_the_old_or_the_new_member(tmp_path: Path) -> None:
    outcomes = set()
    for steps in count():
        config, calls = survivor(tmp_path / str(steps), COMMANDS), count()

        def crashing(function: Callable[..., Any], steps: int = steps, calls: Any = calls) -> Any:
            def call(*arguments: Any, **options: Any) -> Any:
                if next(calls) >= steps:
                    raise Crash
                return function(*arguments, **options)

            return call

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "rename", crashing(os.rename))
            patch.setattr(os, "mkdir", crashing(os.mkdir))
            try:
                force_new_cluster(config)
                break
            except Crash:
                pass
        member, voters, *data = describe(config.folder)
        assert voters == ((1, 2, 3) if member == 1 else (member,))
        assert data == [LogEnd(2, 3), 3]
        outcomes.add(member == 1)
        forced = force_new_cluster(config)
        assert member in (1, forced)
        assert describe(config.folder) == (forced, (forced,), LogEnd(2, 3), 3)
    assert outcomes == {True, False}


def test_damaged_log_is_refused(tmp_path: Path) -> None:
    config = survivor(tmp_path, COMMANDS)
    for path in (tmp_path / "log").iterdir():
        path.write_bytes(path.read_bytes().replace(b"command 0", b"commanD 0"))
    with pytest.raises(RefusedError, match="is damaged and lacks entries"):
        force_new_cluster(config)


def test_empty_log_is_refused(tmp_path: Path) -> None:
    with pytest.raises(RefusedError, match="has no data"):
        force_new_cluster(survivor(tmp_path, []))


def test_other_services_are_refused(tmp_path: Path) -> None:
    sharding = encode_command(EnableSharding(0, 1, 16, ("ipc:///controller",), True))
    config = survivor(tmp_path, [sharding])
    with pytest.raises(RefusedError, match="engine shards restore"):
        force_new_store(config)
    with pytest.raises(RefusedError, match="engine kv serve"):
        force_new_cluster(config)
    (tmp_path / QUARANTINE).write_text("its state differs")
    with pytest.raises(RefusedError, match="in quarantine"):
        force_new_store(config)
    assert not (tmp_path / "forced").exists()


@pytest.mark.parametrize("content", [b"", b"[]", b'{"version": 1, "member": "x", "former": 1}'])
def test_damaged_marker_is_named(tmp_path: Path, content: bytes) -> None:
    config = survivor(tmp_path, COMMANDS)
    (tmp_path / "forced").write_bytes(content)
    with pytest.raises(RefusedError, match="forced is damaged"):
        force_new_cluster(config)
