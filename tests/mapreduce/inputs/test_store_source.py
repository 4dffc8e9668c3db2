"""The keys of a plain and of a sharded store as input, also while clients write them."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path

import pytest
from mapreduce.input_jobs import collected, leave_killed_job, records, request
from shards.running_store import sharded_store
from support import WATCHDOG, engine

from engine.errors import ConnectionFailed, JobFailed, UsageError
from engine.kv.client import Compacted, Store
from engine.mapreduce import Job
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs import store_source


@contextmanager
def plain_store(folder: Path):
    ran = engine("kv", "up", "--dir", str(folder), "--replicas", "1", "--detach")
    try:
        assert ran.code == 0, ran.err
        yield str(folder)
    finally:
        engine("kv", "down", "--cluster", str(folder))


@pytest.fixture(scope="module", params=["plain", "sharded"])
def running_store(request, tmp_path_factory):
    flags = ("--groups", "2", "--replicas", "1", "--shards", "4")
    folder = tmp_path_factory.mktemp("source") / "store"
    running = plain_store(folder) if request.param == "plain" else sharded_store(folder, *flags)
    with running, Store(str(folder), timeout=WATCHDOG) as client:
        yield folder, client


@pytest.fixture
def store(running_store):
    """Client of the store in `./store`, which is empty."""
    folder, client = running_store
    Path("store").symlink_to(folder)
    for entry in list(client.range()):
        client.delete(entry.key)
    return client


class Swap(Job):
    records = "pairs"

    def map(self, key, value):
        yield repr(value), key

    def reduce(self, value, keys):
        yield value, keys[0]


def test_keys_are_pairs_or_lines_of_the_first_start(store):
    for key, value in {"a/1": "é\nx", "a/2": b"\xff", "b": "no"}.items():
        store.put(key, value)
    url = "kv://store?prefix=a/"
    run(Request("Swap", (url,), "out", on="inline", reducers=1, job=Swap))
    assert Path("out/mr-out-0").read_text() == "'é\\nx' a/1\nb'\\xff' a/2\n"
    with pytest.raises(UsageError, match=r'line 2 is not UTF-8 .*records = "pairs"'):
        records(url, records="lines")
    replaces = {"input-replace-invalid": "yes"}
    assert records(url, records="lines", **replaces) == ["a/1 é x", "a/2 \ufffd"]
    words = Request(
        "wordcount", ("kv://store",), "words", on="inline", options=(*replaces.items(),)
    )
    assert run(words).words == 6
    assert records("kv://store?prefix=c") == []
    with pytest.raises(UsageError, match='the keys of a store are "pairs" or "lines"'):
        records(url, records="csv")

    leave_killed_job(request(url))
    store.put("a/3", "late")
    run(request(f"kv://{Path.cwd()}/store?prefix=a/", resume=True))
    assert [pair for _, pair in collected()] == [("a/1", "é\nx"), ("a/2", b"\xff")]


def test_keys_are_of_one_revision_while_clients_change_them(store, monkeypatch):
    old, pair = {f"k{number}": "x" * 600_000 for number in range(6)}, store_source._pair

    def change_and_pair(row):
        store.put_many(dict.fromkeys([*old, "k3+"], "new"))
        store.delete("k5")
        store.compact(store.info().revision)
        return pair(row)

    store.put_many(old)
    monkeypatch.setattr(store_source, "_pair", change_and_pair)
    assert not run(request("kv://store?prefix=k")).warnings
    assert [(key, value == old[key]) for _, (key, value) in collected()] == [(k, True) for k in old]


def test_job_fails_if_the_store_drops_its_scan(store, monkeypatch):
    def fail(row):
        raise Compacted(1)

    store.put("k", "v")
    monkeypatch.setattr(store_source, "_pair", fail)
    with pytest.raises(JobFailed, match="changes faster than its keys can be read at one revision"):
        run(request("kv://store?prefix=k"))


def test_store_that_is_down_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(store_source, "TIMEOUT_SECONDS", 0.1)
    with pytest.raises(ConnectionFailed):
        records(f"kv://ipc://{tmp_path}/none")
    assert not Path("out").exists()
