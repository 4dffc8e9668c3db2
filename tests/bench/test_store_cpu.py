"""The server's CPU time in `engine bench kv`, and comparisons by it."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest
from bench.test_store_benchmark import QUICK, SMALL, bench, has_ended, interrupt, redis_server
from kv.client_suite.deployments import DEPLOYMENTS
from support import WATCHDOG, engine, eventually

import engine as package
from engine.bench import store_cpu
from engine.bench.store_benchmark import StoreCase
from engine.bench.store_builds import Build
from engine.bench.store_cpu import Reading, RedisMeter, StoreMeter
from engine.bench.store_engine import StoreTarget
from engine.bench.store_load import LoadGenerator
from engine.bench.store_lockstep import Lockstep
from engine.bench.store_redis import RedisTarget
from engine.bench.store_sides import FreshStores, OwnServer
from engine.bench.store_workload import MIXES, Load
from engine.errors import RefusedError
from engine.testing import TemporaryStore
from engine_cmd.main import run as run_command

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs("engine_cmd.instruments.bench", "engine_cmd.instruments.bench_kv"),
]
BRIEF = [*SMALL, "--seconds", "0.05", "--json"]
SLOW_PUTS = """
import time
from engine.kv.state.state_machine import KvStateMachine

def apply(self, body, original=KvStateMachine.apply):
    revision = self.revision
    answers = original(self, body)
    end = time.thread_time() + 0.001 * (self.revision - revision)
    while time.thread_time() < end:
        pass
    return answers

KvStateMachine.apply = apply
"""


@contextmanager
def store_generator(cluster):
    with (
        StoreMeter(cluster, timeout=WATCHDOG) as meter,
        LoadGenerator(StoreTarget(cluster, timeout=WATCHDOG), 100, meter=meter) as generator,
    ):
        generator.fill(10)
        yield generator


@contextmanager
def redis_generator(url):
    target = RedisTarget(url, timeout=WATCHDOG)
    with LoadGenerator(target, 100, meter=RedisMeter(target)) as generator:
        generator.fill(10)
        yield generator


def cpu_seconds(generator, during=lambda: None, batches=20):
    """Return the server's CPU time for some batches with read-modify-writes, and for `during`."""
    clock = generator.start_cpu_clock()
    load = generator.batches(Load(MIXES["F"], 8, connections=2), 1)
    for _ in range(2 * batches):
        next(load)
    load.close()
    during()
    return clock()


@pytest.fixture
def any_duration(monkeypatch):
    monkeypatch.setattr(store_cpu, "CLOCK_STEPS_MIN", -1000)


@pytest.fixture
def two_redis(tmp_path):
    """Yield the URL and a client for each of two servers."""
    with ExitStack() as stack:
        servers = []
        for name in "ab":
            (tmp_path / name).mkdir()
            address, client = stack.enter_context(redis_server(tmp_path / name))
            servers.append((f"redis://{address}", client))
        yield servers
        assert [client.call("DBSIZE") for _, client in servers] == [b":0\r\n"] * 2


def other_build(folder, changes=""):
    """Return the Python of an installation that has the same code, after running `changes`."""
    (copy := folder / "packages/engine").mkdir(parents=True)
    for path in Path(package.__file__).parent.iterdir():
        if path.name == "__init__.py":
            (copy / path.name).write_text(path.read_text())
        elif path.name != "__pycache__":
            (copy / path.name).symlink_to(path)
    (folder / "packages/sitecustomize.py").write_text(changes)
    python = folder / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={copy.parent} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    return str(python)


# --- the CPU time of a store ---------------------------------------------------------------------


@pytest.mark.parametrize("groups", [0, 2])
def test_cpu_time_of_a_store_is_that_of_all_its_processes(groups):
    def system_seconds():
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in store.pids())

    with (
        TemporaryStore(groups=groups, proxy=False) as store,
        store_generator(store.cluster) as generator,
    ):
        before, reading, after = system_seconds(), generator.meter.read(), system_seconds()
        count = len(store.pids())
        assert len(reading.processes) == count
        assert before - 0.001 * count <= reading.cpu_seconds <= after + 0.02 * count


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_cpu_time_of_each_deployment_is_known(name, tmp_path, any_duration, monkeypatch):
    monkeypatch.setattr(store_cpu, "FOREIGN_SHARE", 0)
    with DEPLOYMENTS[name](tmp_path) as started:
        with store_generator(started.cluster.removesuffix("/client")) as generator:
            assert cpu_seconds(generator) is not None, generator.meter.problem
        if name.endswith("file"):
            with StoreMeter(started.cluster, timeout=WATCHDOG) as meter:
                assert (meter.read(), "admin key" in meter.problem) == (None, True)


def test_cpu_time_is_unknown_with_other_clients_a_restart_or_a_dead_replica(any_duration):
    with TemporaryStore(proxy=False) as store, store_generator(store.cluster) as generator:
        client, meter = store.client(timeout=WATCHDOG), generator.meter
        assert cpu_seconds(generator, lambda: [client.get("a") for _ in range(50)]) is None
        assert "other clients" in meter.problem
        follower = store.leader() % 3 + 1
        assert cpu_seconds(generator, lambda: store.restart(follower)) is None
        assert "restarted" in meter.problem
        assert cpu_seconds(generator) is not None
        meter._timeout = 0.05
        assert cpu_seconds(generator, lambda: store.kill(follower)) is None
        assert "no status came" in meter.problem


def test_restart_with_the_same_pid_is_noticed():
    before = Reading(frozenset({(1,)}), 1.0, 0.001, 0, at=100.0, up_seconds=0.5)
    assert before._replace(at=102.0, up_seconds=2.5).continues(before)
    assert not before._replace(at=102.0, up_seconds=1.0).continues(before)


class CountingMeter(store_cpu.CpuMeter):
    """Meter of a server for which each reading costs 5 ms."""

    seconds, requests = 0.0, 0

    def _read(self):
        self.seconds += 0.005
        return Reading(frozenset(), self.seconds, 0.001, self.requests, 0.0)


@pytest.mark.parametrize(("work", "expected"), [(0.1, pytest.approx(0.1)), (0.019, None)])
def test_cost_of_a_reading_is_left_out_and_a_few_clock_steps_are_no_figure(work, expected):
    meter = CountingMeter()
    before = meter.start()
    meter.seconds, meter.requests = meter.seconds + work, 10
    assert meter.seconds_since(before, 10, 0) == expected


def test_rows_have_the_cpu_time_unless_the_leader_is_killed(any_duration, capsys):
    for flags, is_known in ([], True), (["--kill-leader"], False):
        assert run_command(["bench", "kv", *QUICK, "--json", *flags]) == 0
        result = json.loads(capsys.readouterr().out)
        assert ("cpu_us_per_op" in result["cases"][0]["metrics"]) == is_known
        assert ("µs of the server's CPU time" in result["findings"][0]) == is_known


def test_redis_port_of_a_store_shows_no_cpu_time():
    with TemporaryStore(1, redis=True, proxy=False) as store:
        result, _ = bench(*QUICK, "--redis", store.redis_url)
        assert "cpu_us_per_op" not in result["cases"][0]["metrics"]
        assert "CPU time is unknown: a store's Redis port" in " ".join(result["findings"])


# --- the CPU time of Redis -----------------------------------------------------------------------


def test_cpu_time_of_redis_is_within_that_of_its_process(two_redis):
    (url, client), _ = two_redis
    pid = int(client.call("INFO", "server").partition(b"process_id:")[2].split()[0])
    result, _ = bench(*QUICK, "--redis", f"{url}/1", "--mix", "F")
    (case,) = result["cases"]
    metric, total = case["metrics"]["cpu_us_per_op"], sum(psutil.Process(pid).cpu_times()[:2])
    assert (metric["label"], metric["better"]) == ("server CPU µs/op", "lower")
    assert 0 < metric["median"] * case["operations"] / 1e6 < total + 0.02


def test_cpu_time_of_redis_is_unknown_with_other_clients_a_child_or_without_info(two_redis):
    (url, client), _ = two_redis
    with redis_generator(url) as generator:
        meter = generator.meter
        assert cpu_seconds(generator) > 0
        for disturb in (
            lambda: [client.call("GET", "a") for _ in range(50)],
            lambda: client.call("EVAL", "for i = 1, 1e7 do end", "0"),
        ):
            assert (cpu_seconds(generator, disturb), "other" in meter.problem) == (None, True)
        client.call("CONFIG", "SET", "rdb-key-save-delay", "10000000")
        try:
            assert cpu_seconds(generator, lambda: client.call("BGSAVE")) is None
            assert "saving" in meter.problem
        finally:
            client.call("FLUSHALL")  # ends the child
        generator.fill(10)
        client.call("ACL", "SETUSER", "default", "-info")
        assert (cpu_seconds(generator), "refuses INFO" in meter.problem) == (None, True)


# --- comparisons ---------------------------------------------------------------------------------


def test_both_servers_get_the_same_requests(two_redis):
    (old, a), (new, b) = two_redis
    flags = "--redis", new, "--against", old, "--mix", "A,F", "--rounds", "2"
    ran = engine("bench", "kv", *BRIEF, *flags, "--judge", "cpu,elapsed")
    result = json.loads(ran.out)
    comparison = result["comparison"]
    assert ran.code == {"ok": 0, "worse": 1, "undecided": 5}[comparison["verdict"]]
    assert [one["metric"] for one in comparison["changes"]] == ["cpu_us_per_op", "batch_ms"] * 2
    assert (result["settings"]["against"], result["findings"][1]) == (old, comparison["summary"])
    assert "one core" not in result["findings"][2]
    shown = [case["metrics"]["cpu_us_per_op"]["median"] for case in result["cases"][:2]]
    assert shown == [comparison["changes"][0][key] for key in ("before", "after")]
    calls = [re.findall(rb"_[gs]et:calls=\d+", one.call("INFO", "commandstats")) for one in (a, b)]
    assert sorted(calls[0]) == sorted(calls[1]) != []


def test_closing_waits_for_the_batch_that_was_sent(two_redis):
    with redis_generator(two_redis[0][0]) as generator:
        before, batches = generator.answered, generator.batches(Load(MIXES["F"], 500), 1)
        next(batches)
        batches.close()
        assert generator.answered - before > 500  # with the writes that follow their reads


def test_keys_are_removed_from_both_servers_after_ctrl_c(two_redis):
    (old, a), (new, b) = two_redis

    def have_keys():
        return eventually(lambda: a.call("DBSIZE") == b.call("DBSIZE") == b":300\r\n")

    interrupt(signal.SIGINT, have_keys, "--redis", new, "--against", old)


def test_same_server_or_unknown_cpu_time_is_refused_before_any_write(two_redis):
    (url, a), (other, b) = two_redis
    b.call("ACL", "SETUSER", "default", "-info")
    for against, code, words in (
        (f"{url}/2", 2, "Both sides are the server"),
        (other, 6, f"{other} cannot be compared"),
    ):
        ran = engine("bench", "kv", *SMALL, "--redis", url, "--against", against)
        assert (ran.code, words in ran.err) == (code, True), ran.err
    assert b"cmdstat_set" not in a.call("INFO", "commandstats")


def test_comparison_is_refused_while_a_server_has_other_clients(two_redis):
    (url, client), (other, _) = two_redis

    class Shared(RedisMeter):
        def _read(self):
            client.call("EVAL", "for i = 1, 1e6 do end", "0")
            return super()._read()

    with redis_generator(url) as busy, redis_generator(other) as idle:
        busy.meter = Shared(busy.target)
        sides = [OwnServer("idle", idle), OwnServer("busy", busy)]
        rounds = Lockstep(sides, [StoreCase("W", "uniform", 10, 4, 0, 1)], 0.01, 0.05, ["cpu"])
        with pytest.raises(RefusedError, match=f"{url} cannot be compared.*other clients"):
            rounds.run(1, lambda _: None)


def test_users_store_is_compared_without_being_pinned_but_not_with_itself(tmp_path):
    with TemporaryStore(1, proxy=False) as store:
        flags = [*BRIEF, "--against", store.cluster, "--rounds", "1"]
        ran = engine("bench", "kv", *flags, "--replicas", "1")
        assert (ran.code, store.client().count()) == (5, 0), ran.err
        if sys.platform == "linux":
            assert os.sched_getaffinity(store.pids()[0]) == os.sched_getaffinity(0)
        (tmp_path / "link").symlink_to(store.cluster)
        ran = engine("bench", "kv", *flags, "--cluster", str(tmp_path / "link"))
        assert (ran.code, "Both sides are the server" in ran.out) == (2, True), ran.out


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can pin")
def test_every_thread_of_a_temporary_store_is_pinned():
    core = max(os.sched_getaffinity(0))
    with Build("this", [sys.executable]) as build:
        side = FreshStores("this", build, {"replicas": 1}, 1, WATCHDOG)
        side.start()
        with side.serving(core) as generator:
            ((_, _, pid, _),) = generator.meter.read().processes
            threads = psutil.Process(pid).threads()
            assert len(threads) > 1
            assert all(os.sched_getaffinity(thread.id) == {core} for thread in threads)


def test_build_with_slow_puts_is_worse(tmp_path):
    slow, stores = other_build(tmp_path / "slow", SLOW_PUTS), tmp_path / "stores"
    stores.mkdir()
    # As in an installation, the first line of the program names its Python.
    program = tmp_path / "engine"
    program.write_text(f"#!/usr/bin/env {other_build(tmp_path / 'base')}\n")
    program.chmod(0o755)
    flags = [*BRIEF, "--records=9", "--replicas=1", "--dir", stores, "--against", program]
    flags += ["--rounds=4", "--clients=64"]
    command = [slow, "-m", "engine_cmd.main", "bench", "kv", *flags]
    done = subprocess.run(command, capture_output=True, check=False, text=True)
    assert done.returncode == 1, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert result["findings"][0].startswith("B (this installation) needs ")
    assert result["findings"][1].startswith("worse")
    assert [one["name"][0] for one in result["plots"][0]["series"]] == ["A", "B"]
    assert not [*stores.iterdir()]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_signal_removes_the_stores_of_a_comparison(number, tmp_path):
    (stores := tmp_path / "stores").mkdir()
    flags = [*BRIEF, "--replicas=1", "--rounds=1000", "--dir", stores]
    command = [sys.executable, "-m", "engine_cmd.main", "bench", "kv", *flags]
    command += ["--against", other_build(tmp_path)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, start_new_session=True, **pipes) as process:
        try:
            assert any("round 2/" in line for line in process.stderr)
            children = psutil.Process(process.pid).children()
            os.killpg(process.pid, number)
            out, err = process.communicate()
        finally:
            process.kill()
    assert (process.returncode, len(children)) == (-number, 2), err
    eventually(lambda: all(map(has_ended, children)))
    assert not [*stores.iterdir()]
    assert number == signal.SIGKILL or json.loads(out)["interrupted"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--threshold 3", "--threshold is for a comparison"),
        ("--judge cpu", "--judge is for a comparison"),
        ("--against . --judge memory", "memory of a server is not measured"),
        ("--against . --rate 100", "leave out --rate"),
        ("--against . --max-p99 5", "leave out --max-p99"),
        ("--against . --kill-leader", "leave out --kill-leader"),
        ("--against . --cluster x --replicas 1", "only for a temporary store"),
        ("--against :s3cret@localhost", "names no store"),
        ("--against=", "names no store"),
        ("--against false", "cannot run a temporary store"),
        (f"--against {sys.executable}", "runs the same files"),
    ],
)
def test_wrong_comparison_gets_one_sentence(flags, message, capsys):
    assert run_command(["bench", "kv", "--no-html", *flags.split()]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n"), message in err, "s3cret" in err) == ("", 1, True, False), err
