"""The commands and libraries on real processes that resemble those of macOS (`site/`).

On a Mac they run without the simulation.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from raw_redis_client import RawRedisClient, encode_command, gateway_addresses
from support import CommandResult, engine_command, eventually, import_or_skip, is_running, run

from engine.redis.users import new_user
from engine.runtime.system import IS_LINUX
from engine.testing.chaos.fault_plan import LINUX_FAULTS

pytestmark = pytest.mark.processes

WITH_256_FILES = ["sh", "-c", 'ulimit -Sn 256 && exec "$@"', "sh"]
TMPDIR_BYTES = 49
"""Length of /var/folders/…/T/."""
JOB = """
import os, re, select, sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from engine.mapreduce import Job, Sum, run

class Words(Job):
    reduce = Sum()

    def map(self, document, line):
        {}
        for word in line.split():
            yield word, 1

if __name__ == "__main__":
    with ThreadPoolExecutor() as pool:
        on = "".join(sys.argv[1:])
        print(sorted(pool.submit(run, Words, "texts", workers=2, on=on).result()))
"""
HANG = 'Path("go").exists() or Path(f"{os.getpid()}.pid").touch() or re.match("(a+)+b", "a" * 99)'
"""Statement that holds the GIL for ever, so that no Python thread could end the process."""
COUNTS = [("be", 8), ("not", 4), ("or", 4), ("to", 8)]
RUN_JOB = "mr run job.py texts --out out --workers 2"
WITH_ONE_OTHER_SEED = """
import sys
from engine.testing.kill_tests.job_chaos import experiments
from engine_cmd.main import main

experiments.SEEDS = 1
sys.exit(main(sys.argv[1:]))
"""
"""Runs `engine mr chaos` with each kind of experiment, but tries one other seed instead of all."""
SLEEP = "sh", "-c", "touch $$.pid; exec sleep 900"


@pytest.fixture(autouse=True)
def macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Simulate macOS in all new processes, and check in the end that they have ended."""
    monkeypatch.chdir(tmp_path)
    Path("texts").mkdir()
    for number in range(4):
        Path(f"texts/{number}.txt").write_text("to be or not to be\n")
    write_job("pass")
    Path("simulated").touch()
    temporary = tempfile.mkdtemp(prefix="T" * (TMPDIR_BYTES - len(tempfile.gettempdir()) - 9))
    monkeypatch.setenv("TMPDIR", temporary)
    monkeypatch.setenv("SIMULATED_PROCESSES", mark := str(tmp_path / "simulated"))
    if IS_LINUX:
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("site")), os.pathsep)
    yield

    def is_left(process: psutil.Process) -> bool:
        return mark in (process.info["environ"] or {}).values() and is_running(process)

    eventually(lambda: not any(map(is_left, psutil.process_iter(["environ"]))), "orphans to end")
    shutil.rmtree(temporary)


def write_job(statement: str) -> None:
    Path("job.py").write_text(JOB.format(statement))


def execute(command: list[str], code: int = 0) -> CommandResult:
    ran = run([*WITH_256_FILES, *command])
    assert ran.code == code, ran.out + ran.err
    assert code == 1 or "Traceback" not in ran.err, ran.err
    return ran


def engine(words: str, *more: str, code: int = 0) -> CommandResult:
    return execute(engine_command(*words.split(), *more), code)


def report(words: str, *more: str) -> Any:
    return json.loads(engine(f"{words} --json", *more).out)


def output() -> list[tuple[str, int]]:
    lines = "".join(path.read_text() for path in Path("out").glob("mr-out-*")).splitlines()
    return sorted((word, int(count)) for word, count in map(str.split, lines))


def kill_when(is_ready: Callable[[], object], command: list[str]) -> None:
    """Kill a command, and wait for the end of its descendants, which must be simulated."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        try:
            eventually(lambda: process.poll() is not None or is_ready())
            descendants = psutil.Process(process.pid).children(recursive=True)
            pythons = {str(one.pid) for one in descendants if one.name().startswith("python")}
            eventually(lambda: not IS_LINUX or pythons <= {*Path("simulated").read_text().split()})
        finally:
            process.kill()
    assert descendants
    eventually(lambda: not any(map(is_running, descendants)), "the descendants to end")


def has_started() -> bool:
    return any(Path().glob("*.pid"))


@contextmanager
def store(verb: str, flags: str) -> Iterator[Any]:
    try:
        yield report(f"{verb} up --dir store --detach {flags}")
    finally:
        engine(f"{verb} down --cluster store")
    assert (logs := list(Path("store").rglob("*.log")))
    assert not [path for path in logs if b"Traceback" in path.read_bytes()]


# --- jobs ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "error"),
    [("select.epoll()", "AttributeError"), ("open('/proc/self/stat')", "FileNotFoundError")],
)
def test_planted_linux_call_fails_in_a_worker(call: str, error: str) -> None:
    write_job(call)
    assert error in engine(RUN_JOB, code=1).err


@pytest.mark.parametrize("flags", ["", "--workers 2"])
def test_word_count(flags: str) -> None:
    summary = report(f"mr run wordcount texts --out out {flags}")
    assert output() == COUNTS
    assert 1 << 20 < summary["rss_max_bytes"] < 8 << 30


def test_count_extracts_a_document_and_writes_a_table() -> None:
    import_or_skip("resiliparse", "text")
    Path("texts/page.html").write_text("<!doctype html><html><body><p>be</p></body></html>")
    engine("count texts --workers 2 --out table.csv")
    assert "be,9" in Path("table.csv").read_text()


def test_killed_worker_is_replaced() -> None:
    write_job('Path("once").exists() or Path("once").touch() or os.kill(os.getpid(), 9)')
    engine(RUN_JOB)
    assert output() == COUNTS
    Path("once").unlink()
    assert execute([sys.executable, "job.py", "spawn"]) == (0, f"{COUNTS}\n", "")


def test_program_runs_its_job_itself_unless_it_asks_for_new_processes() -> None:
    code, printed, notices = execute([sys.executable, "job.py"])
    assert (code, printed) == (0, f"{COUNTS}\n")
    [notice] = notices.splitlines()
    assert "on one core" in notice
    assert 'that needs Linux 5.3; on="spawn" or --on spawn asks for new processes' in notice


def test_workers_end_with_a_killed_coordinator_and_the_job_resumes() -> None:
    write_job(HANG)
    kill_when(has_started, engine_command(*RUN_JOB.split()))
    Path("go").touch()
    engine(RUN_JOB, "--resume")
    assert output() == COUNTS


def test_run_has_several_workers_which_end_with_a_killed_program() -> None:
    write_job(HANG)
    for path in Path("texts").iterdir():
        path.write_text("word\n" * 500_000)
    kill_when(lambda: len(list(Path().glob("*.pid"))) == 2, [sys.executable, "job.py", "spawn"])


def test_mr_chaos() -> None:
    words = ["mr", "chaos", "job.py", "texts", "--seed=1", "--workers=2", "--reducers=2", "--json"]
    ran = execute(engine_command(*words, code=WITH_ONE_OTHER_SEED))
    assert json.loads(ran.out)["verdict"] == "ok"


def test_bench_run_compares_in_turns() -> None:
    result = json.loads(engine("bench run true true --rounds 1 --no-html --json", code=5).out)
    assert result["comparison"]["method"] == "turns"
    assert "this system cannot pin" in result["findings"][-1]


def test_bench_mr() -> None:
    assert report("bench mr --size 2M --workers 2 --rounds 1 --no-html")["error"] is None


# --- the store -----------------------------------------------------------------------------------


@pytest.mark.parametrize(("verb", "flags"), [("kv", ""), ("shards", "--replicas 1")])
def test_store_keeps_a_key_across_a_restart(verb: str, flags: str) -> None:
    with store(verb, flags):
        engine("kv put key value --cluster store --timeout never")
    with store(verb, ""):
        assert engine("kv get key --cluster store --timeout never").out.strip() == "value"
        figures = report("kv status --cluster store")["replicas"][0]["figures"]
        assert 0 < figures["descriptors_used"] < figures["descriptors_limit"]
        assert figures["disk_free_bytes"] > 0


def test_replicas_end_with_a_killed_supervisor() -> None:
    def serves() -> bool:
        return run(engine_command(*["kv", "put", "a", "b", "--cluster", "store"])).code == 0

    kill_when(serves, engine_command(*["kv", "up", "--dir", "store", "--replicas", "1"]))


def test_command_ends_with_the_killed_holder_of_its_lock() -> None:
    with store("kv", "--replicas 1"):
        assert engine("kv lock a --ttl 900 --cluster store -- echo held").out == "held\n"
        kill_when(
            has_started, engine_command(*["kv", "lock", "a", "--cluster", "store", "--"], *SLEEP)
        )


SECRET = "the secret of the default user"


def redis_user() -> str:
    """Add the default user, and return the flag that gives it to a store."""
    Path("keys").mkdir(0o700)
    Path("keys/users").write_text(f"{new_user('write', 'default', SECRET.encode())}\n")
    Path("keys/users").chmod(0o600)
    return "--keys keys"


def test_redis_port_needs_a_user() -> None:
    ran = run(engine_command("kv", "up", "--dir", "store", "--redis", "0"))
    assert (ran.code, "so the Redis port needs a user" in ran.err) == (6, True), ran


def test_redis_port_serves_many_clients_large_replies_and_lua() -> None:
    import_or_skip("lupa", "test")
    with store("kv", f"--replicas 1 --redis 0 {redis_user()}") as status, ExitStack() as stack:
        address, value = gateway_addresses(status)[1], b"v" * 500_000
        first, second, *others = (stack.enter_context(RawRedisClient(address)) for _ in range(300))
        for client in (first, second, *others):
            assert client.call("auth", SECRET) == b"+OK\r\n"
        assert {client.call("ping") for client in others} == {b"+PONG\r\n"}
        first.send(encode_command("blpop", "queue", "0"))
        assert second.call("eval", "return redis.call('rpush', KEYS[1], 'x')", "1", "queue")
        assert first.reply() == b"*2\r\n$5\r\nqueue\r\n$1\r\nx\r\n"
        assert b"used_memory_rss:0" not in first.call("info")
        first.send(encode_command("set", "a", value) + encode_command("get", "a") * 40)
        first.socket.shutdown(socket.SHUT_WR)
        assert first.read_until_closed().count(value) == 40


def test_redis_port_with_tls() -> None:
    authority, context = import_or_skip("trustme", "test").CA(), ssl.create_default_context()
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("tls.pem")
    Path("tls.pem").chmod(0o600)
    flags = f"--redis-tls tls.pem --redis-tls-key tls.pem {redis_user()}"
    with (
        store("kv", f"--replicas 1 --redis 0 {flags}") as status,
        RawRedisClient(gateway_addresses(status)[1]) as client,
    ):
        client.socket = context.wrap_socket(client.socket, server_hostname="127.0.0.1")
        assert client.call("auth", SECRET) == b"+OK\r\n"
        assert client.call("incr", "n") == b":1\r\n"


def test_bench_kv() -> None:
    flags = "--mix A --clients 16 --rounds 1 --records 100 --no-html"
    assert report(f"bench kv {flags}")["error"] is None


# --- kill tests of the store ---------------------------------------------------------------------

TEMPORARY_STORE = """
import socket, subprocess, sys, urllib.parse
from engine.testing import TemporaryStore

with TemporaryStore(redis=True) as store:
    url = urllib.parse.urlsplit(store.redis_url)
    with socket.create_connection((url.hostname, url.port)) as redis:
        for command, reply in (("ping", b"-NOAUTH"), (f"auth {url.password}", b"+OK")):
            redis.sendall(f"{command}\\r\\n".encode())
            assert redis.recv(100).startswith(reply)
    client = store.client(timeout=None)
    for fault in (store.kill_leader, store.pause, store.partition):
        fault()
        client.append("log", "x")
        store.heal()
    assert client.get("log").value == b"xxx"
    code = f"from engine.kv.client import Store; input(); Store({store.cluster!r}).put('z', '')"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE) as program:
        store.kill_program(program.pid, "z")
        program.communicate(b"go")
    assert program.returncode == -9
    assert "Traceback" not in store.logs()
"""
WRITER = """
import os, subprocess
from engine.errors import OutcomeUnknown
from engine.kv.client import Store

subprocess.run(["sh", "-c", "sleep 900 >/dev/null 2>&1 &"])  # an orphan, which must end too
with Store(os.environ["ENGINE_CLUSTER"], timeout=None) as store:
    try:
        while True:
            store.put("key", "value")
    except OutcomeUnknown:
        assert store.get("key").value == b"value"
"""
COUNTER = """
from engine.replicated import command, query

class Counter:
    def __init__(self) -> None:
        self.count = 0

    @command
    def add(self, amount: int) -> int:
        self.count += amount
        return self.count

    @query
    def value(self) -> int:
        return self.count
"""


def test_temporary_store() -> None:
    execute(engine_command(code=TEMPORARY_STORE))


def test_chaos_leaves_out_the_faults_that_need_linux() -> None:
    ran = engine("chaos --evidence run --seconds 8 --replicas 3 --seed 1 --patience 10 --json")
    assert "need Linux, and are left out: power-loss" in ran.err
    assert (faults := json.loads(ran.out)["accidents"])
    assert not faults.keys() & LINUX_FAULTS


def test_chaos_of_a_class() -> None:
    Path("app.py").write_text(COUNTER)
    engine("chaos app.py:Counter --seconds 2 --seed 1 --patience 10")


def test_chaos_of_a_command() -> None:
    engine("chaos --seed 1 --only lost-reply --", sys.executable, "-c", WRITER)


def test_command_ends_with_a_killed_chaos() -> None:
    kill_when(has_started, engine_command("chaos", "--", *SLEEP))


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("chaos --evidence run --only kill,power-loss", 2),
        ("chaos --server -- true {port} {dir}", 2),
        ("crash --dir texts -- true", 5),
    ],
)
def test_tool_that_needs_linux_says_so(words: str, code: int) -> None:
    ran = engine(words, code=code)
    assert "Linux" in ran.out + ran.err


def test_doctor() -> None:
    assert "on darwin" in report("doctor")["checks"]["python"]["found"]
