"""Write the archives of a release with the engine that is installed, which must be that release:

    PYTHONPATH=$PWD/tests:$PWD/tests/shared:$PWD/tests/redis python -m stored.generate RELEASE

Names of kinds may follow. It needs the extra `test-extras`. No archive depends on the date: the
time of a store stands still while it is down, and the only Unix deadline is in the year 2200.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager, suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial, reduce
from pathlib import Path
from typing import Any

import pytz
from dateutil import tz
from msgpack import packb, unpackb
from raw_redis_client import RawRedisClient
from shards.running_hosts import free_host
from stored.archives import (
    EXPECTED,
    STORED,
    TIMEOUT,
    archives,
    command,
    move_shard,
    read_class,
    read_store,
    unpack,
)
from stored.sample_jobs import describe
from support import engine_command, eventually

from engine.kv import commands
from engine.kv.admin.backup import StoreAdminClient
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client import Store
from engine.kv.client.operations import WRITE, PreparedRequest
from engine.kv.format_level import CURRENT_LEVEL, FORMAT_LEVEL
from engine.kv.hosts.folders import data_folder, host_folders
from engine.mapreduce.outputs.output_reader import read_output
from engine.replicated import MethodFailed, connect
from engine.replicated.definition import load_class

Expected = dict[str, Any]

DAY = 86_400
YEAR_2200_MS = 7_258_118_400_000
SHARDS = 4
REDIS_STRINGS = """
set @plain 1; incrby @plain 41; mset {@}a 1 {@}b 2; set @for-a-day v ex 86400
set @persistent v ex 86400; persist @persistent; set @until-2200 v; pexpireat @until-2200 AT
set @expired v px 1
"""
REDIS_CONTAINERS = """
hset @hash a 1 b 2 c 3; hdel @hash b; hincrby @hash a 9; hset @large-hash PAIRS
rpush @list a b c d; lpop @list; lset @list 1 x; rpush @large-list PAIRS; ltrim @large-list 70 -71
sadd @set a b c; srem @set b; sadd @large-set PAIRS; pexpireat @set AT; expire @hash 86400
zadd @zset 1.5 a -inf b 3 c; zadd @large-zset PAIRS; zremrangebyscore @large-zset 20 120
hset {@}old PAIRS; rename {@}old {@}renamed; hset @deleted PAIRS; del @deleted
xadd @stream 1-1 a 1; xadd @stream 2-0 b 2 c 3; xadd @stream 3-0 d 4; xdel @stream 3-0
xadd @queue 1-0 a 1; xadd @queue 2-0 a 2; xadd @queue 3-0 a 3; xgroup create @queue workers 0
xreadgroup group workers ada count 2 streams @queue >; xack @queue workers 1-0
"""
REDIS_READS = """
get @plain; pexpiretime @until-2200; pttl @persistent; exists @expired; pexpiretime @set
hgetall @hash; hlen {@}renamed; lrange @large-list 0 -1; sismember @large-set 149
zrange @large-zset 0 -1 withscores; xrange @stream - +; xpending @queue workers
"""
FULL_DISK = """
import errno
from engine.storage.snapshots import SnapshotStore

def writer(*_):
    raise OSError(errno.ENOSPC, "No space left on device")

SnapshotStore.writer = writer
"""


# --- writes ---------------------------------------------------------------------------------------


def request(*words: object) -> PreparedRequest:
    """Return a write that the client does not check, and whose result is the store's answer."""
    return PreparedRequest(
        WRITE, unpackb(packb(words), use_list=False), True, lambda answer, _: answer
    )


def limit_leases(store: Store, count: int) -> None:
    store.run(request(commands.CONFIGURE, [None] * 4 + [count] + [None] * 5))


def redis(script: str, prefix: str) -> list[tuple[list[str], str]]:
    """Run the commands of a script with `prefix` in place of @. Return them with their replies."""
    pairs = " ".join(f"{number} m{number}" for number in range(150))
    script = script.replace("@", prefix).replace("AT", str(YEAR_2200_MS)).replace("PAIRS", pairs)
    lines = [line.split() for line in script.strip().replace("\n", ";").split(";")]
    status = json.loads(command("kv", "status", "--cluster", "store", "--json"))
    host, _, port = status["replicas"][0]["redis"].rpartition(":")
    with RawRedisClient((host, int(port))) as client:
        return [(line, client.call(*line).decode()) for line in lines]


def write_redis(script: str, prefix: str) -> None:
    for line, reply in redis(script, prefix):
        assert not reply.startswith("-"), (line, reply)


def write_strings(store: Store, prefix: str) -> None:
    for number in range(12):
        store.put(f"{prefix}{number:02}", f"value {number}")
    store.put(prefix.encode() + b"\0\xff", bytes(range(0, 256, 5)))
    store.put(f"{prefix}empty", "")
    store.append(f"{prefix}00", " and more")
    store.delete(f"{prefix}01")
    store.delete_range(f"{prefix}02", f"{prefix}04")
    assert store.cas(f"{prefix}04", "value 4", "swapped")
    assert not store.cas(f"{prefix}05", "another value", "never")
    store.put_version(f"{prefix}06", "second version", 1)
    # From format level 2 on, a transaction may be this long. It leaves one key.
    keys = [f"{{{prefix}}}{number:03}".encode() for number in range(130)]
    store.run(request(commands.TXN, [], [commands.put(key, b"v") for key in keys], []))
    store.delete_range(keys[1], keys[-1] + b"\0")


def write_expiring_keys(store: Store, prefix: str) -> None:
    for name, count in ("shared", 3), ("single", 1), ("unused", 0), ("revoked", 2):
        lease = store.lease(DAY)
        for number in range(count):
            store.put(f"{prefix}{name}{number}", "v", lease=lease.id)
    lease.revoke()
    store.put(f"{prefix}ttl", "v", ttl=DAY)
    write_redis(REDIS_STRINGS, prefix)
    eventually(lambda: not store.get(f"{prefix}expired"))


def write_containers(store: Store, prefix: str) -> None:
    write_redis(REDIS_CONTAINERS, prefix)


def write_everything(store: Store, prefix: str) -> None:
    for write in (write_strings, write_expiring_keys, write_containers):
        write(store, prefix)


def write_level_probes(store: Store, prefix: str) -> None:
    """Make the writes whose effects depend on the format level."""
    # From level 4 on, the limit of leases does not count those of expiring Redis keys.
    limit_leases(store, 0)
    redis("set @beyond-the-limit v ex 86400", prefix)
    for count in range(1000):
        limit_leases(store, count)
        if store.run(request(*commands.lease_grant(DAY * 1000)))[0] == commands.OK:
            break
    limit_leases(store, 100_000)
    # From level 5 on, the lease of such a key outlasts the key.
    write_redis("set @replaced v ex 86400", prefix)
    lease = store.get(f"{prefix}replaced").lease
    store.put(f"{prefix}replaced", "without expiry")
    store.run(request(*commands.put(f"{prefix}heir".encode(), b"v", lease)))
    # From level 5 on, keys are missing once their lease has ended, before they are deleted.
    ending, other = store.lease(DAY).id, store.lease(DAY).id
    keys = [f"{prefix}ending{number:03}".encode() for number in range(900)]
    puts = [commands.put(key, b"old", ending if n < 600 else other) for n, key in enumerate(keys)]
    for start in range(0, 600, 100):
        store.run(request(commands.TXN, [], puts[start : start + 100], []))

    async def write_in_one_entry(*writes: commands.Command) -> None:
        async with AsyncStore("store", timeout=TIMEOUT) as client:
            await asyncio.gather(*[client.run(request(*write)) for write in writes])

    swap = commands.cas_value(keys[599], b"old", b"new")
    asyncio.run(write_in_one_entry(commands.lease_revoke(ending), swap, *puts[600:]))
    store.run(request(*commands.lease_revoke(other)))
    eventually(lambda: store.count(keys[0], keys[-1] + b"\0") <= 1)


def take_lock(store: Store) -> None:
    """Leave the lock "job" held by a client that was killed."""
    words = "kv", "lock", "job", "--ttl", DAY, "--value", "ada", "--cluster", "store", "--", "cat"
    with subprocess.Popen(engine_command(*words), stdin=subprocess.PIPE) as holder:
        eventually(lambda: store.count("job/", "job0"))
        holder.kill()


def call_ledger() -> None:
    with connect(load_class("ledger.py:Ledger").cls, "store", timeout=TIMEOUT) as ledger:
        ledger.keep([1 << 70, 0.1, b"\xff", ("é", None), {1: {2}}, Decimal("1.10")])
        ledger.keep([date(2020, 2, 29), timedelta(1, 2), datetime(2020, 1, 2, 3)])
        ledger.add("ada", 5)
        with suppress(ValueError):
            ledger.add("bob", -1)
        # The digest treats these results and objects as release 0.3 did.
        ledger.submit()
        ledger.submit()
        ledger.stamp()
        for call in partial(ledger.repeat, 1000), partial(ledger.nest, 1100):
            with suppress(MethodFailed):
                call()
        ledger.nest(2)
        # These arguments need the extended encoding.
        ledger.keep(pytz.timezone("Europe/Berlin").localize(datetime(2020, 7, 1)))
        ledger.keep(datetime(2020, 7, 1, tzinfo=tz.tzoffset("X", 3600)))
        ledger.measure(reduce(lambda pair, _: [pair, pair], range(40), []))


# --- running stores -------------------------------------------------------------------------------


@contextmanager
def running(verb: str, *flags: object) -> Iterator[None]:
    """Run the folder "store" with `engine VERB up` during the block."""
    command(verb, "up", "--dir", "store", "--detach", *flags)
    try:
        yield
    finally:
        command(verb, "down", "--cluster", "store")


@contextmanager
def plain_store(replica_count: int) -> Iterator[Store]:
    with running("kv", "--replicas", replica_count, "--redis", 0), connect_store() as store:
        yield store


def connect_store(cluster: str = "store") -> Store:
    return Store(cluster, timeout=TIMEOUT)


def replicas() -> Iterator[tuple[str, StoreAdminClient]]:
    """Yield the data folder and a client of each replica, beginning with those of group 1."""
    found = []
    for path in sorted(Path("store").rglob("cluster.json")):
        found += [(one.folder, one.admin, {}) for one in resolve_cluster(str(path.parent)).replicas]
    if os.path.exists("store/cluster.toml"):
        endpoints = resolve_cluster("store")
        for one in endpoints.file.replicas:
            folder = data_folder(host_folders(endpoints.file)[one.id], one)
            found.append((folder, one.admin, endpoints.connection_options))
    for folder, address, options in found:
        with StoreAdminClient(address, timeout=TIMEOUT, **options) as admin:
            yield os.path.relpath(folder), admin


def take_snapshots(*, but: str = "store/3") -> None:
    """Let all replicas but one take a snapshot. That one has to replay its whole log."""
    read_replicas()
    for folder, admin in replicas():
        if folder != but:
            admin.take_snapshot()


def read_replicas() -> dict[str, list[int]]:
    """Wait until no replica applies further entries, and return the applied index, the digest and
    the hash of each."""

    def read() -> dict[str, list[int]]:
        states = {}
        for folder, admin in replicas():
            status = admin.status()
            states[folder] = [status.applied, status.digest, admin.get_hash()[-1]]
        return states

    return eventually(lambda: (states := read()) == read() == read() and states)


def expect(cluster: str = "store") -> Expected:
    return {"store": read_store(cluster), "replicas": read_replicas()}


# --- kinds ----------------------------------------------------------------------------------------


def make_store() -> Expected:
    with plain_store(3) as store:
        write_strings(store, "saved/")
        take_snapshots()
        write_strings(store, "logged/")
        take_lock(store)
        return expect()


def make_with_redis(*writes: Callable[[Store, str], None]) -> Expected:
    with plain_store(1) as store:
        writes[0](store, "saved/")
        take_snapshots()
        for write in writes:
            write(store, "logged/")
        return expect() | {"redis": redis(REDIS_READS, "saved/") + redis(REDIS_READS, "logged/")}


def make_sharded() -> Expected:
    """The log of group 1 has the conversion of a plain store with a lock. Group 3 has left."""
    with plain_store(1) as store:
        write_everything(store, "saved/")
        take_snapshots()
        take_lock(store)
    flags = "--yes", "--groups", 3, "--replicas", 1, "--shards", SHARDS, "--redis", 0
    with running("shards", *flags), connect_store() as store:
        command("shards", "leave", 3, "--cluster", "store", "--wait")
        move_shard("store", 0)
        take_snapshots(but="store/1")
        store.run(request(*commands.lease_revoke(store.get("saved/single0").lease)))
        write_everything(store, "logged/")
        move_shard("store", 0)
        move_shard("store", 1)
        return expect()


def make_hosts(verb: str, *flags: object) -> Expected:
    command(verb, "init", "store", "--hosts", ",".join(free_host() for _ in range(3)), *flags)
    with ExitStack() as stack:
        for folder in Path("store").glob("localhost-*"):
            host = subprocess.Popen(
                engine_command(verb, "serve", "--dir", folder), stderr=subprocess.DEVNULL
            )
            stack.enter_context(host)
            stack.callback(host.terminate)
        store = stack.enter_context(connect_store("store/client"))
        for prefix in ("saved/", "logged/"):
            write_strings(store, prefix)
            store.put(f"{prefix}leased", "v", lease=store.lease(DAY).id)
            if verb == "shards":
                move_shard("store", 0)
            if prefix == "saved/":
                take_snapshots()
        return expect("store/client")


def make_class() -> Expected:
    shutil.copy(STORED / "ledger.py", ".")
    with running("raft", "ledger.py:Ledger"):
        call_ledger()
        take_snapshots()
        call_ledger()
        return {"class": read_class(Path(), "store"), "replicas": read_replicas()}


def make_upgraded(previous: str, verb: str) -> Expected:
    """Continue the previous release's store, whose log then crosses one more release."""
    unpack(previous, Path())
    with running(verb, "--redis", 0), connect_store() as store:
        for _, admin in replicas():
            eventually(lambda one=admin: dict(one.status().figures)[FORMAT_LEVEL] == CURRENT_LEVEL)
        prefix = f"{RELEASE}/"
        write_everything(store, prefix)
        if verb == "kv":
            write_level_probes(store, prefix)
        else:
            move_shard("store", 2)
        return expect()


def make_file(*words: str) -> Expected:
    """Let `engine kv WORDS` write a file from a store."""
    with plain_store(1) as store:
        write_everything(store, "saved/")
        limit_leases(store, 100_000)
        contents = read_store("store")
        command("kv", *words, "--cluster", "store")
    return {"store": contents}


def make_streamed_backup() -> Expected:
    """A replica streams its backup if it has no space for a snapshot."""
    Path("sitecustomize.py").write_text(FULL_DISK)
    path = os.environ.get("PYTHONPATH", "")
    os.environ["PYTHONPATH"] = os.pathsep.join([os.getcwd(), path])
    try:
        expected = make_file("backup", "backup")
    finally:
        os.environ["PYTHONPATH"] = path
    os.unlink("sitecustomize.py")
    assert not [*Path("store").rglob("snapshot-*")]
    return expected


def make_backup_of(kind: str, verb: str, *flags: str) -> Expected:
    """Back up the store in this release's archive of another kind."""
    expected = unpack(TARGET / kind, Path())
    with running(verb, *flags):
        command("shards" if verb == "shards" else "kv", "backup", "backup", "--cluster", "store")
    del expected["replicas"]
    return expected


def make_keys() -> Expected:
    for name, role, *flags in (
        ("own", "replica", "--member", 7, "--at", "127.0.0.1"),
        ("ada", "admin"),
        ("bob", "client"),
        ("eve", "client"),
        ("rae", "reader"),
    ):
        command("keys", "new", name, "--dir", "keys")
        command("keys", "allow", "keys", f"keys/{name}.public", "--role", role, *flags)
    command("keys", "revoke", "keys", "eve")
    add = "keys", "user", "add", "--dir", "keys", "--json"
    users = [json.loads(command(*add, f"{role}r", "--role", role)) for role in ("read", "write")]
    return {"users": users, "allowed": json.loads(command("keys", "list", "keys", "--json"))}


def output_flags() -> Iterator[tuple[str, ...]]:
    """Yield the job, the format and further flags of each output."""
    for job, form in ("Words", "text"), ("Table", "csv"), ("Table", "jsonl"), ("Values", "pairs"):
        yield job, form
        for compression in ("gzip", "bz2", "xz", "zstd") if form == "text" else ("gzip",):
            yield job, form, "--compress", compression
    yield "Table", "parquet"
    yield "Table", "parquet", "--compress", "zstd"
    yield "Words", "jsonl", "--manifest", "hidden"
    yield "Words", "csv", "--manifest", "beside"
    yield "Words", "csv", "--spreadsheet"


def make_outputs() -> Expected:
    Path("book.txt").write_text("the whale and the sea\nnaïve 鯨 007 =1+1 a,b\n")
    shutil.copy(STORED / "sample_jobs.py", "jobs.py")
    outputs = {}
    for job, form, *flags in output_flags():
        out = "-".join([form, *flags[-1:]]).replace("--", "")
        words = f"jobs.py:{job}", "book.txt", "--out", out, "--reducers", 2, "--format", form
        command("mr", "run", *words, *flags)
        outputs[out] = list(map(describe, read_output(out)))
    os.unlink("jobs.py")
    return {"outputs": outputs}


KINDS: dict[str, Callable[[], Expected]] = {
    "store": make_store,
    "expiry": partial(make_with_redis, write_expiring_keys, write_level_probes),
    "containers": partial(make_with_redis, write_containers),
    "sharded": make_sharded,
    "hosts": partial(make_hosts, "kv"),
    "sharded-hosts": partial(make_hosts, "shards", "--replicas", 1, "--shards", SHARDS),
    "class": make_class,
    "upgraded": lambda: make_upgraded(archives("upgraded")[-1], "kv"),
    "upgraded-sharded": lambda: make_upgraded(archives("upgraded-sharded")[-1], "shards"),
    "backup": partial(make_file, "backup", "backup"),
    "streamed-backup": make_streamed_backup,
    "sharded-backup": partial(make_backup_of, "sharded", "shards"),
    "class-backup": partial(make_backup_of, "class", "raft", "ledger.py:Ledger"),
    "export": partial(make_file, "export", "export.jsonl"),
    "keys": make_keys,
    "outputs": make_outputs,
}


def archived(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out the owner, the messages of the replicas, and the unused spare files of logs."""
    path = Path(member.name)
    is_unused = path.name.startswith("spare-") and not path.read_bytes().strip(b"\0")
    if is_unused or path.suffix == ".log" or path.name == "__pycache__":
        return None
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def write_archive(kind: str) -> None:
    with tempfile.TemporaryDirectory(prefix="stored-", dir="/tmp") as folder, chdir(folder):
        Path(EXPECTED).write_text(json.dumps(KINDS[kind](), indent=1))
        if kind.endswith(("backup", "export")):
            shutil.rmtree("store")
        with tarfile.open(TARGET / f"{kind}.tar.xz", "x:xz", format=tarfile.GNU_FORMAT) as archive:
            for name in sorted(os.listdir()):
                archive.add(name, filter=archived)


if __name__ == "__main__":
    RELEASE, *kinds = sys.argv[1:]
    TARGET = STORED / RELEASE
    TARGET.mkdir(exist_ok=True)
    os.environ["TMPDIR"] = "/tmp"  # the logs keep the paths of sockets
    for kind in kinds or KINDS:
        write_archive(kind)
