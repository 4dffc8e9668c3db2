"""Containers on the command line: reads, exports, imports, backups, and the input of a job."""

from __future__ import annotations

import io
import json
from pathlib import Path
from time import time
from typing import Any

import pytest
from cli.test_kv_transfer import (  # noqa: F401
    both_kinds,
    folders,
    kind,
    kv,
    records_of,
    store,
    write_records,
)
from in_process import InProcess
from kv.effects import AS_PYTHON, SAMPLES, effects, import_records, sample, write_string
from store_checks import stopped_and_checked
from support import WATCHDOG, engine

from engine.errors import ConnectionFailed, JobFailed
from engine.kv.client import Store, effect_import, key_records, operations
from engine.kv.client.json_bytes import bytes_to_json
from engine.kv.client.key_export import KeyExport
from engine.kv.client.response_errors import unwrap
from engine.kv.state.limits import Limits
from engine.mapreduce.inputs.store_source import save_keys
from engine.mapreduce.store_url import StoreUrl
from engine.redis.databases import key_prefix

# ruff: noqa: F811
pytestmark = pytest.mark.processes
AT = int(time() * 1000) + 86_400_000
LARGE = [[f"member {number:05}", number / 4] for number in range(12_000)]


def lines_of(text: str) -> list[Any]:
    return list(map(json.loads, text.splitlines()))


def test_get_prints_members(kv: InProcess, store: Store) -> None:
    import_records(store, *[sample(name, name) for name in SAMPLES])
    import_records(store, sample("text", "hash", members=[["f", "v"]]))
    assert [kv("get", name).out for name in ("text", "list", "set", "zset", "stream")] == [
        "f\tv\n",
        "b\n\nb\n",
        "\né\n",
        "z\t-inf\na\t1.5\nb\t2\n",
        "1-0\tf\tv\n7-0\tf\tw\tg\t\n",
    ]
    for name in SAMPLES:
        assert json.loads(kv("get", name, "--json").out).items() > sample(name, name).items()
    for words in ("get", "set", "--raw"), ("append", "set", "x"), ("range", "set", "--null"):
        ran = kv(*words)
        assert (ran.code, ran.out) == (6, "")
        assert "The key 'set' holds a set" in ran.err
    revision = str(store.info().revision)
    store.delete("set")
    assert kv("get", "text", "--revision", revision).out == "f\tv\n"
    assert "keeps no earlier members" in kv("get", "set", "--revision", revision).err


def test_rows_and_events_show_the_kind(kv: InProcess, store: Store) -> None:
    after = str(store.put("a", "<list>"))
    import_records(store, sample("b", "list"))
    assert kv("range").out == kv("get", "a", "b").out == "a\t<list>\nb\t<list>\n"
    assert kv("range", "--escape").out == "a\t<list>\nb\t\\<list>\n"
    string, container = json.loads(kv("range", "--json").out)["keys"]
    assert "kind" not in string
    assert (container["value"], container["kind"], container["version"]) == (None, "list", 1)
    watch = "watch", "b", "--after", after, "--limit", "1"
    assert kv(*watch).out.endswith("\tPUT\tb\t<list>\n")
    assert json.loads(kv(*watch, "--json").out).items() > {"value": None, "kind": "list"}.items()
    assert engine("kv", *watch, "--", "printenv", "ENGINE_WATCH_KIND").out == "list\n"
    Path("txn").write_text('{"then": [["get", "b"], ["range", "b", "c"]]}')
    got, listed = json.loads(kv("txn", "txn").out)["answers"]
    assert got == {"value": None, "kind": "list"}
    assert (listed["keys"], listed["rows"]) == ({"b": None}, [{"key": "b", **got}])


def test_job_refuses_containers_as_input(store: Store, folders: dict[str, str]) -> None:
    import_records(store, sample("b", "list"))
    with pytest.raises(JobFailed, match="'b' holds a list"):
        save_keys(StoreUrl(folders["plain"]), io.BytesIO(), as_pairs=True)


# --- export and import ----------------------------------------------------------------------------


@both_kinds
def test_containers_arrive_in_the_other_kind_of_store(
    kv: InProcess, store: Store, folders: dict[str, str], kind: str
) -> None:
    numbered = bytes_to_json(key_prefix(3) + b"k")
    write_records(
        *[sample(name, name) for name in SAMPLES],
        sample("large", "zset", members=LARGE, expires_at_ms=AT),
        sample("no entries", "stream", members=[]),
        sample("past", "set", expires_at_ms=1),
        sample(numbered, "hash", ttl=5000),
    )
    assert kv("import", "in").out == "imported 8 keys; 1 more expired before they were written\n"
    assert kv("export", "out").out.startswith("exported 8 keys")
    other = folders["sharded" if kind == "plain" else "plain"]
    with Store(other, timeout=WATCHDOG) as target:
        target.delete_all()
        for _ in range(2):
            assert kv("import", "out", "--cluster", other) == (0, "imported 8 keys\n", "")
        assert {name: target.members(name) for name in SAMPLES} == AS_PYTHON
        assert target.members("large") == {name.encode(): score for name, score in LARGE}
        assert [lease.keys for lease in target.leases()] == [1, 1]
    first, second = (
        lines_of(Path("out").read_text()),
        lines_of(kv("export", "--cluster", other).out),
    )
    assert 4000 < second[-1].pop("ttl") <= first[-1].pop("ttl") <= 5000
    assert first == second
    assert [line["expires_at_ms"] for line in first if line["key"] == "large"] == [AT] * 3
    assert first[-1] == sample(numbered, "hash")


@both_kinds
def test_string_keeps_its_unix_time(kv: InProcess, store: Store) -> None:
    write_records(
        {"key": "k", "value": "v", "lease": 4, "ttl": 5, "expires_at_ms": AT},
        {"key": "past", "value": "v", "lease": 5, "ttl": 5000, "expires_at_ms": 1},
    )
    assert kv("import", "in").out == "imported 1 key; 1 more expired before they were written\n"
    (line,) = lines_of(kv("export").out)
    assert list(line) == ["key", "value", "lease", "ttl", "expires_at_ms"]
    assert (line["expires_at_ms"], line["ttl"] > 80_000) == (AT, True)


def test_imported_expiries_are_not_limited_by_the_leases(kv: InProcess, store: Store) -> None:
    expiries = {"ttl": 900}, {"ttl": 900, "lease": 7}, {"expires_at_ms": AT}
    write_records(*[{"key": str(n), "value": "", **one} for n, one in enumerate(expiries)])
    store.run(operations.configure({"leases": 0}))
    ran = kv("import", "in")
    store.run(operations.configure({"leases": Limits().leases}))
    assert ran == (0, "imported 3 keys\n", "")
    assert all(row.lease for row in store.range())


def test_string_replaces_a_container_and_the_reverse(kv: InProcess, store: Store) -> None:
    command = effects(write_string(b"k", b"v", 5_000_000, AT))
    store.run(operations.put("k", "")._replace(command=command, decode=unwrap))
    (line,) = lines_of(kv("export").out)
    assert kv("lease", "show", str(line["lease"])).out.endswith(" of 5000 s, 1 keys\n")
    import_records(store, sample("k", "set"))
    import_records(store, line)
    assert store.get("k").value == b"v"


def test_export_has_containers_as_they_were_at_its_start(store: Store) -> None:
    import_records(store, *[sample(key, "set") for key in "abcd"])
    store.put("", "first")
    expected = records_of(KeyExport(store, b"").chunks())
    store.put("\0", bytes(1 << 20))  # ends the first page
    chunks = KeyExport(store, b"").chunks()
    next(chunks)
    store.delete("a")
    store.put("b", "v")
    import_records(store, sample("c", "list"))
    assert records_of(chunks)[-4:] == expected[1:]


@pytest.mark.parametrize("fault", ["connection", "deletion", "quota"])
def test_incomplete_container_never_replaces_its_key(
    kv: InProcess, store: Store, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def fail(*arguments: Any) -> Any:
        if fault == "connection":
            raise ConnectionFailed("No leader.")
        if fault == "deletion":
            store.delete_prefix(effect_import.TEMPORARY_PREFIX)
        else:
            store.run(operations.configure({"state_bytes": 1}))
        return last_write(*arguments)

    last_write = effect_import._last_write
    monkeypatch.setattr(effect_import, "_last_write", fail)
    monkeypatch.setattr(key_records, "PART_ROWS", 1)
    store.put("k", "old")
    write_records(sample("k", "list"))
    ran = kv("import", "in")
    store.run(operations.configure({"state_bytes": Limits().state_bytes}))
    assert "The import is incomplete" in ran.err
    assert store.get("k").value == b"old"
    left = [row.lease > 0 for row in store.prefix(effect_import.TEMPORARY_PREFIX)]
    assert left == [True] * (fault == "connection")


def test_import_checks_members_first(kv: InProcess, store: Store) -> None:
    string = {"key": "a", "value": ""}
    write_records(string, sample("k", "set", members=["x" * (Limits().value_bytes + 1)]))
    assert "line 2: the largest member has 1,048,577 bytes" in kv("import", "in").err
    assert store.count() == 0


# --- backups --------------------------------------------------------------------------------------


@both_kinds
def test_restored_store_has_containers_and_their_expiry(
    kv: InProcess, store: Store, kind: str, tmp_path: Path
) -> None:
    import_records(store, *[sample(name, name) for name in SAMPLES])
    import_records(store, sample("large", "zset", members=LARGE, expires_at_ms=AT))
    group, folder = "kv" if kind == "plain" else "shards", str(tmp_path / "r")
    assert engine(group, "backup", "file").code == 0
    assert engine(group, "restore", "file", "--dir", folder, "--replicas", "1").code == 0
    with stopped_and_checked(Path(folder)):
        assert engine(group, "up", "--dir", folder, "--detach").code == 0
        assert kv("export", "--cluster", folder).out == kv("export").out
