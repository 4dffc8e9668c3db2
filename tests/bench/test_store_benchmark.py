"""`engine bench kv` on temporary stores, on stores of a user, and on Redis."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, nullcontext
from itertools import product

import psutil
import pytest
from in_process_gateway import CertificateAuthority
from kv.client_suite.deployments import DEPLOYMENTS
from kv.processes.test_cluster_file_replicas import free_address
from raw_redis_client import RawRedisClient, is_listening, require_program
from support import WATCHDOG, engine, eventually, status_after

from engine.bench import store_report
from engine.bench.store_benchmark import StoreCase
from engine.bench.store_engine import StoreTarget
from engine.bench.store_load import LoadGenerator
from engine.bench.store_redis import RedisTarget
from engine.bench.store_target import Target
from engine.bench.store_workload import MIXES, Load
from engine.errors import ConnectionFailed, NotFoundError
from engine.kv.client import Store
from engine.testing import TemporaryStore
from engine.waiting import pause
from engine_cmd.main import run as run_command

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs(
        "engine_cmd.instruments.bench",
        "engine_cmd.instruments.bench_kv",
        "engine.bench.store_benchmark",
        "engine.bench.store_redis",
    ),
]
SMALL = ["--records", "300", "--no-html", "--timeout", str(WATCHDOG)]
QUICK = [*SMALL, "--seconds", "0.05", "--rounds", "1", "--mix", "A", "--clients", "8"]
PASSWORD, QUOTED = "s3cret/p@ss", "s3cret%2Fp%40ss"


def bench(*flags, **options):
    ran = engine("bench", "kv", "--json", *flags, **options)
    assert ran.code == 0, ran.err
    return json.loads(ran.out), ran.err


def timelines(result):
    return [plot for plot in result["plots"] if plot["title"].startswith("Timeline")]


def has_ended(child):
    try:
        return child.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def refusal(*flags):
    """Return the exit code and the only error of a run that fails, without its password."""
    ran = engine("bench", "kv", *QUICK, *flags)
    assert (ran.out, "s3cret" in ran.err, "Traceback" in ran.err) == ("", False, False), ran.err
    return ran.code, ran.err.splitlines()[-1]


def interrupt(number, has_keys, *flags):
    """Signal an endless run of writes once it has written, and check its exit status."""
    endless = [*SMALL, "--mix", "W", "--clients", "200", "--seconds", "3600"]
    command = [sys.executable, "-m", "engine_cmd.main", "bench", "kv", *endless, *flags]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("round 1" in line for line in process.stderr)
            assert has_keys()
            process.send_signal(number)
            process.send_signal(number)
            assert process.wait() in (status_after(number), -number), process.stderr.read()
        finally:
            process.kill()


# --- a temporary store ---------------------------------------------------------------------------


def test_every_combination_has_a_row_with_a_sample_for_each_round(tmp_path):
    flags = ["--distribution", "uniform,zipfian", "--value-bytes", "0,2K", "--clients", "1,9"]
    flags += ["--seconds", "0.01", "--rounds", "2", "--connections", "4", "--dir", str(tmp_path)]
    result, progress = bench(*SMALL, *flags)
    names = "mix", "distribution", "value_bytes", "clients"
    rows = [tuple(case[name] for name in names) for case in result["cases"]]
    assert rows == [*product("ABCF", ("uniform", "zipfian"), (0, 2048), (1, 9))]
    for case in result["cases"]:
        keys = "ops_per_second", "p50_ms", "p99_ms", "p999_ms", "max_ms"
        rates, *percentiles, (longest,) = (case["metrics"][key]["samples"] for key in keys)
        assert (len(rates), case["connections"]) == (2, min(case["clients"], 4))
        assert all(0 < a <= b <= c <= longest for a, b, c in zip(*percentiles, strict=True))
    assert [len(plot["series"]) for plot in timelines(result)] == [32, 32]
    assert "round 2/2: F zipfian 2,048 B, 9 clients" in progress
    assert not [*tmp_path.iterdir()]


def test_table_and_page_are_made_without_the_store_of_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("ENGINE_CLUSTER", str(tmp_path / "missing"))
    ran = engine("bench", "kv", *[flag for flag in QUICK if flag != "--no-html"], cwd=tmp_path)
    assert ran.code == 0, ran.err
    assert re.search(r"ops/s +p50 ms +p99 ms +p99\.9 ms +max ms.*\nA zipfian 256 B, 8 cl", ran.out)
    assert re.search("load generator was (not )?the limit", ran.out + ran.err)
    assert "Timeline of throughput" in (tmp_path / "bench-kv.html").read_text()


def test_fixed_rate_accounts_for_every_planned_request():
    result, warnings = bench(*QUICK, "--seconds", "0.25", "--rate", "200,4000000")
    low, high = result["cases"]
    assert [case["operations"] + case["unsent"] for case in (low, high)] == [50, 1_000_000]
    assert high["metrics"]["p50_ms"]["median"] >= 250  # all have waited until they were given up
    assert "rate not reached" in high["note"]
    assert "give a lower --rate" in warnings
    assert "planned operations were never sent" in warnings


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_signal_leaves_no_process_and_ctrl_c_reports_the_finished_rounds(number, tmp_path):
    flags = [*QUICK, "--rounds", "1000", "--seconds", "0.3", "--json", "--dir", str(tmp_path)]
    command = [sys.executable, "-m", "engine_cmd.main", "bench", "kv", *flags]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, start_new_session=True, **pipes) as process:
        try:
            assert any("round 2/" in line for line in process.stderr)
            children = psutil.Process(process.pid).children(recursive=True)
            (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
            out, err = process.communicate()
        finally:
            process.kill()
    assert (process.returncode, len(children) >= 3) == (-number, True), err
    eventually(lambda: all(map(has_ended, children)))
    if number == signal.SIGINT:
        assert json.loads(out)["interrupted"]
        assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("flags", [(), ("--groups", "2", "--rate", "500")], ids=["plain", "shards"])
def test_leader_is_killed_in_each_round(flags, monkeypatch, capsys):
    leaders, restart = [], TemporaryStore.restart

    def note_leaders(store, killed):
        leaders.append((killed, store.leader()))
        return restart(store, killed)

    monkeypatch.setattr(TemporaryStore, "restart", note_leaders)
    flags = [*QUICK, "--kill-leader", "--seconds", "0.3", "--rounds", "2", "--json", *flags]
    assert run_command(["bench", "kv", *flags]) == 0
    result = json.loads(capsys.readouterr().out)
    assert [killed != successor for killed, successor in leaders] == [True, True]
    first, second = result["cases"][0]["metrics"]["failover_ms"]["samples"]
    assert min(first, second) > 0
    assert [text for _, text in timelines(result)[1]["marks"]] == ["leader killed"] * 2
    assert result["findings"][0].startswith("After kill -9 of the leader")


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_write_is_carried_out_once_when_the_leader_fails_before_its_answer_arrives(fault):
    class Failing(StoreTarget):
        def _handle_input(self, wake_at):
            super()._handle_input(wake_at)
            if self._answers and not hit:
                self._answers.clear()
                hit.extend(getattr(store, fault)(store.leader()))

    hit = []
    with TemporaryStore(proxy=False) as store, Failing(store.cluster, timeout=WATCHDOG) as target:
        LoadGenerator(target, 20_000).fill(10)
        info = store.client(timeout=WATCHDOG).info()
        assert (info.keys, info.revision, target.retried > 0) == (20_000, 20_000, True)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--kill-leader --cluster x", "--kill-leader is only for a temporary store"),
        ("--kill-leader --redis redis://x", "--kill-leader is only for a temporary store"),
        ("--kill-leader --replicas 2", "needs --replicas 3"),
        ("--kill-leader --rate 5", "needs a --rate of 100"),
        ("--max-p99 5 --rate 100", "leave out --rate"),
        ("--max-p99 5 --kill-leader", "leave out --kill-leader"),
        ("--max-p99 0", "is not a number from 0.001"),
        ("--groups 2 --cluster x", "--groups is only for a temporary store"),
        ("--cluster x --redis y", "not both"),
        ("--cluster=", "No store given"),
        ("--mix A,E", "'E' is not one of A, B, C, F, W"),
        ("--clients 1,,2", "'' is not a number"),
        ("--value-bytes 1X", "is not a size"),
        ("--value-bytes 1G", "more than 256 MiB"),
        ("--seconds nan", "is not a number from 0.01 to 86,400"),
        ("--dir missing", "no such folder"),
        ("--cluster redis://:s3cret@localhost", "with --redis"),
        ("--reddis=redis://:s3cret@localhost", "perhaps you mean --redis"),
        ("redis://:s3cret@localhost", "unrecognized arguments"),
        ("--redis :s3cret@localhost", "--redis takes"),
        ("--redis redis://:s3cret/x@localhost", "--redis takes"),
        ("--redis redis://localhost:1#s3cret@localhost", "--redis takes"),
        ("--redis redis://localhost?password=s3cret", "--redis takes"),
        ("--redis rediss://:s3cret@localhost?ssl_ca_certs=missing", "missing cannot be loaded"),
    ],
)
def test_wrong_argument_gets_one_sentence(flags, message, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("engine.bench.machine.BUSY_SECONDS", 0.001)
    assert run_command(["bench", "kv", *flags.split()]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n"), message in err, "s3cret" in err) == ("", 1, True, False), err
    assert not [*tmp_path.iterdir()]


# --- the generator as the limit ------------------------------------------------------------------


class SleepyTarget(Target):
    """Server that answers at once, behind a generator that oversleeps."""

    def connected(self, connections, value):
        return nullcontext()

    def exchange(self, clients, due, now, wake_at):
        pause(0 if due else 0.05)
        return due

    def remove(self, prefix, count):
        raise AssertionError("nothing was written")


def test_late_or_busy_generator_is_named_as_the_limit():
    case = StoreCase("C", "uniform", 1, 1000, 1000, 1)
    with LoadGenerator(SleepyTarget("nothing"), 1) as generator:
        late = generator.measure(case.load, 0.2)
    punctual = late._replace(late_ms=0.1, generator_cores=0.5)
    for turn, is_limit in (
        (late, True),
        (punctual, False),
        (punctual._replace(generator_cores=0.9), True),
    ):
        results = {case: [turn]}
        assert ("limited by the load generator" in store_report.rows(results)[0].note) == is_limit
        assert (
            "generator was the limit" in "".join(store_report.load_warnings(results))
        ) == is_limit
        assert ("was not the limit" in "".join(store_report.findings(results))) != is_limit


# --- a store of the user -------------------------------------------------------------------------


@pytest.fixture(scope="module", params=DEPLOYMENTS)
def deployment(request, tmp_path_factory):
    with DEPLOYMENTS[request.param](tmp_path_factory.mktemp("store")) as started:
        with Store(started.cluster, timeout=WATCHDOG) as store:
            for key in "a", "engine-bench-", "engine-bench-000000000000/000000000001", "z":
                store.put(key, "mine")
        yield started


@pytest.fixture
def store(deployment):
    """Client of a store whose keys, with their revisions, must be the same after the test."""
    with Store(deployment.cluster, timeout=WATCHDOG) as client:
        before = [*client.range()]
        yield client
        assert [*client.range()] == before


def only(name):
    return pytest.mark.parametrize("deployment", [name], indirect=True)


def test_users_store_is_written_only_below_a_fresh_prefix(deployment, store):
    begin = store.info().revision
    _, err = bench(*QUICK, "--cluster", deployment.cluster, "--mix", "A,F", "--seconds", "0.02")
    prefix = re.search(r"writing only below (engine-bench-\w{12}/)", err)[1].encode()
    written, deleted = set(), set()
    with store.watch("", prefix=True, after=begin) as events:
        while len(deleted) < 300:
            event = next(events)
            (deleted if event.deleted else written).add(event.key)
    assert written == deleted == {b"%b%012d" % (prefix, number) for number in range(300)}


def test_requests_bypass_the_library_once_the_leaders_are_known(deployment, store):
    class Counting(StoreTarget):
        def _submit(self, *request):
            carried.append(request)
            return super()._submit(*request)

    def is_direct():
        carried.clear()
        return (
            generator.measure(Load(MIXES["A"], 6, connections=3), 0.05).operations and not carried
        )

    carried = []
    with LoadGenerator(Counting(deployment.cluster, timeout=WATCHDOG), 20) as generator:
        generator.fill(300_000)
        assert eventually(is_direct)


@pytest.mark.parametrize(
    ("deployment", "number"),
    [
        ("plain_folder", signal.SIGINT),
        ("plain_folder", signal.SIGHUP),
        ("sharded_file", signal.SIGTERM),
    ],
    indirect=["deployment"],
)
def test_keys_are_removed_after_a_signal(deployment, store, number):
    before = store.count()
    interrupt(number, lambda: store.count() == before + 300, "--cluster", deployment.cluster)


@only("plain_folder")
def test_signal_waits_for_the_outstanding_writes(deployment, store):
    class Interrupted(StoreTarget):
        def exchange(self, clients, *rest):
            seen.append(clients)
            signal.raise_signal(signal.SIGINT)
            return super().exchange(clients, *rest)

    seen = []
    with (
        pytest.raises(KeyboardInterrupt),
        LoadGenerator(Interrupted(deployment.cluster, timeout=WATCHDOG), 10**6) as generator,
    ):
        generator.fill(10)
    assert (seen[0].started, seen[0].finished) == (1024, 1024)


@only("plain_folder")
def test_refusal_of_the_store_ends_the_run(deployment, store):
    code, error = refusal("--cluster", deployment.cluster, "--value-bytes", "1,1100K")
    assert (code, "the value is too long" in error) == (6, True)


@only("plain_folder")
def test_read_of_a_missing_key_is_not_counted(deployment, store):
    with LoadGenerator(StoreTarget(deployment.cluster, timeout=WATCHDOG), 10) as generator:
        generator.fill(1)
        store.delete_prefix(generator.prefix)
        with pytest.raises(NotFoundError, match="deleted a key"):
            generator.measure(Load(MIXES["C"], 4), 3600)


@only("sharded_folder")
def test_load_follows_a_shard_that_moves(deployment, store):
    group = str(3 - store.configuration.owners[0])
    with LoadGenerator(StoreTarget(deployment.cluster, timeout=WATCHDOG), 100) as generator:
        generator.fill(10)
        assert engine("shards", "move", "0", group, "--cluster", deployment.cluster).code == 0
        eventually(lambda: generator.measure(Load(MIXES["A"], 8), 0.1) and generator.target.retried)


def test_keys_beyond_the_quota_are_removed():
    with TemporaryStore(1, proxy=False) as store:
        assert engine("kv", "quota", "2M", "--cluster", store.cluster).code == 0
        code, error = refusal("--cluster", store.cluster, "--records", "30000")
        assert (code, "give fewer --records" in error, store.client().count()) == (6, True, 0)


def test_keys_that_cannot_be_removed_are_named():
    with TemporaryStore(1, proxy=False) as store:
        generator = LoadGenerator(StoreTarget(store.cluster, timeout=WATCHDOG), 10)
        generator.fill(1)
        generator.target._options["timeout"] = 0.05
        store.kill(1)
        with pytest.raises(ConnectionFailed, match=f"keys below {generator.prefix} may be left"):
            generator.close()


# --- Redis ---------------------------------------------------------------------------------------


@contextmanager
def redis_server(folder, *options, port_option="--port"):
    """Yield the address of a real server, and a client of its Unix socket."""
    address, path = free_address(1), str(folder / "s")
    command = [require_program("redis-server"), "--port", "0", port_option, address.split(":")[1]]
    command += ["--bind", "127.0.0.1", "--unixsocket", path, "--save", "", *options]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process:
        try:
            eventually(lambda: is_listening(path), description="redis-server")
            with RawRedisClient(path) as client:
                yield address, client
        finally:
            process.kill()


@pytest.fixture
def redis(tmp_path):
    with redis_server(tmp_path, "--requirepass", PASSWORD) as (address, client):
        client.call("AUTH", PASSWORD)
        client.call("SET", "mine", "1")
        yield address, client
        assert re.findall(rb"db\d+:keys=\d+", client.call("INFO", "keyspace")) == [b"db0:keys=1"]


def test_redis_gets_the_same_load_in_its_database(redis):
    address, client = redis
    client.call("ACL", "SETUSER", "u", "on", f">{PASSWORD}", "~engine-bench-*", "+get", "+set")
    client.call("ACL", "SETUSER", "u", "+del", "+select")
    result, err = bench(*QUICK, "--redis", f"redis://u:{QUOTED}@{address}/3", "--mix", "A,B,C,F")
    assert result["settings"]["server"] == f"redis://{address}/3"
    assert "s3cret" not in json.dumps(result) + err
    calls = re.findall(rb"cmdstat_[gs]et:calls=(\d+)", client.call("INFO", "commandstats"))
    assert sum(map(int, calls)) > 300 + sum(case["operations"] for case in result["cases"])


def test_redis_keys_are_removed_after_ctrl_c(redis, monkeypatch):
    address, client = redis
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    flags = "--redis", f"redis://{address}/2"
    interrupt(signal.SIGINT, lambda: b"db2:keys=300" in client.call("INFO", "keyspace"), *flags)


def test_refusals_of_redis_are_explained(redis):
    address, client = redis
    url = f"redis://:{QUOTED}@{address}"
    assert "needs a password" in refusal("--redis", f"redis://{address}")[1]
    assert "does not accept" in refusal("--redis", f"redis://:s3cret@{address}")[1]
    assert "need redis://?" in refusal("--redis", f"rediss://{address}", "--timeout", "0.5")[1]
    assert "out of range" in refusal("--redis", f"{url}/99")[1]
    client.call("CONFIG", "SET", "maxmemory", "8mb")
    assert "OOM" in refusal("--redis", url, "--value-bytes", "100K")[1]


def test_redis_over_tls_checks_the_certificate(tmp_path):
    authority = CertificateAuthority(tmp_path)
    (certificate, key), ca = authority.paths, authority.ca_path
    options = ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", ca]
    with redis_server(tmp_path, *options, port_option="--tls-port") as (address, client):
        url = f"rediss://{address}?ssl_ca_certs={ca}&ssl_certfile={certificate}&ssl_keyfile={key}"
        bench(*QUICK, "--redis", url, "--value-bytes", "10,4M", "--records", "4")
        assert "is not trusted" in refusal("--redis", f"rediss://{address}")[1]
        assert refusal("--redis", f"redis://{address}")[0] == 4
        assert client.call("DBSIZE") == b":0\r\n"


def test_node_of_a_redis_cluster_is_refused_and_left_empty(tmp_path):
    options = ["--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"]
    options += ["--cluster-port", free_address(1).split(":")[1]]
    with redis_server(tmp_path, *options) as (address, client):
        client.call("CLUSTER", "ADDSLOTSRANGE", "0", "14000")
        eventually(lambda: b"cluster_state:ok" in client.call("CLUSTER", "INFO"))
        assert "is a node of a Redis Cluster" in refusal("--redis", f"redis://{address}")[1]
        assert client.call("DBSIZE") == b":0\r\n"


def test_redis_port_of_a_sharded_store_is_a_redis_server():
    with TemporaryStore(1, groups=2, redis=True, proxy=False) as store:
        bench(*QUICK, "--redis", store.redis_url)
        assert store.client().count() == 0


def test_silent_redis_ends_the_run(redis):
    address, client = redis
    with RedisTarget(f"redis://:{QUOTED}@{address}", timeout=WATCHDOG) as target:
        client.call("CLIENT", "PAUSE", "3600000", "WRITE")
        target._patience = 10**8
        with pytest.raises(ConnectionFailed, match="timed out"):
            LoadGenerator(target, 10).fill(1)
    eventually(lambda: b"connected_clients:1\r" in client.call("INFO", "clients"))


def test_other_protocol_is_not_taken_for_redis():
    def answer():
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n")

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=answer, daemon=True).start()
        with pytest.raises(ConnectionFailed, match="does not speak the Redis protocol"):
            RedisTarget(f"redis://127.0.0.1:{server.getsockname()[1]}", timeout=WATCHDOG)
