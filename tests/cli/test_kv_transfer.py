"""`engine kv export` and `import` between a plain and a sharded store, and the files they read."""

from __future__ import annotations

import bz2
import gzip
import itertools
import json
import os
import subprocess
import sys
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from in_process import InProcess
from kv.running_cluster import cluster
from shards.running_store import sharded_store
from support import WATCHDOG, eventually, run

from engine.errors import ConnectionFailed
from engine.kv.client import key_import, operations
from engine.kv.client.key_export import KeyExport
from engine.kv.client.key_records import KeyRecord, format_records, parse_records
from engine.kv.client.store import Store
from engine.kv.locks.fenced import FencedLock

pytestmark = pytest.mark.processes
TEXT = '{"key": "f/a", "value": "é\u2028"}\n{"key": "f/b", "value": {"base64": "/w=="}}\n'
HALF_PAGE = 600_000
"""Size of a value of which a page holds one."""


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    folder = tmp_path_factory.mktemp("t")
    with (
        cluster(folder, "--replicas", "1") as plain,
        sharded_store(folder / "s", "--replicas", "1", "--shards", "4") as sharded,
    ):
        yield {"plain": plain.dir, "sharded": sharded}


@pytest.fixture
def kind() -> str:
    """Return the kind of store for tests that are not parametrized with it."""
    return "plain"


both_kinds = pytest.mark.parametrize("kind", ["plain", "sharded"])


@pytest.fixture(autouse=True)
def store(
    folders: dict[str, str], kind: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Store]:
    monkeypatch.setenv("ENGINE_CLUSTER", folders[kind])
    monkeypatch.chdir(tmp_path)
    with Store(folders[kind], timeout=WATCHDOG) as made:
        made.delete_all()
        for lease in list(made.leases()):
            made.run(operations.lease_revoke(lease.id))
        yield made


@pytest.fixture
def kv(capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys, "kv")


def values(store: Store) -> dict[bytes, bytes]:
    return {row.key: row.value for row in store.range()}


def write_records(*records: dict[str, object]) -> None:
    Path("in").write_text("".join(f"{json.dumps(record)}\n" for record in records))


def records_of(chunks: Iterator[bytes]) -> list[KeyRecord]:
    return [record for _, record in parse_records(b"".join(chunks).decode().splitlines(), "")]


@both_kinds
def test_keys_and_leases_arrive_in_the_other_kind_of_store(
    kv: InProcess, store: Store, folders: dict[str, str], kind: str
) -> None:
    shared = store.lease(5000)
    for key in (b"", b"\xff\0\n", "é\u2028\r".encode()):
        store.put(key, key * 2)
    for number in range(8):
        store.put(f"large/{number}", os.urandom(HALF_PAGE // 2))
        store.put(f"shared/{number}", "v", lease=shared.id)
    store.put("own", "v", ttl=2000)
    FencedLock(store, "job", ttl=1000).acquire()
    assert kv("export", "all.gz").out.startswith("exported 21 keys of revision ")
    other = folders["sharded" if kind == "plain" else "plain"]
    with Store(other, timeout=WATCHDOG) as target:
        target.delete_all()
        assert kv("import", "all.gz", "--cluster", other) == (0, "imported 21 keys\n", "")
        assert values(target) == values(store)
        leases = sorted((lease.ttl, lease.keys) for lease in target.leases() if lease.keys)
    assert [keys for _, keys in leases] == [1, 1, 8]
    for (ttl, _), granted in zip(leases, (1000, 2000, 5000), strict=True):
        assert granted - 500 < ttl < granted


@both_kinds
def test_export_is_of_one_revision_even_if_that_is_compacted(store: Store) -> None:
    """The keys share a shard, so that each has a page of its own."""
    old = b"x" * HALF_PAGE
    with store.lease(1000) as lease:
        for name in "abcd":
            store.put(f"{{k}}{name}", old, lease=lease.id if name == "d" else 0)
        chunks = KeyExport(store, b"").chunks()
        first = next(chunks)
    store.put("{k}b", "changed")
    store.delete("{k}c")
    store.compact(store.info().revision)
    found = [(record.value == old, record.ttl > 0) for record in records_of([first, *chunks])]
    assert found == [(True, False)] * 3 + [(True, True)]


def test_failed_export_keeps_the_old_file(
    kv: InProcess, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ConnectionFailed("No leader.")

    for key in "ab":
        store.put(key, b"x" * HALF_PAGE)
    Path("out").write_text("old")
    monkeypatch.setattr(KeyExport, "_records", fail)
    assert kv("export", "out", "--force").code == 4
    assert kv("export", "prefix/").code == 2
    assert (os.listdir(), Path("out").read_text()) == (["out"], "old")


@both_kinds
def test_repeated_import_completes_the_keys_without_more_leases(
    kv: InProcess, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_import, "BATCH_KEYS", 4)
    write_records(
        *({"key": f"own/{n}", "value": "v", "ttl": 1000} for n in range(6)),
        *({"key": f"shared/{n}", "value": "v", "ttl": 2000, "lease": 9} for n in range(6)),
        *({"key": "twice", "value": str(n)} for n in range(6)),
    )
    batches = key_import._batches

    def two_batches(records: key_import.NumberedRecords) -> Iterator[list[KeyRecord]]:
        yield from list(batches(records))[:2]
        raise ConnectionFailed("No leader.")

    with monkeypatch.context() as patch:
        patch.setattr(key_import, "_batches", two_batches)
        message = "engine: The import is incomplete, and can be repeated: No leader.\n"
        assert kv("import", "in") == (4, "", message)
    assert kv("import", "in") == (0, "imported 18 keys\n", "")
    assert (store.count(), store.get("twice").value) == (13, b"5")
    assert sorted(lease.keys for lease in store.leases()) == [1] * 6 + [6]


def test_keys_of_a_lease_that_ends_during_the_import_are_left_out(store: Store) -> None:
    records = [(n, KeyRecord(b"%d" % n, b"", 7, 1000)) for n in range(key_import.BATCH_KEYS + 3)]

    def revoked_after_first_batch() -> key_import.NumberedRecords:
        yield from records[:-3]
        store.run(operations.lease_revoke(store.get("0").lease))
        yield from records[-3:]

    keys = key_import.KeyImport(store, "in")
    keys.check(records)
    keys.write(revoked_after_first_batch())
    assert keys.expired == 3
    eventually(lambda: not store.count(), description="the keys of the lease to be deleted")


@both_kinds
def test_import_does_not_take_a_shorter_lease_with_the_same_id(kv: InProcess, store: Store) -> None:
    write_records({"key": "k", "value": "v", "ttl": 500})
    assert kv("import", "in").code == 0
    write_records({"key": "k", "value": "v", "ttl": 1000, "lease": store.get("k").lease})
    assert kv("import", "in").code == 0
    assert [lease.ttl for lease in store.leases() if lease.keys] == [1000]


def test_import_leaves_a_held_lock_with_its_holder(kv: InProcess, store: Store) -> None:
    lock = FencedLock(store, "job", ttl=1000)
    with lock:
        held = lock.holder()
        write_records({"key": held.key.decode(), "value": "", "lease": held.lease, "ttl": 900})
        assert kv("import", "in").code == 0
        assert lock.holder().lease == held.lease


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ('{"key": "k", "value": "cut', 2, "not valid JSON at column"),
        ("[" * 100_000, 2, "nested more than 100 levels"),
        ('["k", "v"]', 2, "must be an object"),
        ('{"key": "k"}', 2, '"value" is missing'),
        ('{"key": "k", "value": 1}', 2, '"value" must be a string'),
        ('{"key": {"base64": "?"}, "value": ""}', 2, '"key" is not valid base64'),
        ('{"key": "\\ud800", "value": ""}', 2, "not valid Unicode"),
        ('{"key": "k", "value": "", "tll": 5}', 2, "unknown field 'tll'"),
        ('{"key": "k", "value": "", "ttl": NaN}', 2, '"ttl" must be a positive number'),
        ('{"key": "k", "value": "", "lease": 4}', 2, "would become permanent"),
        ('{"keys": [], "error": "No leader."}', 2, "a failed command has left its error"),
        (json.dumps({"key": "k" * 4097, "value": ""}), 6, "the key has 4,097 bytes"),
        (json.dumps({"key": "", "value": "v" * (2 << 20)}), 6, "the value has 2,097,152 bytes"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_bad_record_is_named_and_nothing_is_written(
    kv: InProcess, store: Store, line: str, code: int, message: str
) -> None:
    good = "".join(f'{{"key": "{n}", "value": ""}}\n' for n in range(key_import.BATCH_KEYS))
    Path("in").write_text(f"{good}\n{line}\n")
    ran = kv("import", "in")
    assert (ran.code, store.count()) == (code, 0)
    assert ran.err.startswith(f"engine: in, line {key_import.BATCH_KEYS + 2}: ")
    assert message in ran.err


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: text.encode("utf-16-be"),
        lambda text: gzip.compress(text.encode("utf-16")),
        lambda text: bz2.compress(text.rstrip().encode()),
    ],
    ids=["bom-crlf", "utf-16", "utf-16-be", "gzip", "bz2"],
)
def test_files_are_read_as_people_save_them(
    kv: InProcess, store: Store, save: Callable[[str], bytes]
) -> None:
    Path("in").write_bytes(save(TEXT))
    assert kv("import", "in").code == 0
    assert kv("export", "--prefix", "f/").out == TEXT
    Path("txn").write_bytes(save('{"then":\n[["put", "é", {"base64": "/w=="}]]}\n'))
    assert kv("txn", "txn").code == 0
    assert store.get("é").value == b"\xff"


@pytest.mark.parametrize("verb", ["import", "txn"])
@pytest.mark.parametrize(
    ("data", "message"),
    [
        ('{"key": "é", "value": ""}'.encode("cp1252"), "line 1 is not UTF-8"),
        (TEXT.encode("utf-16")[:-1], "is not UTF-16"),
        (gzip.compress(TEXT.encode())[:-9], "damaged or incomplete"),
    ],
    ids=["cp1252", "cut-utf-16", "cut-gzip"],
)
def test_unreadable_file_names_the_cause(
    kv: InProcess, verb: str, data: bytes, message: str
) -> None:
    Path("in").write_bytes(data)
    ran = kv(verb, "in")
    assert ran.code
    assert message in ran.err


@pytest.mark.parametrize("pack", ["gzip", "zip", "none"])
def test_long_pipe_is_read_twice(kv: InProcess, store: Store, pack: str) -> None:
    rows = {f"{n}".encode(): os.urandom(40_000).hex().encode() for n in range(40)}
    data = format_records(KeyRecord(*row) for row in rows.items())
    if pack == "zip":
        with zipfile.ZipFile("in", "w") as archive:
            archive.writestr("keys.jsonl", data)
    else:
        Path("in").write_bytes(gzip.compress(data, 1) if pack == "gzip" else data)
    ran = run(["sh", "-c", 'cat in | "$0" -m engine_cmd.main kv import -', sys.executable])
    assert (ran, values(store)) == ((0, "imported 40 keys\n", ""), rows)


def test_copy_of_an_endless_pipe_leaves_free_space(
    kv: InProcess, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = itertools.count(2_000_000, -300_000)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=next(free), f_frsize=1))
    line = json.dumps({"key": "k", "value": "v" * 1000})
    with subprocess.Popen(["yes", line], stdout=subprocess.PIPE) as writer:
        ran = kv("import", f"/dev/fd/{writer.stdout.fileno()}")
    assert (ran.code, store.count()) == (2, 0)
    assert "beside a reserve of 200,000; free some, or name another disk with TMPDIR" in ran.err


@pytest.mark.parametrize("name", ["-", "/dev/stdout", "/dev/fd/1"])
@pytest.mark.parametrize("redirection", [">>", "| cat >>"])
def test_export_to_stdout_has_only_the_keys(store: Store, name: str, redirection: str) -> None:
    store.put("k", "v")
    Path("out").write_text("before\n")
    script = f'"$0" -m engine_cmd.main kv export {name} {redirection} out'
    assert "exported 1 key" in run(["sh", "-c", script, sys.executable]).err
    assert Path("out").read_text() == 'before\n{"key": "k", "value": "v"}\n'


@pytest.mark.parametrize("words", ["get k", "range", "export"])
def test_results_are_discarded_if_stdout_is_closed(store: Store, words: str) -> None:
    store.put("k", "v")
    script = f'exec "$0" -m engine_cmd.main kv {words} >&-'
    ran = run(["sh", "-c", script, sys.executable])
    assert ran.code == 0, ran.err


def test_output_of_range_is_imported_through_a_pipe_in_an_ascii_locale(
    store: Store, folders: dict[str, str]
) -> None:
    store.put("pipe/é", b"\xff")
    kv = '"$0" -m engine_cmd.main kv'
    script = f'{kv} range --json | gzip | {kv} import - --cluster "$1"'
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    ran = run(["sh", "-c", script, sys.executable, folders["sharded"]], env=environment)
    assert ran == (0, "imported 1 key\n", "")
    with Store(folders["sharded"], timeout=WATCHDOG) as target:
        assert target.get("pipe/é").value == b"\xff"


def test_address_and_commands_of_redis_are_told_from_an_export(kv: InProcess, store: Store) -> None:
    store.put("k", b"\xff")
    assert kv("export", "--format", "redis", "out").code == 0
    kv.fails(2, "redis-cli --pipe", "import", "out")
    kv.fails(2, "give redis://localhost:1", "import", "localhost:1")
