"""`engine kv get`, `engine kv range` and the reads of the Python clients, against a running store
with and without shards."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from documented_examples import code_blocks
from in_process import InProcess
from kv.running_cluster import cluster
from shards.running_store import sharded_store
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.kv.aio import AsyncStore
from engine.kv.client import Compacted, Page, Store

pytestmark = pytest.mark.processes

LARGE = b"x" * 400_000
"""Value of which two fit into a response."""


@pytest.fixture(scope="module", params=["plain", "sharded"])
def folder(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    parent = tmp_path_factory.mktemp("reads")
    if request.param == "plain":
        with cluster(parent, "--replicas", "1") as made:
            yield made.dir
    else:
        with sharded_store(parent / "store", "--replicas", "1", "--shards", "2") as path:
            yield path


@pytest.fixture
def store(folder: str) -> Iterator[Store]:
    """Return a client of the store, which has no keys."""
    with Store(folder, timeout=WATCHDOG) as client:
        client.delete_all()
        yield client


@pytest.fixture
def kv(folder: str, capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys, "kv", last=("--cluster", folder))


def put_all(store: Store, keys: str) -> None:
    for key in keys.split():
        store.put(key, key.upper())


# --- leases ---------------------------------------------------------------------------------------


def test_put_with_ttl_has_one_lease_and_a_refused_one_has_none(store: Store) -> None:
    store.put("kept", "v", ttl=1000)
    with pytest.raises(RefusedError, match="the key is too long"):
        store.put("k" * 5000, "v", ttl=1000)
    with pytest.raises(UsageError, match="give a ttl or a lease"):
        store.put("k", "v", ttl=1000, lease=1)
    (lease,) = store.leases()
    assert (lease.id, lease.ttl, lease.keys) == (store.get("kept").lease, 1000, 1)
    eventually(lambda: next(store.leases()).remaining < lease.remaining, description="less time")
    with suppress(RefusedError):  # the lease has ended before the put
        store.put("brief", "v", ttl=0.2)
    eventually(lambda: store.get("brief") is None, description="the key to expire")


# --- ranges ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--reverse", "c b3 b2 b1 a"),
        ("b --prefix --reverse --limit 2", "b3 b2"),
        ("b --prefix --after b1 --local", "b2 b3"),
        ("b --prefix --after a", "b1 b2 b3"),
        ("b --prefix --after c", ""),
        ("b --prefix --reverse --after b3", "b2 b1"),
        ("b --prefix --reverse --after z", "b3 b2 b1"),
        ("--reverse --after b1", "a"),
        ("--reverse --after=", ""),
        ("b --prefix --after b1 --count", "2"),
    ],
)
def test_range_flags_combine(store: Store, kv: InProcess, flags: str, expected: str) -> None:
    put_all(store, "a b1 b2 b3 c")
    lines = "".join(f"{key}\n" for key in expected.split())
    assert kv("range", *flags.split(), "--keys-only") == (0, lines, "")


def test_pages_continue_in_both_directions_and_at_one_revision(store: Store, kv: InProcess) -> None:
    keys = [b"", *[b"%d" % number for number in range(7)]]
    for key in keys:
        store.put(key, LARGE)
    assert [found.key for found in store.range(reverse=True)] == keys[::-1]
    assert [found.key for found in store.range(reverse=True, limit=7)] == keys[:0:-1]
    (page,) = store.pages(keys_only=True)
    assert [found[:2] for found in page.found] == [(key, b"") for key in keys]
    assert len(json.loads(kv("range", "--json").out)["keys"]) == len(keys)
    assert store.get_many(keys) == list(store.range())
    rows = store.range(revision=page.revision)
    first = next(rows)
    store.delete_all()
    put_all(store, "9")
    assert [found[:2] for found in (first, *rows)] == [(key, LARGE) for key in keys]
    assert store.count(revision=page.revision) == len(keys)


def test_watch_after_revision_of_range_begins_with_next_change(store: Store, kv: InProcess) -> None:
    put_all(store, "a b c")
    assert not json.loads(kv("range", "--json", "--limit", 3).out)["more"]
    listed = json.loads(kv("range", "--json", "--limit", 2, "--keys-only").out)
    assert (listed["more"], listed["error"]) == (True, None)
    assert [(row["key"], "value" in row) for row in listed["keys"]] == [("a", False), ("b", False)]
    assert isinstance(listed["revision"], str if store.is_sharded else int)
    revision = store.put("b", "next")
    watched = kv("watch", "", "--prefix", "--after", listed["revision"], "--limit", 1)
    assert watched.out == f"{revision}\tPUT\tb\tnext\n"


def test_failure_after_first_page_ends_the_json_object(
    kv: InProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pages(*_: Any, **__: Any) -> Iterator[Page]:
        yield Page(5, (), True, 9)
        raise ConnectionFailed("No leader.")

    monkeypatch.setattr(Store, "pages", pages)
    result = kv("range", "--json")
    assert (result.code, json.loads(result.out)["error"]) == (4, "No leader.")


def test_escaped_and_null_output_restore_the_bytes(store: Store, kv: InProcess) -> None:
    value = bytes(range(128)) + b"\\n\\c\x001"
    store.put("a\tb", value)
    key, escaped = kv("range", "--escape").out.removesuffix("\n").split("\t")
    assert (key, escaped.isprintable()) == ("a\\tb", True)
    assert subprocess.check_output(["printf", "%b", escaped]) == value
    assert kv("range", "--null", "--keys-only").out == "a\tb\0"
    assert "has a NUL byte: use --escape" in kv("range", "--null").err
    store.put("a\tb", "1\n2")
    assert kv("get", "a\tb", "--null").out == "a\tb\x001\n2\0"


# --- get ------------------------------------------------------------------------------------------


def test_get_of_several_keys_prints_those_that_exist(store: Store, kv: InProcess) -> None:
    put_all(store, "a b")
    assert kv("get", "b", "a") == (0, "b\tB\na\tA\n", "")
    assert kv("get", "x", "a", "y") == (3, "a\tA\n", "engine: The keys 'x', 'y' do not exist.\n")
    result = kv("get", "x", "a", "--json")
    output = json.loads(result.out)
    assert (result.code, output["missing"], output["keys"][0]["value"]) == (3, ["x"], "A")
    assert kv("get", "a", "b", "--raw").code == 2
    assert store.get_many([]) == []
    with pytest.raises(UsageError, match="takes a list of keys"):
        store.get_many("ab")


def test_value_from_before_the_history_can_be_read_after_a_mistake(
    store: Store, kv: InProcess
) -> None:
    put_all(store, "a b")
    before = store.compact(store.info().revision)
    mistake = store.put("a", "mistake")
    store.delete("b")
    assert kv("get", "a", "--revision", mistake - 1) == (0, "A\n", "")
    assert kv("get", "a", "b", "--revision", before) == (0, "a\tA\nb\tB\n", "")
    assert kv("range", "--revision", before, "--reverse") == (0, "b\tB\na\tA\n", "")
    assert kv("get", "c", "--revision", before).code == 3
    for future in (mistake + 2, 1 << 62):
        assert "does not exist yet: the latest one is" in kv("get", "a", "--revision", future).err
    assert f"oldest one available is {mistake - 1}." in kv("get", "a", "--revision", 0).err
    with pytest.raises(Compacted, match=f"oldest one available is {before}."):
        store.count(revision=0)
    if store.is_sharded:
        with pytest.raises(UsageError, match="in different shards"):
            store.get_many(["a", "b"], revision=mistake)


def test_documented_reads_work(
    store: Store, folder: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (example,) = code_blocks("docs/store/using.md", "Reads")
    exec(example.replace('"store"', repr(folder)), {})
    printed = capsys.readouterr().out.splitlines()[1:]
    assert printed == ["b'done' None b'report/03' [b'report/02', b'report/03']", "b'done'"]


def test_asynchronous_client_has_the_same_reads(store: Store, folder: str) -> None:
    async def scenario() -> None:
        async with AsyncStore(folder, timeout=WATCHDOG) as client:
            leases = len([lease async for lease in client.leases()])
            revision = await client.put("a", "1", ttl=1000)
            with pytest.raises(RefusedError):
                await client.put("k" * 5000, "v", ttl=1000)
            assert len([lease async for lease in client.leases()]) == leases + 1
            put_all(store, "a b c")
            assert (await client.get("a", revision=revision)).value == b"1"
            assert await client.get_many(["b", "x"]) == [store.get("b"), None]
            rows = client.prefix("", reverse=True, keys_only=True, after="c")
            assert [found[:2] async for found in rows] == [(b"b", b""), (b"a", b"")]

    asyncio.run(scenario())
