"""Large containers pass through every way to copy them. In a soak they have 200,000 members."""

from __future__ import annotations

import json
from time import time

import pytest
from raw_redis_client import RawRedisClient, encode_command
from service_manager import free_ports
from shards.running_store import move_shard, sharded_store
from support import WATCHDOG, ci_or_full, engine

from engine.kv.client import Store
from engine.kv.client.key_records import PART_ROWS

pytestmark = pytest.mark.processes
MEMBERS, PENDING = ci_or_full((2 * PART_ROWS + 1000, PART_ROWS + 1000), (200_000, 20_000))
"""Enough for a first, a middle and a last part of each container."""
AT = int(time() * 1000) + 86_400_000


def large_records():
    """Return a record of each kind, with its lists in the order of an export."""
    names = [f"{number:06}" for number in range(MEMBERS)]
    ids = [f"{number + 1}-0" for number in range(MEMBERS)]
    stream = {
        "stream": {"last_id": ids[-1], "entries_added": MEMBERS, "max_deleted_id": "0-0"},
        "members": [[name, ["f", name]] for name in ids],
        "groups": [["g", ids[PENDING - 1], PENDING]],
        "consumers": [["g", "a", 5], ["g", "b", 6]],
        "pending": [["g", ids[number], "ab"[number % 2], number, 1] for number in range(PENDING)],
    }
    kinds = {
        "hash": {"members": [[name, name] for name in names], "expires_at_ms": AT},
        "list": {"members": names[::-1]},
        "set": {"members": names},
        "stream": stream,
        "zset": {"members": [[name, number / 4] for number, name in enumerate(names)]},
    }
    return [{"key": kind, "kind": kind, **fields} for kind, fields in kinds.items()]


def joined(lines):
    """Return the records of an export, each with the lists of all its parts."""
    records = {}
    for part in map(json.loads, lines):
        record = records.setdefault(part["key"], {})
        for name in part.keys() - {"part", "parts"}:
            if isinstance(part[name], list):
                record.setdefault(name, []).extend(part[name])
            else:
                record[name] = part[name]
    return list(records.values())


def succeeds(*words):
    ran = engine(*words)
    assert ran.code == 0, ran.err


def test_containers_survive_import_move_backup_restore_and_export(tmp_path):
    records, (first, last, backup) = large_records(), (tmp_path / name for name in "abc")
    first.write_text("".join([f"{json.dumps(record)}\n" for record in records]))
    options = "--replicas", "1", "--groups", "2", "--shards", "1"
    with sharded_store(tmp_path / "s", *options) as folder:
        succeeds("kv", "import", first, "--cluster", folder, "--timeout", WATCHDOG)
        with Store(folder, timeout=WATCHDOG) as store:
            store.info()
            (owner,) = store.configuration.owners
        move_shard(folder, 0, 3 - owner)
        succeeds("shards", "backup", backup, "--cluster", folder, "--timeout", WATCHDOG)
    succeeds("shards", "restore", backup, "--dir", tmp_path / "r", *options[:2], "--groups", 1)
    port = free_ports()
    with (
        sharded_store(tmp_path / "r", "--redis", str(port)) as folder,
        RawRedisClient(("127.0.0.1", port)) as client,
    ):
        succeeds("kv", "export", last, "--cluster", folder, "--timeout", WATCHDOG)
        # These read the rows that an export leaves out.
        assert client.call("zcount", "zset", "-inf", "inf") == b":%d\r\n" % MEMBERS
        assert encode_command("b", str(PENDING // 2)) in client.call("xpending", "stream", "g")
    lines = last.read_text().splitlines()
    assert len(lines) >= 3 * len(records)
    is_equal = joined(lines) == records  # pytest would print each member
    assert is_equal
