"""`--out kv://…` against real stores: values, refusals, and loads that are interrupted."""

import json
import os
import signal
import sys
from collections import Counter
from datetime import date
from decimal import Decimal
from itertools import count
from pathlib import Path

import pytest
from kv.running_cluster import cluster
from shards.running_store import sharded_store
from support import WATCHDOG, ci_or_full, engine, import_or_skip
from support import run as run_command

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.kv.client.store import Store
from engine.kv.cluster_config import client_endpoints
from engine.kv.commands import ROWS_MAX
from engine.mapreduce import Job, Pipeline, client
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.sinks import store_sink
from engine.mapreduce.store_url import StoreUrl, parse_store_url
from engine.mapreduce.top_k import top_k

TEXT = "the whale and the sea\nthe ship and a whale\n"
COUNTS = {word.encode(): b"%d" % n for word, n in Counter(TEXT.split()).items()}
PREFIXES = (f"job{number}/" for number in count())


class Doubled(Pipeline):
    class Double(Job):
        def reduce(self, key, values):
            yield key, 2 * sum(values)

    steps = (WordCount, Double)


class Target:
    """A new prefix of a store, and jobs that write to it."""

    def __init__(self, folder):
        self.folder, self.prefix = folder, next(PREFIXES)
        self.url = f"kv://{folder}?prefix={self.prefix}"

    def client(self):
        return Store(self.folder, timeout=WATCHDOG)

    def run(self, job="wordcount", **fields):
        app, cls = (job, None) if isinstance(job, str) else (f"{__name__}:{job.__name__}", job)
        fields = {"reducers": 2, "on": "inline", "scratch": "scratch", **fields}
        return client.run(client.Request(app, ("in.txt",), self.url, job=cls, **fields))

    def keys(self):
        with self.client() as store:
            return {one.key[len(self.prefix) :]: one.value for one in store.prefix(self.prefix)}

    def is_complete(self):
        with self.client() as store:
            found = store.get(f"_manifest/{self.prefix}")
        return found and json.loads(found.value)["complete"]


def emitting(pairs):
    class Emit(Job):
        def map(self, document, record):
            yield "all", None

        def reduce(self, key, values):
            yield from pairs

    return Emit


def before_batch(patch, number, action):
    """Call `action` before the load sends its batch with this number."""
    run_all, numbers = Store.run_all, count(1)

    def run_all_after_action(self, plans):
        if next(numbers) == number:
            action()
        return run_all(self, plans)

    patch.setattr(Store, "run_all", run_all_after_action)


def interrupt():
    raise KeyboardInterrupt


@pytest.fixture(scope="module")
def replicas(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("sink"), "--redis", "0") as started:
        yield started


@pytest.fixture
def target(replicas):
    return Target(replicas.dir)


@pytest.fixture(autouse=True)
def folder(monkeypatch):
    monkeypatch.setattr(store_sink, "TIMEOUT_SECONDS", WATCHDOG)
    Path("in.txt").write_text(TEXT)
    os.mkdir("scratch")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kv:///srv/store", StoreUrl("/srv/store")),
        ("kv:///a%3Fb?prefix=x%26y+%FF/&keys=/k", StoreUrl("/a?b", b"x&y+\xff/", "/k")),
        ("kv://127.0.0.1:1,[::1]:2", StoreUrl("tcp://127.0.0.1:1,tcp://[::1]:2")),
        ("kv://ipc:///a/1,ipc:///a/2?prefix=p", StoreUrl("ipc:///a/1,ipc:///a/2", b"p")),
        ("kv://?prefix=p", StoreUrl("/default", b"p")),
    ],
)
def test_parts_of_a_url(text, expected, monkeypatch):
    monkeypatch.setenv("ENGINE_CLUSTER", "/default")
    monkeypatch.delenv("ENGINE_KEYS", raising=False)
    assert parse_store_url(text) == expected
    assert parse_store_url(str(expected)) == expected._replace(keys=None)


@pytest.mark.parametrize("query", ["", "?prefix=", "?prefx=a", "?prefix=_", "?prefix=_manifest/a"])
def test_output_needs_a_prefix_of_its_own(query):
    with pytest.raises(UsageError, match="prefix="):
        client.run(client.Request("wordcount", ("in.txt",), f"kv://store{query}"))


def test_missing_store_and_file_formats_are_refused():
    with pytest.raises(NotFoundError):
        Target("nowhere").run()
    with pytest.raises(UsageError, match="are for files"):
        Target("nowhere").run(output_format="csv")
    assert not os.listdir("scratch")


def test_index_is_served_by_the_store_and_to_redis_clients(replicas, target):
    ran = engine("mr", "run", "index", "in.txt", "--out", target.url, "--scratch", "scratch")
    assert (ran.code, ran.err) == (0, "")
    assert ran.out.endswith(f"output in {target.url}\n")
    key = f"{target.prefix}whale"
    assert engine("kv", "get", key, "--cluster", replicas.dir).out == "1 in.txt\n"
    status = json.loads(engine("kv", "status", "--cluster", replicas.dir, "--json").out)
    host, port = next(one["redis"] for one in status["replicas"] if one.get("redis")).split(":")
    with import_or_skip("redis", "test").Redis(host, int(port), protocol=2) as redis:
        assert redis.get(key) == b"1 in.txt"
    assert target.is_complete()
    assert not os.listdir("scratch")


def test_keys_and_values_of_any_type(target):
    day = date(2024, 2, 29)
    pairs = [("é", "ü"), (b"\xff", b"\0"), (1, 2.5), (day, Decimal("1.50")), (("a", 1), {2, 1})]
    target.run(emitting([*pairs, (None, None), (True, {"day": day})]))
    assert target.keys() == {
        "é".encode(): "ü".encode(),
        b"\xff": b"\0",
        b"1": b"2.5",
        b"2024-02-29": b"1.50",
        b'["a",1]': b"[1,2]",
        b"null": b"null",
        b"true": b'{"day":"2024-02-29"}',
    }


def test_pipeline_top_and_resume_of_a_finished_load(target):
    first = target.run(Doubled)
    assert top_k(first.output, 2) == [("the", 6), ("and", 4)]
    again = target.run(Doubled, resume=True)
    assert (again.notes, again.distinct) == ({"complete": True}, len(COUNTS))
    with pytest.raises(RefusedError, match="holds the output of a job"):
        target.run(Doubled)
    Path("in.txt").write_text("other")
    with pytest.raises(RefusedError, match="other inputs"):
        target.run(Doubled, resume=True)
    assert not os.listdir("scratch")


def test_existing_keys_need_force_which_removes_only_stale_ones(target):
    neighbours = [target.prefix[:-1], target.prefix[:-1] + "0"]
    with target.client() as store:
        for key in (*neighbours, f"{target.prefix}stale", f"{target.prefix}the"):
            store.put(key, "old")
        store.put(f"_manifest/{target.prefix}inner/", "{}")
        for flags in ({}, {"resume": True}):
            with pytest.raises(RefusedError, match="not the output of a job"):
                target.run(**flags)
        assert target.keys() == {b"stale": b"old", b"the": b"old"}
        created = store.get(f"{target.prefix}the").created
        target.run(force=True)
        assert target.keys() == COUNTS
        assert store.get(f"{target.prefix}the").created == created, "it was missing for a while"
        assert [store.get(key).value for key in neighbours] == [b"old", b"old"]
        assert store.get(f"_manifest/{target.prefix}inner/") is None


@pytest.mark.parametrize(
    ("pair", "text"),
    [
        (("big", "x" * (1 << 20) + "x"), r"value of the key 'job\d+/big' has 1,048,577 bytes"),
        (("k" * 4096, ""), r"the key 'job.* the limit of the store is 4,096"),
        (("1", "the same text"), r"several pairs for the key 'job\d+/1'"),
    ],
    ids=["value", "key", "duplicate"],
)
def test_pairs_that_do_not_fit_are_refused_before_any_write(target, pair, text, monkeypatch):
    monkeypatch.setattr(store_sink, "BATCH_WRITES", 1)
    with pytest.raises(JobFailed, match=text):
        target.run(emitting([(1, "fits"), pair]))
    assert (target.keys(), target.is_complete(), os.listdir("scratch")) == ({}, None, [])


KILLED_LOAD = """
import os, signal, sys
from engine.mapreduce.sinks import store_sink
from engine_cmd.main import run

run_all = store_sink.Store.run_all
def run_all_and_die(self, plans):
    run_all(self, plans)
    os.kill(os.getpid(), signal.SIGKILL)
store_sink.Store.run_all, store_sink.BATCH_WRITES = run_all_and_die, 2
run(sys.argv[1:])
"""


def test_killed_load_is_finished_without_computing_again(target, monkeypatch):
    flags = ("--out", target.url, "--scratch", "scratch", "--reducers", "2")
    command = [sys.executable, "-c", KILLED_LOAD, "mr", "run", "wordcount", "in.txt", *flags]
    assert run_command(command).code == -signal.SIGKILL
    assert (len(target.keys()), target.is_complete()) == (2, False)
    with pytest.raises(RefusedError, match="finish it with --resume"):
        target.run()
    with pytest.raises(RefusedError, match="other partitions"):
        target.run(resume=True, reducers=3)
    monkeypatch.setattr("engine.mapreduce.runners.make_plan", lambda *_, **__: pytest.fail("ran"))
    assert "complete" not in target.run(resume=True).notes
    assert (target.keys(), target.is_complete(), os.listdir("scratch")) == (COUNTS, True, [])


def test_resume_of_a_forced_job_replaces_the_old_output(target, monkeypatch):
    target.run(emitting([("stale", 1)]))
    with monkeypatch.context() as patch:
        patch.setattr(store_sink.StoreSink, "load", lambda *_: interrupt())
        with pytest.raises(KeyboardInterrupt):
            target.run(force=True)
    assert (target.keys(), target.is_complete()) == ({b"stale": b"1"}, True)
    target.run(resume=True)
    assert target.keys() == COUNTS


@pytest.mark.parametrize("damage", ["file", "directory"])
def test_resume_never_loads_a_damaged_output(target, damage, monkeypatch):
    with monkeypatch.context() as patch:
        before_batch(patch, 1, interrupt)
        with pytest.raises(KeyboardInterrupt):
            target.run()
    (staged,) = Path("scratch").glob("*/out")
    if damage == "file":
        (staged / "mr-out-0.pairs").write_bytes(b"")
        with pytest.raises(JobFailed, match="missing or damaged"):
            target.run(resume=True)
    else:
        staged.parent.rename("lost")
    assert target.is_complete() is False
    target.run(resume=True)
    assert (target.keys(), target.is_complete()) == (COUNTS, True)


def test_two_jobs_cannot_both_load_one_prefix(target, monkeypatch):
    def start_another():
        with pytest.raises(RefusedError, match="being written by another job"):
            target.run(force=True)
        with target.client() as store:  # as a job on another computer does with --force
            store.put(f"_manifest/{target.prefix}", '{"complete": false}')

    monkeypatch.setattr(store_sink, "BATCH_WRITES", 2)
    before_batch(monkeypatch, 1, start_another)
    with pytest.raises(RefusedError, match="Another job has changed"):
        target.run()
    assert (len(target.keys()), target.is_complete()) == (2, False)


def test_staging_directory_must_not_be_a_link(target, monkeypatch):
    monkeypatch.setattr(store_sink.StoreSink, "load", lambda *_: interrupt())
    with pytest.raises(KeyboardInterrupt):
        target.run()
    (staging,) = Path("scratch").iterdir()
    staging.rename("elsewhere")
    staging.symlink_to(os.path.abspath("elsewhere"))
    with pytest.raises(RefusedError, match="not a directory of this user"):
        target.run(force=True)
    assert os.listdir("elsewhere/out")


def test_load_survives_the_death_of_the_leader(replicas, target, monkeypatch):
    """The leader is stopped before a batch and killed once the batch was sent to it."""
    pairs = [(f"{number:05}", number) for number in range(3000)]
    leader = replicas.leader()
    pid = replicas.pids()[leader]
    send, killed = "engine.runtime.environment.SocketEnvironment.wait", []

    def kill_instead_of_waiting(*_):
        patch.undo()
        os.kill(pid, signal.SIGKILL)
        killed.append(pid)

    def stop_leader():
        os.kill(pid, signal.SIGSTOP)
        patch.setattr(send, kill_instead_of_waiting)

    monkeypatch.setattr(store_sink, "BATCH_WRITES", 1000)
    before_batch(monkeypatch, 2, stop_leader)
    with pytest.MonkeyPatch.context() as patch:
        target.run(emitting(pairs))
    assert killed
    assert target.keys() == {key.encode(): b"%d" % value for key, value in pairs}
    assert target.is_complete()
    replicas.wait_until_restarted(leader, pid)


def test_sharded_store(tmp_path):
    stale = ci_or_full(300, ROWS_MAX + 10)  # more than one page
    with sharded_store(tmp_path / "store", "--groups", "2", "--replicas", "1") as folder:
        target = Target(folder)
        target.run(emitting([(number, "") for number in range(stale)]))
        assert len(target.keys()) == stale
        target.run(force=True)
        assert (target.keys(), target.is_complete()) == (COUNTS, True)


@pytest.mark.parametrize(("read", "written"), [("in/", "in/"), ("in/", "i"), ("", "in/")])
@pytest.mark.parametrize("spelling", ["folder", "link", "endpoints"])
def test_output_that_overlaps_the_input_is_refused(target, read, written, spelling):
    os.symlink(target.folder, "link")
    endpoints = ",".join(client_endpoints(str(target.folder)))
    name = {"folder": target.folder, "link": "link", "endpoints": endpoints}[spelling]
    source = f"kv://{name}?prefix={target.prefix}{read}"
    with target.client() as store:
        store.put(f"{target.prefix}in/k", "whale")
        ran = engine("mr", "run", "wordcount", source, "--out", target.url + written, "--force")
        assert (ran.code, "overlaps the input" in ran.err) == (2, True)
        assert not list(store.prefix(f"_manifest/{target.prefix}"))
    assert target.keys() == {b"in/k": b"whale"}


def test_input_may_have_another_prefix_or_another_store(target, tmp_path):
    with cluster(tmp_path, "--redis", "0") as other:
        for folder, prefix in ((other.dir, target.prefix), (target.folder, next(PREFIXES))):
            with Store(folder, timeout=WATCHDOG) as store:
                store.put(f"{prefix}k", "whale")
            source = f"kv://{folder}?prefix={prefix}"
            ran = engine("mr", "run", "wordcount", source, "--out", target.url, "--force")
            assert (ran.code, target.keys()[b"whale"]) == (0, b"1")


@pytest.mark.parametrize(
    "words",
    [
        "mr run wordcount URL --out out --report",
        "mr run wordcount in.txt --out URL --report",
        "count URL --html",
        "count in.txt --against URL --format csv --out",
    ],
)
def test_files_of_the_store_are_never_replaced(target, words):
    file = Path(target.folder, "cluster.json")
    before = file.read_bytes()
    ran = engine(*words.replace("URL", target.url).split(), str(file), "--force")
    after = file.read_bytes()
    file.write_bytes(before)
    assert (ran.code, "would replace an input" in ran.err, after) == (2, True, before)
