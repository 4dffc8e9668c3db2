"""Stores whose own data would fill a small disk, or has filled it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from kv.processes.test_full_disk import PATIENT, VALUE, small_disk, succeed
from raw_redis_client import RawRedisClient
from support import WATCHDOG, ci_or_full, engine, eventually

from engine.errors import ConnectionFailed, NoSpaceError, OutcomeUnknown
from engine.kv.client.store import Store
from engine.kv.server.disk_watch import DATA_COPIES, RESERVED_BYTES

pytestmark = pytest.mark.processes
MIB = 1 << 20
STORES = {
    "three": ("kv", ("--replicas", 3), 3),
    "sharded": ("shards", ("--replicas", 1, "--groups", 2, "--shards", 4), 2),
}


def stores(in_ci: str) -> pytest.MarkDecorator:
    """Return a mark that runs a test with one of `STORES` in CI, and with all in a soak."""
    names = ci_or_full([in_ci], list(STORES))
    cases = [STORES[name] for name in names]
    return pytest.mark.parametrize(("verb", "flags", "replicas"), cases, ids=names)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    yield from small_disk(tmp_path, 72)


def quotas(folder: Path, *size: str) -> list[dict[str, Any]]:
    """Return the quota of each group."""
    result = succeed("kv", "quota", *size, "--cluster", folder, *PATIENT)
    return [row["quota"] for row in result.get("groups", [result])]


def fill(store: Store) -> tuple[int, str]:
    """Add keys until one is refused; return their number and the reason."""
    for number in range(10_000):
        try:
            with suppress(OutcomeUnknown):  # only the leader had space for it
                store.put(f"blob/{number}", VALUE)
        except NoSpaceError as error:
            return number, str(error)
    raise AssertionError("no write was refused")


def fill_disk(folder: Path) -> None:
    """Add keys until the disk stays full, as it does when no snapshot fits any more."""
    with Store(folder, timeout=2) as store:
        numbers = iter(range(1 << 30))

        def is_full() -> bool:
            try:
                for _ in range(100):
                    store.put(f"blob/{next(numbers)}", VALUE)
            except NoSpaceError:
                return shutil.disk_usage(folder).free < 2 * MIB
            except ConnectionFailed, OutcomeUnknown:
                pass
            return False

        eventually(is_full, "a full disk")


def accepts_write(store: Store) -> bool:
    with suppress(NoSpaceError):
        store.put("after", VALUE)
        return True
    return False


def logs(folder: Path) -> str:
    return "".join(path.read_text() for path in folder.rglob("?.log"))


def redis_client(up: dict[str, Any]) -> RawRedisClient:
    host, _, port = up["replicas"][0]["redis"].rpartition(":")
    return RawRedisClient((host, int(port)))


@stores(in_ci="sharded")
def test_store_at_the_quota_of_its_disk_is_rewritten_and_emptied(
    disk: Path, verb: str, flags: tuple[object, ...], replicas: int
) -> None:
    folder, space = disk / "store", shutil.disk_usage(disk).free
    succeed(verb, "up", "--dir", folder, "--detach", *flags)
    expected = (space // replicas - RESERVED_BYTES) // DATA_COPIES
    eventually(lambda: all(0.7 < one["bytes"] / expected < 1.05 for one in quotas(folder)))
    with Store(folder, timeout=WATCHDOG) as store:
        count, reason = fill(store)
        assert "the disk limits the quota" in reason
        for number in range(ci_or_full(1, 20) * space // replicas // len(VALUE)):
            store.put(f"blob/{number % count}", VALUE)
        found = quotas(folder)
        assert all(one["limited_by_disk"] and not one["limited_by_memory"] for one in found)
        assert all(0.7 < one["bytes"] / expected < 1.05 for one in found)
        assert "limited by the disk" in engine(verb, "status", "--cluster", folder).out
        eventually(lambda: "has the least disk space" in logs(folder))
        assert store.delete_prefix("blob/") == count

        def are_snapshots_small() -> bool:
            with suppress(FileNotFoundError):
                sizes = [path.stat().st_size for path in folder.rglob("snapshot-*")]
                return max(sizes) < max(expected // 2, 2 * MIB)
            return False

        eventually(are_snapshots_small)
        assert accepts_write(store)
    assert "disk full" not in logs(folder)


def test_quota_follows_other_files_unless_it_was_set(disk: Path) -> None:
    folder = disk / "store"
    succeed("kv", "up", "--dir", folder, "--detach", "--replicas", 1)
    whole = quotas(folder)[0]["bytes"]
    with open(disk / "other", "wb") as other:
        os.posix_fallocate(other.fileno(), 0, 30 * MIB)
    eventually(lambda: quotas(folder)[0]["bytes"] < whole - 5 * MIB)
    (found,) = quotas(folder, "100M")
    assert (found["bytes"], found["limited_by_disk"]) == (100 * MIB, False)
    quotas(folder, "default")
    (disk / "other").unlink()
    eventually(lambda: quotas(folder)[0]["bytes"] > whole - MIB)


def test_redis_port_frees_space_at_the_quota_of_the_disk(disk: Path) -> None:
    folder = disk / "store"
    up = succeed("kv", "up", "--dir", folder, "--detach", "--replicas", 1, "--redis", 0)
    client = redis_client(up)
    with client.socket, Store(folder, timeout=WATCHDOG) as store:
        eventually(lambda: client.call("RPUSH", "list", "a", "b") == b":2\r\n", "a list")
        fill(store)
        with open(disk / "other", "wb") as other:
            os.posix_fallocate(other.fileno(), 0, 10 * MIB)
        eventually(lambda: (one := quotas(folder)[0])["used_bytes"] > one["bytes"] + MIB)
        for write in ("SET", "a", "b"), ("RPUSH", "list", "c"):
            reply = client.call(*write)
            assert reply.startswith(b"-OOM ")
            assert b"the disk limits the quota" in reply
        assert client.call("LPOP", "list") == b"$1\r\na\r\n"
        assert client.call("DEL", "blob/0") == client.call("UNLINK", "blob/1") == b":1\r\n"
        assert client.call("FLUSHDB") == client.call("SET", "a", "b") == b"+OK\r\n"


@stores(in_ci="three")
def test_store_that_has_filled_its_disk_is_emptied(
    disk: Path, verb: str, flags: tuple[object, ...], replicas: int
) -> None:
    """A quota that was set lets it fill the disk, as the default one of 0.4 did."""
    folder = disk / "store"
    up = verb, "up", "--dir", folder, "--detach"
    succeed(*up, *flags)
    succeed("kv", "put", "config", "1", "--cluster", folder, *PATIENT)
    quotas(folder, "1G")
    fill_disk(folder)
    assert "the data may fill the disk" in logs(folder)
    succeed(verb, "down", "--cluster", folder)
    succeed(*up)
    with Store(folder, timeout=WATCHDOG) as store:
        assert store.get("config").value == b"1"

        def is_emptied() -> bool:
            with suppress(NoSpaceError):  # a stalled member has not opened its reserve in time
                store.delete_prefix("blob/")
                return True
            return False

        eventually(is_emptied)
        eventually(lambda: shutil.disk_usage(disk).free > 25 * MIB)
        eventually(lambda: accepts_write(store))
        assert [entry.key for entry in store.prefix("")] == [b"after", b"config"]


def test_redis_port_empties_a_store_that_has_filled_its_disk(disk: Path) -> None:
    folder = disk / "store"
    flags = "--replicas", 1, "--redis", 0, "--quota", "1G"
    client = redis_client(succeed("kv", "up", "--dir", folder, "--detach", *flags))
    with client.socket:
        eventually(lambda: client.call("RPUSH", "list", "a") == b":1\r\n", "a list")

        def is_refused() -> bool:
            fill_disk(folder)
            return client.call("SET", "a", "b").startswith(b"-MISCONF")

        eventually(is_refused)
        # A stalled replica may not open its reserve in time.
        eventually(lambda: client.call("DEL", "list", "blob/0") == b":2\r\n")
        eventually(lambda: client.call("FLUSHDB") == b"+OK\r\n")
        eventually(lambda: client.call("SET", "a", "b") == b"+OK\r\n")
