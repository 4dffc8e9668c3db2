"""Stores on a small ext4 disk, which their own logs or another program fill."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kv.processes.test_cluster_file_replicas import Cluster as HostCluster
from kv.processes.test_cluster_file_replicas import free_address
from raw_redis_client import RawRedisClient
from store_checks import stopped_and_checked
from support import IN_CI, WATCHDOG, engine, eventually

from engine.errors import ConnectionFailed, EngineError, NoSpaceError, OutcomeUnknown
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.cluster_file import read_cluster_file
from engine.kv.hosts.folders import host_folders
from engine.kv.locks.fenced import FencedLock
from engine.replicated import Replicas, command, connect, query
from engine.testing.chaos.small_disk import SmallDisk

pytestmark = pytest.mark.processes

PATIENT = ("--timeout", str(WATCHDOG))
VALUE = os.urandom(100_000)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    yield from small_disk(tmp_path, 150)


def small_disk(tmp_path: Path, megabytes: int) -> Iterator[Path]:
    """Provide a disk for stores, which are stopped and checked at the end."""
    small = SmallDisk(tmp_path / "disk", megabytes)
    try:
        small.open()
    except EngineError as error:
        if IN_CI:
            raise
        pytest.skip(str(error))
    try:
        with stopped_and_checked(tmp_path):
            yield Path(small.path)
    finally:
        small.close()


def take_free_space(disk: Path) -> None:
    """Take every free block, as another program does."""
    with open(disk / "other", "ab") as file:
        for size in (1 << 24, 1 << 20, 1 << 15, 1 << 10):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)


def until_refused(disk: Path, write: Callable[[], object]) -> None:
    """Write until that is refused for lack of space, and take what the replicas release."""

    def is_refused() -> bool:
        take_free_space(disk)
        try:
            for _ in range(10):
                write()
        except NoSpaceError:
            return True
        except ConnectionFailed, OutcomeUnknown:
            pass  # only the leader had space for it
        return False

    eventually(is_refused, "a refusal")


def until_accepted(disk: Path, write: Callable[[], object]) -> None:
    def is_accepted() -> bool:
        with suppress(NoSpaceError):
            write()
            return True
        return False

    (disk / "other").unlink()
    eventually(is_accepted, "a write")


def succeed(*words: object, **options: Any) -> dict[str, Any]:
    ran = engine(*words, "--json", **options)
    assert ran.code == 0, ran
    result: dict[str, Any] = json.loads(ran.out)
    return result


def test_scan_on_a_full_disk_keeps_its_state_while_it_deletes(disk: Path) -> None:
    succeed("kv", "up", "--dir", disk / "store", "--detach", "--replicas", 1)
    keys = [b"key%02d" % number for number in range(25)]
    with (
        Store(disk / "store", timeout=WATCHDOG) as store,
        Store(disk / "store", timeout=2) as hasty,
    ):
        store.run(operations.configure({"history_events": 1}))
        store.put_many(dict.fromkeys(keys, VALUE))
        for value in VALUE, bytes(1000), b"":
            until_refused(disk, partial(hasty.put, "blob", value))
        rows = store.prefix("key")
        next(rows)
        assert store.delete_prefix("key") == len(keys)
        assert [row.key for row in rows] == keys[1:]
        until_accepted(disk, lambda: store.put("blob", VALUE))


def test_overwriting_ten_keys_never_fills_a_shared_disk(disk: Path) -> None:
    succeed("kv", "up", "--dir", disk / "store", "--detach")
    with Store(disk / "store", timeout=WATCHDOG) as store:
        for number in range(600):  # 180 MB for three replicas
            store.put(f"key{number % 10}", VALUE)
    assert "disk full" not in "".join(log.read_text() for log in disk.glob("store/*.log"))


@pytest.mark.parametrize(
    ("verb", "flags"),
    [
        ("kv", ("--replicas", 1)),
        ("kv", ("--replicas", 3)),
        ("shards", ("--replicas", 1, "--shards", 2)),
    ],
    ids=["one", "three", "sharded"],
)
def test_store_on_a_full_disk_starts_and_serves_reads_and_backups(
    disk: Path, tmp_path: Path, verb: str, flags: tuple[object, ...]
) -> None:
    folder, backup = disk / "store", tmp_path / "backup"
    up = verb, "up", "--dir", folder, "--detach"
    succeed(*up, *flags)
    with Store(folder, timeout=WATCHDOG) as store, Store(folder, timeout=2) as hasty:
        store.put("config", "1")
        until_refused(disk, lambda: hasty.put("blob", VALUE))
    succeed(verb, "down", "--cluster", folder)
    take_free_space(disk)
    succeed(*up)
    with Store(folder, timeout=WATCHDOG) as store, Store(folder, timeout=2) as hasty:
        assert store.get("config").value == b"1"
        until_refused(disk, lambda: hasty.put("blob", VALUE))
        succeed(verb, "backup", backup, "--cluster", folder, *PATIENT)
        saved = {entry.key: entry.value for entry in store.prefix("")}
        until_accepted(disk, lambda: store.put("blob", VALUE))
    succeed(verb, "restore", backup, "--dir", tmp_path / "restored", "--replicas", 1)
    succeed(verb, "up", "--dir", tmp_path / "restored", "--detach")
    with Store(tmp_path / "restored", timeout=WATCHDOG) as store:
        assert {entry.key: entry.value for entry in store.prefix("")} == saved
    assert saved == {b"config": b"1", b"blob": VALUE}


def test_store_starts_although_the_disk_of_its_sockets_filled_while_it_was_down(disk: Path) -> None:
    short_path = Path(os.environ["TMPDIR"]) / "disk"
    short_path.symlink_to(disk)
    folder, environment = disk / "store", os.environ | {"TMPDIR": str(short_path)}
    up = "kv", "up", "--dir", folder, "--detach", "--replicas", 1
    succeed(*up, env=environment)
    succeed("kv", "put", "config", "1", "--cluster", folder, *PATIENT)
    for _ in range(2):
        succeed("kv", "down", "--cluster", folder)
        take_free_space(disk)
        succeed(*up, env=environment)
        with Store(folder, timeout=WATCHDOG) as store:
            assert store.get("config").value == b"1"
        assert len(list(disk.glob("engine-*/1"))) == 1


@pytest.mark.parametrize("again", ["release", "acquire"])
def test_lock_whose_release_was_refused_is_freed_by_its_next_call(disk: Path, again: str) -> None:
    succeed("kv", "up", "--dir", disk / "store", "--detach", "--replicas", 1)
    with Store(disk / "store", timeout=WATCHDOG) as store:
        lock = FencedLock(store, "deploy", ttl=3600)
        token = lock.acquire()
        until_refused(disk, lambda: store.put("blob", VALUE))
        with pytest.raises(NoSpaceError):
            lock.release()
        until_accepted(disk, lambda: store.put("blob", VALUE))
        assert lock.holder().created == token
        if again == "acquire":
            assert lock.acquire(WATCHDOG) > token
        lock.release()
        assert lock.holder() is None


def test_redis_port_refuses_writes_with_the_reason(disk: Path) -> None:
    folder = disk / "store"
    up = succeed("kv", "up", "--dir", folder, "--detach", "--replicas", 1, "--redis", 0)
    host, _, port = up["replicas"][0]["redis"].rpartition(":")
    client = RawRedisClient((host, int(port)))
    with client.socket, Store(folder, timeout=WATCHDOG) as store:
        eventually(lambda: client.call("RPUSH", "list", "a") == b":1\r\n", "a list")

        def are_refused() -> bool:
            until_refused(disk, lambda: store.put("blob", VALUE))
            replies = client.call("SET", "a", "b"), client.call("HSET", "hash", "a", "b")
            return all(reply.startswith(b"-MISCONF No space left") for reply in replies)

        eventually(are_refused, "refusals")
        assert eventually(lambda: client.call("LLEN", "list") == b":1\r\n")
        (disk / "other").unlink()
        eventually(lambda: client.call("SET", "a", "b") == b"+OK\r\n", "a write")


def test_host_starts_on_a_full_disk(disk: Path, tmp_path: Path) -> None:
    with HostCluster(disk) as hosts:
        succeed("kv", "init", hosts.folder, "--hosts", free_address())
        (number,) = host_folders(read_cluster_file(hosts.folder))
        hosts.start_from_new_copy(number)
        with Store(hosts.folder, timeout=WATCHDOG) as store:
            store.put("config", "1")
            until_refused(disk, lambda: store.put("blob", VALUE))
            hosts.stop(number)
            take_free_space(disk)
            hosts.start(number)
            assert store.get("config").value == b"1"
            assert hosts.kv("backup", str(tmp_path / "backup"))["revision"] >= 1
            until_accepted(disk, lambda: store.put("blob", VALUE))


class Blob:
    def __init__(self) -> None:
        self.data = b""

    @command
    def set(self, data: bytes) -> None:
        self.data = data

    @query
    def get(self) -> bytes:
        return self.data


def test_replicated_class_starts_on_a_full_disk(disk: Path, tmp_path: Path) -> None:
    folder = str(disk / "data")
    with Replicas(Blob, folder, replicas=1), connect(Blob, folder, timeout=WATCHDOG) as blob:
        blob.set(VALUE)
        until_refused(disk, lambda: blob.set(VALUE))
    take_free_space(disk)
    with Replicas(Blob, folder, replicas=1), connect(Blob, folder, timeout=WATCHDOG) as blob:
        assert blob.get() == VALUE
        succeed("kv", "backup", tmp_path / "backup", "--cluster", folder, *PATIENT)
        until_accepted(disk, lambda: blob.set(b"again"))
        assert blob.get() == b"again"
