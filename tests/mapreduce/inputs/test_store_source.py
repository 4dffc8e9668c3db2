"""The keys of a plain and of a sharded store as input, also while clients write them."""

from __future__ import annotations

import random
from contextlib import contextmanager
from pathlib import Path

import pytest
from mapreduce.input_jobs import collected, leave_killed_job, records, request
from shards.running_store import sharded_store
from support import WATCHDOG, ci_or_full, engine

from engine.errors import ConnectionFailed, JobFailed, UsageError
from engine.kv import commands
from engine.kv.client import Store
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


def test_keys_are_of_one_revision_while_transactions_change_them(store, monkeypatch):
    """Between two pages, transactions write and delete keys before and after the read position.

    The keys of a group have one hash tag. Each group must be read as it was at some moment.
    """
    read_page, groups = Store.page, ("{a}", "{b}")
    state = {group: {} for group in groups}
    compact = False

    def change(group: str, kind: str) -> None:
        operations = []
        for number in rng.sample(range(10), 3):
            key = f"k{number}{group}"
            if kind == "delete" or (kind == "any" and rng.random() < 0.4):
                operations.append(commands.delete(key.encode()))
                state[group].pop(key, None)
            else:
                state[group][key] = str(rng.random())
                operations.append(commands.put(key.encode(), state[group][key].encode()))
        store.txn([], operations)
        moments[group].append(dict(state[group]))

    def read_page_and_write(self, start, end):
        page = read_page(self, start, end, 3)
        if compact or rng.random() < 0.6:
            change(rng.choice(groups), kind)
        if compact:
            store.compact(store.put("other", "") and store.info().revision)
        return page

    monkeypatch.setattr(Store, "page", read_page_and_write)
    for seed in range(ci_or_full(24, 600)):
        rng, moments = random.Random(seed), {group: [] for group in groups}
        for group in groups * 2:
            change(group, "put")
        moments = {group: [dict(state[group])] for group in groups}
        kind = ("any", "delete", "put")[seed % 3]
        assert not run(request("kv://store?prefix=k")).warnings, seed
        found = [pair for _, pair in collected()]
        assert found == sorted(dict(found).items()), seed
        for group in groups:
            assert {key: value for key, value in found if group in key} in moments[group], seed

    compact = True
    with pytest.raises(JobFailed, match="changes faster than its keys can be read at one revision"):
        run(request("kv://store?prefix=k"))


def test_store_that_is_down_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(store_source, "TIMEOUT_SECONDS", 0.1)
    with pytest.raises(ConnectionFailed):
        records(f"kv://ipc://{tmp_path}/none")
    assert not Path("out").exists()
