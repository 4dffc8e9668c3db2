"""Files with the data of a store are private, under any umask and in folders that existed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import WATCHDOG, engine

from engine.replica.event_trace import Trace


@pytest.fixture(autouse=True)
def _no_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


def succeed(*words: object) -> None:
    ran = engine(*words)
    assert ran.code == 0, ran


def open_to_others(*paths: Path) -> list[Path]:
    """Return what has any permission for the group or for others, except for cluster files."""
    found = [one for path in paths for one in (path, *path.rglob("*"))]
    return [one for one in found if one.stat().st_mode & 0o77 and one.name != "cluster.toml"]


@pytest.mark.parametrize(("verb", "flags"), [("kv", ()), ("shards", ("--groups", "1"))])
def test_logs_exports_and_restored_folders_are_private(
    tmp_path: Path, verb: str, flags: tuple[str, ...]
) -> None:
    store, out = tmp_path / "store", tmp_path / "out"
    for folder in (store, out, out / "existing"):
        folder.mkdir()
    for file in (store / "up.log", out / "old.jsonl"):
        file.touch()
    at = "--cluster", store, "--timeout", WATCHDOG
    succeed(verb, "up", "--dir", store, "--replicas", "1", *flags, "--detach")
    try:
        succeed("kv", "put", "k", "secret", *at)
        for name in ("old.jsonl", "new.jsonl.gz"):
            succeed("kv", "export", out / name, *at)
        succeed("kv", "get", "k", "--output", out / "value", *at)
        succeed(verb, "backup", out / "backup", *at)
    finally:
        succeed(verb, "down", "--cluster", store)
    for name in ("new", "existing"):
        succeed(verb, "restore", out / "backup", "--dir", out / name, "--replicas", "1")
    succeed(verb, "restore", out / "backup", "--dir", out / "hosts", "--hosts", "127.0.0.1")
    assert len(list(store.rglob("*.log"))) > 1
    assert open_to_others(*store.iterdir(), *out.iterdir()) == []


def test_trace_is_private(tmp_path: Path) -> None:
    Trace(str(tmp_path / "trace")).close()
    assert open_to_others(tmp_path / "trace") == []
