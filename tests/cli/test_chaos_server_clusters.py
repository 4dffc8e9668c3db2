"""`engine chaos --server FILE.py`: verdicts on etcd and on a small Raft, and mistakes in a file."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import socket
import subprocess
from pathlib import Path
from threading import Event
from typing import Any

import psutil
import pytest
from code_rules import ROOT
from counted_errors import let_errors_take_time
from documented_examples import blocks_of
from raw_redis_client import require_program
from support import (
    IN_CI,
    WATCHDOG,
    CommandResult,
    ci_or_full,
    engine,
    engine_command,
    eventually,
    first_seed,
    in_soak,
    is_running,
    run,
    status_after,
)

from engine.testing.kill_tests.server_chaos.cluster import FileCluster
from engine.testing.kill_tests.server_chaos.faults import KINDS
from engine.testing.kill_tests.server_chaos.runner import ServerRun, ServerSettings
from engine_cmd.instruments.verdicts import EXIT_CODES

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs(
        "engine_cmd.instruments.chaos",
        "engine_cmd.instruments.chaos_server",
        "engine.testing.kill_tests.server_chaos.runner",
    ),
]

ETCD, SESSION, OWN_RAFT = (text for _, text in blocks_of(ROOT / "docs/instruments/clusters.md"))
RAFT = (ROOT / "tests/testing/programs/clusters/small_raft.py").read_text()
CHAOS = "chaos", "--server", "cluster.py", f"--seed={first_seed()}", "--patience=10"
ONE_ROUND, UNTIL_FAILURE = "--seconds=1", "--seconds=86400"
ORDINARY_USER = "unshare", "--user", "--map-user=1000", "--map-group=1000"
"""Starts a program without any rights of root, even if root runs the tests."""
FORBID = 'echo 0 > /proc/sys/user/max_net_namespaces && exec "$@"'
WITHOUT_NAMESPACES = "unshare", "--map-root-user", "sh", "-c", FORBID, "sh"
FRUGAL_ETCD = {
    "ETCD_HEARTBEAT_INTERVAL": "50",
    "ETCD_ELECTION_TIMEOUT": "400",
    "GOMAXPROCS": "1",
    "GOGC": "400",
}
"""Variables that save processor time: the clients go on sending during each election."""
IN_SHARED_FOLDER = """
import os

def command(node):
    return "sleep 100000"

class Client:
    def __init__(self, node):
        self.folder = node.shared_dir

    def get(self, key):
        path = f"{self.folder}/{key}"
        return open(path).read() if os.path.exists(path) else None

    def put(self, key, value):
        with open(f"{self.folder}/{os.getpid()}", "w") as file:
            file.write(value)
        os.rename(file.name, f"{self.folder}/{key}")
"""
"""A file whose client works without its nodes."""
NEEDS_SCHEMA = """
def setup(nodes):
    Client(nodes[0]).put("schema", "1")
    print("setup", end=" ", file=open("hooks", "a"), flush=True)

def check(nodes):
    assert Client(nodes[0]).get("schema") == "1"
    print("check", end=" ", file=open("hooks", "a"), flush=True)

class Client:"""


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    if run([*ORDINARY_USER, "--net", "true"]).code:
        (pytest.fail if IN_CI else pytest.skip)("user namespaces are forbidden")


def chaos(code: str, *flags: str, start: tuple[str, ...] = ORDINARY_USER) -> CommandResult:
    Path("cluster.py").write_text(code)
    return run([*start, *engine_command(*CHAOS, *flags)], timeout=2 * WATCHDOG)


def report_of(verdict: str, code: str, *flags: str, **options: Any) -> dict[str, Any]:
    ran = chaos(code, "--json", *flags, **options)
    report = json.loads(ran.out)
    assert (report.get("verdict"), ran.code) == (verdict, EXIT_CODES[verdict]), ran
    return report


def changed(code: str, old: str, new: str) -> str:
    assert old in code
    return code.replace(old, new)


# --- the examples of the manual ------------------------------------------------------------------


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    require_program("etcd", "etcd-server")
    for name, value in ci_or_full(FRUGAL_ETCD, {}).items():
        monkeypatch.setenv(name, value)


def test_etcd_passes(etcd: None) -> None:
    """Only a soak gives etcd all kinds of faults. In CI, the small Raft gets the others.

    A torn write strikes just before a sync, so it finds unsynced data under any schedule.
    """
    kinds = ci_or_full(["pause", "torn-write"], list(KINDS))
    report = report_of("ok", ETCD, ONE_ROUND, f"--only={','.join(kinds)}", "--evidence=run")
    faults = report["faults"]
    assert ({fault["kind"] for fault in faults}, report["left_out"]) == (set(kinds), None)
    assert {"n1", "n2", "n3"} == {one["nodes"][0] for one in faults if one["kind"] == "pause"}
    assert any(fault["changed_files"] and len(fault["nodes"]) == 3 for fault in faults)
    checked = json.loads(engine("verify", "run/history.jsonl", "--model=register", "--json").out)
    assert checked["verdict"] == "ok"
    assert checked["operations"] == report["writes"] + report["reads"] + report["unknown"]
    rows = [*map(json.loads, Path("run/history.jsonl").read_text().splitlines())]
    assert True in {row["result"] for row in rows if row["op"] == "cas"}
    assert report["unknown"] > 0  # the client has no timeout, and hangs during a fault


def test_etcd_with_serializable_reads_fails_as_the_manual_shows(etcd: None) -> None:
    ran = chaos(changed(ETCD, "serializable=False", "serializable=True"), UNTIL_FAILURE)
    assert ran.code == 1, ran
    found = re.search(r"^failed: .*: (put|cas) (\S+) (\S+) was \w+ .*through n\d", ran.out, re.M)
    assert found, ran.out
    assert re.search(rf" s  client n\d/\d: {found[1]} {found[2]} {found[3]} is ", ran.out)
    assert re.search(rf" s  client n\d/\d: get {found[2]} returns ", ran.out)
    (folder,) = Path().glob("server.chaos-*")
    files = SESSION.partition("evidence in ")[2].splitlines()[0].partition(": ")[2]
    assert f"evidence in {folder}: {files}\n" in ran.out
    assert sorted(os.listdir(folder / "data")) == ["n1", "n2", "n3"]
    assert sum(path.stat().st_blocks for path in folder.rglob("*")) * 512 < 50e6  # of 380 MB


def test_example_for_a_students_raft_finds_a_lost_write(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("raft.py").write_text(RAFT)
    monkeypatch.setenv("RAFT_MISTAKE", "early-reply")
    report = report_of("failed", OWN_RAFT, UNTIL_FAILURE, "--only=partition,pause")
    assert "was acknowledged through n" in report["error"]


# --- a small Raft --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "kinds"),
    [
        ("--nodes=1 --only=pause", 1),
        ("--nodes=3 --only=partition,torn-write", 2),
        pytest.param("--nodes=1", 4, marks=in_soak),
        pytest.param("--nodes=3", 5, marks=in_soak),
        pytest.param("--nodes=5", 5, marks=in_soak),
    ],
)
def test_correct_raft_passes_and_leaves_nothing(flags: str, kinds: int) -> None:
    """Other tests of CI let three nodes pass a pause, a kill and a power loss."""
    report = report_of("ok", RAFT, ONE_ROUND, *flags.split())
    assert len({fault["kind"] for fault in report["faults"]}) == kinds
    assert (report["outages"], os.listdir()) == ([], ["cluster.py"])


@pytest.mark.parametrize(
    ("mistake", "kinds"),
    [
        ("longer-log-vote", "partition"),
        ("no-sync", "power-loss"),
        ("local-read", "partition"),
        pytest.param("any-vote", "partition", marks=in_soak),
        pytest.param("no-previous-term", "partition", marks=in_soak),
        pytest.param("wrong-waiter", "partition", marks=in_soak),
    ],
)
def test_mistake_of_a_raft_is_found(
    mistake: str, kinds: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFT_MISTAKE", mistake)
    report = report_of("failed", RAFT, UNTIL_FAILURE, f"--only={kinds}")
    assert report["violations"] or "exited with code 1" in report["error"]


def test_unsynced_file_of_the_set_up_survives_a_power_loss() -> None:
    start = "    Raft(*sys.argv[1:]).serve()"
    needs_identity = """\
    if not os.path.exists(f"{sys.argv[1]}/log"):
        open(f"{sys.argv[1]}/identity", "wb", 0).write(b"node")
    assert open(f"{sys.argv[1]}/identity").read() == "node"
"""
    report_of("ok", changed(RAFT, start, needs_identity + start), ONE_ROUND, "--only=power-loss")


def test_client_that_resends_is_named() -> None:
    put = '        self.call("put", key, value)\n'
    ran = chaos(
        changed(RAFT, put, f"{put}        time.sleep(0.05)  # as for a timeout\n{put}"),
        UNTIL_FAILURE,
        "--only=pause",
    )
    assert ran.code == 1, ran
    assert "possible cause: if the client or its library sends a write again" in ran.out


def test_node_that_does_not_restart_is_named_with_its_log() -> None:
    refusal = '        if len(self.log) > 1:\n            sys.exit("cannot recover")\n'
    code = changed(RAFT, "        self.file.truncate(size)\n", refusal)
    report = report_of("failed", code, UNTIL_FAILURE, "--only=kill")
    assert re.match(r"node n\d .*after fault \d \(kill of", report["error"])
    assert report["log"] == ["cannot recover"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "kill-9"])
def test_signal_leaves_nothing_of_a_cluster(number: int) -> None:
    Path("cluster.py").write_text(RAFT)
    command = engine_command(*CHAOS, UNTIL_FAILURE, "--only=pause,power-loss")
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as test:
        try:
            folder = Path(test.stderr.readline().partition(", in ")[2].strip())
            assert "pause of n" in test.stderr.readline()
            processes = psutil.Process(test.pid).children(recursive=True)
            assert (len(processes) >= 9, (folder / "n3").is_dir()) == (True, True)
            test.send_signal(number)
            assert test.wait(WATCHDOG) in (status_after(number), -number)
        finally:
            test.kill()
    eventually(lambda: not any(map(is_running, processes)))
    assert (folder.exists(), len(os.listdir())) == (False, 1 + (number == signal.SIGINT))


def test_stopped_test_reports_its_faults_with_the_logs() -> None:
    Path("cluster.py").write_text(RAFT)
    command = engine_command(*CHAOS, UNTIL_FAILURE, "--only=kill", "--json")
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as test:
        try:
            assert any("kill of n" in line for line in test.stderr)
            test.terminate()
            test.terminate()  # as `timeout` does
            report = json.loads(test.communicate(timeout=WATCHDOG)[0])
        finally:
            test.kill()
    assert (report["verdict"], test.returncode) == ("undecided", 128 + signal.SIGTERM)
    assert min(len(report["faults"]), report["writes"]) > 0
    assert {"history.jsonl", "n1.log"} <= set(os.listdir(report["evidence"]))


# --- set-up and check ----------------------------------------------------------------------------


def test_system_that_is_set_up_once_passes_although_it_is_useless_without_its_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    let_errors_take_time(monkeypatch, "no schema")
    code = changed(RAFT, "\nclass Client:", NEEDS_SCHEMA)
    get = '        return self.call("get", key)'
    code = changed(code, get, f'        assert self.call("get", "schema"), "no schema"\n{get}')
    Path("cluster.py").write_text(code)
    with FileCluster("cluster.py", WATCHDOG) as cluster:
        cluster.add_nodes(1, traced=True)
        test = ServerRun(cluster, ServerSettings(1, ["power-loss"], 0, 0, WATCHDOG), Event(), print)
        test.run()
    assert (test.verdict, test.reason) == ("ok", "")
    assert Path("hooks").read_text() == "setup check "


@pytest.mark.parametrize("line", ["assert len(nodes) == 2", "return False"])
def test_users_check_fails_the_test(line: str) -> None:
    code = changed(RAFT, "\nclass Client:", f"\ndef check(nodes):\n    {line}\nclass Client:")
    error = report_of("failed", code, ONE_ROUND, "--nodes=1", "--only=kill")["error"]
    assert re.match(r"check\(nodes\) failed after fault \d+ .*: AssertionError", error)


# --- the network ---------------------------------------------------------------------------------


def test_without_namespaces_the_other_faults_run_and_the_verdict_says_so() -> None:
    flags = ONE_ROUND, "--only=partition,kill"
    report = report_of("undecided", RAFT, *flags, start=WITHOUT_NAMESPACES)
    assert {fault["kind"] for fault in report["faults"]} == {"kill"}
    assert re.match("partitions were not tested.* --only kill tests just those", report["reason"])
    assert "`sudo sysctl user.max_net_namespaces=1000`" in report["reason"]


def test_only_partitions_without_namespaces_are_undecided() -> None:
    report = report_of("undecided", RAFT, "--only=partition", start=WITHOUT_NAMESPACES)
    assert report["error"].startswith("partitions were not tested")


@pytest.mark.parametrize(
    ("start", "host", "message"),
    [
        (ORDINARY_USER, "'127.0.0.1'", "Connection refused"),
        (ORDINARY_USER, "'10.99.200.1'", "unreachable"),
        (WITHOUT_NAMESPACES, "'127.0.0.1'", "where engine has started no server"),
        (WITHOUT_NAMESPACES, "node.host", "where engine has started no server"),
    ],
    ids=["own-loopback", "no-way-out", "other-host", "taken-port"],
)
def test_client_reaches_no_server_of_the_machine(
    start: tuple[str, ...], host: str, message: str
) -> None:
    with socket.create_server(("" if host == "node.host" else "127.0.0.1", 0)) as other:
        connect = f"""
        import socket
        try:
            socket.create_connection(({host}, {other.getsockname()[1]}))
        except OSError as error:
            raise NameError(error.strerror)"""
        code = changed(IN_SHARED_FOLDER, "\n        self.folder = node.shared_dir", connect)
        ran = chaos(code, start=start)
        assert not select.select([other], [], [], 0)[0]
    assert (ran.code, message in ran.err) == (2, True), ran


# --- no verdict ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kinds", "reason"),
    [("pause", "put succeeds while all nodes are down"), ("partition", "no packet passed")],
)
def test_faults_that_meet_no_request_are_undecided(kinds: str, reason: str) -> None:
    error = report_of("undecided", IN_SHARED_FOLDER, ONE_ROUND, f"--only={kinds}")["error"]
    assert error.startswith(("no fault has met a request", "partitions were not tested"))
    assert reason in error


def test_cluster_that_needs_all_its_nodes_is_undecided() -> None:
    code = changed(RAFT, "len(hosts) // 2 + 1", "len(hosts)")
    report = report_of("undecided", code, ONE_ROUND, "--only=kill", "--fault-seconds=0.2")
    assert "the majority of the nodes wrote nothing" in report["error"]


def test_cas_that_always_raises_is_undecided() -> None:
    code = changed(RAFT, 'self.call("cas", key, old, new)', "{}[key]")
    error = report_of("undecided", code, ONE_ROUND, "--only=pause")["error"]
    assert re.match(r"no cas has returned.*KeyError.*\(cluster.py:\d+\)", error)


def test_data_outside_of_the_nodes_folders_is_undecided() -> None:
    code = changed(RAFT, '"{folder}/log"', '"{folder}.log"')
    report = report_of("undecided", code, ONE_ROUND, "--only=power-loss")
    assert report["error"].endswith("pass it node.dir")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("def command(node):", "def command(node)", r"SyntaxError: .* \(cluster.py:4\)"),
        ("import os", "import no_library", r"No module named 'no_library' \(cluster.py:2\)"),
        ("import os", "raise SystemExit(3)", r"cannot be loaded: SystemExit: 3"),
        ("def command", "def start", r"needs `def command\(node\)`"),
        ("Client:", "Store:", "needs a class Client with"),
        ("(self, node)", "(self)", "needs a class Client with"),
        ("def put(self, key, value)", "def put(self, key)", r"`def put\(self, key, value\)` in"),
        ("def get", "async def get", "has `async def get`: write a plain function"),
        ('"sleep 100000"', "None", r"command\(node\) of cluster.py returned None"),
        ('"sleep 100000"', "node.ip", r"a node has no ip, but number, name, .*cluster.py:5"),
        ('"sleep 100000"', '["no-server"]', "'no-server', the program of n1 .* is not an exec"),
        ("import os", "def setup(node): pass", r"write exactly `def setup\(nodes\)`, or rename it"),
        ("import os", "def setup(nodes): nod", r"function setup .* mistake: NameError"),
        ("node.shared_dir", "nod.shared_dir", r"NameError: .* \(cluster.py:9\)"),
        ("os.rename", "os.renamed", r"has a mistake: AttributeError: .* \(cluster.py:18\)"),
        ("else None", "else {}", "get returned {} instead of a text, bytes or None"),
        ("else None", "else ''", "for a key that was never written: return None"),
        ("return open(path)", "open(path)", "None for all keys that were just written"),
        ("    def get", "    def cas(self, *_): pass\n    def get", "cas returned None instead"),
    ],
)
def test_mistake_in_the_file_gets_one_sentence(old: str, new: str, message: str) -> None:
    code = changed(IN_SHARED_FOLDER, old, new)
    ran = chaos(code, UNTIL_FAILURE, "--only=pause", start=())
    (line,) = (one for one in ran.err.splitlines() if not re.match(r"seed | *[\d.]+ s |$", one))
    assert re.search(message, line), line
    assert (ran.code not in EXIT_CODES.values(), os.listdir()) == (True, ["cluster.py"])
    assert ran.code != 70


def test_cluster_that_does_not_start_leaves_its_logs() -> None:
    code = changed(IN_SHARED_FOLDER, '"sleep 100000"', '"echo bad flag; exit 3"')
    ran = chaos(changed(code, "self.folder = node.shared_dir", "raise ConnectionError"))
    node = re.search(r"Node (n\d) exited with code 3 before any fault", ran.err)[1]
    (folder,) = Path().glob("server.chaos-*")
    assert (ran.code, "bad flag" in (folder / f"{node}.log").read_text()) == (2, True)


def test_file_named_like_its_library_imports_that_library() -> None:
    Path("files").mkdir()
    Path("files/csv.py").write_text("import csv\nraise NameError(csv.reader.__name__)")
    assert "NameError: reader" in engine("chaos", "--server", "files/csv.py").err
