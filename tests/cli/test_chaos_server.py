"""`engine chaos --server`: verdicts on Redis and on servers with planted bugs, and a run's end."""

from __future__ import annotations

import json
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path
from random import Random
from threading import Event
from typing import Any

import psutil
import pytest
from counted_errors import let_errors_take_time
from raw_redis_client import require_program
from support import (
    WATCHDOG,
    CommandResult,
    engine,
    engine_command,
    eventually,
    first_seed,
    in_soak,
    is_running,
    run,
    status_after,
)

from engine.testing.chaos.power_loss.journal import WRITE
from engine.testing.crash.contents import Contents
from engine.testing.crash.folders import read_tree
from engine.testing.crash.replay import Replay
from engine.testing.crash.tree import ROOT, FileOperation
from engine.testing.kill_tests.server_chaos.cluster import RedisServer
from engine.testing.kill_tests.server_chaos.disk import _torn_state
from engine.testing.kill_tests.server_chaos.evidence import save_evidence
from engine.testing.kill_tests.server_chaos.faults import KINDS, FaultEvent
from engine.testing.kill_tests.server_chaos.runner import ServerRun, ServerSettings
from engine_cmd import main as program

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs(
        "engine_cmd.instruments.chaos",
        "engine_cmd.instruments.chaos_server",
        "engine.testing.kill_tests.server_chaos.runner",
    ),
]

SERVER = sys.executable, "-S", str(Path(__file__).parents[1] / "testing/programs/resp_server.py")
CHAOS = "chaos", "--server", f"--seed={first_seed()}", "--fault-seconds=0.1", "--patience=10"
ONE_ROUND, UNTIL_FAILURE = "--seconds=1", "--seconds=86400"
SYNC_BY_AIO = """
import ctypes, os, platform, struct
call, word = ctypes.CDLL(None).syscall, ctypes.c_long
setup, submit = (206, 209) if platform.machine() == "x86_64" else (0, 2)
call(word(setup), word(1), ctypes.byref(context := word()))
file = os.open(f"{os.environ['ENGINE_SERVER_DIR']}/log", os.O_RDWR | os.O_CREAT)
call(word(submit), context, word(1), (ctypes.c_char_p * 1)(struct.pack("16xH2xI40x", 2, file)))
"""
NOT_TORN = "--only=pause,kill,power-loss"


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def chaos(*arguments: str) -> CommandResult:
    return engine(*CHAOS, *arguments)


def report_of(verdict: str, *arguments: str) -> dict[str, Any]:
    ran = chaos("--json", *arguments)
    report = json.loads(ran.out)
    code = {"ok": 0, "failed": 1, "undecided": 5}[verdict]
    assert (report.get("verdict"), ran.code) == (verdict, code), (report["error"], ran)
    return report


def redis(policy: str) -> list[str]:
    options = "--bind 127.0.0.1 --port {port} --dir {dir} --appendonly yes --appendfsync"
    return ["--", require_program("redis-server"), *options.split(), policy]


# --- Redis ---------------------------------------------------------------------------------------


def test_redis_with_always_passes_without_torn_writes() -> None:
    report = report_of("ok", ONE_ROUND, NOT_TORN, "--evidence=run", *redis("always"))
    assert {fault["kind"] for fault in report["faults"]} == {"pause", "kill", "power-loss"}
    assert any(fault["changed_files"] for fault in report["faults"])
    checked = json.loads(engine("verify", "run/history.jsonl", "--model=register", "--json").out)
    assert checked["verdict"] == "ok"
    assert checked["operations"] == report["writes"] + report["reads"] + report["unknown"]
    assert min(report["writes"], report["reads"]) > 200


def test_redis_with_always_fails_after_a_torn_write() -> None:
    report = report_of("failed", UNTIL_FAILURE, "--only=torn-write", *redis("always"))
    assert re.search("did not start again|damaged value|lost write", report["error"])


def test_redis_with_everysec_loses_writes_in_a_power_loss() -> None:
    report = report_of("failed", UNTIL_FAILURE, "--only=power-loss", *redis("everysec"))
    assert report["violations"][0]["kind"] == "lost write"


# --- small servers -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "kinds"),
    [
        (["--only=torn-write"], {"torn-write"}),  # Redis passes the other kinds
        pytest.param([], set(KINDS) - {"partition", "terminate"}, marks=in_soak),
    ],
    ids=["torn-write", "all-faults"],
)
def test_correct_server_passes_and_leaves_nothing(flags: list[str], kinds: set[str]) -> None:
    report = report_of("ok", ONE_ROUND, *flags, "--", *SERVER)
    assert {fault["kind"] for fault in report["faults"]} == kinds
    assert (report["dir"], report["error"], os.listdir()) == (None, None, [])


@pytest.mark.parametrize(
    ("variants", "kinds"),
    [
        ("no-sync daemon one-connection", "pause,kill"),
        pytest.param("daemon", "power-loss", marks=in_soak),
    ],
)
def test_unusual_server_passes(variants: str, kinds: str) -> None:
    report_of("ok", ONE_ROUND, f"--only={kinds}", "--", *SERVER, *variants.split())


@pytest.mark.parametrize(
    ("bug", "kinds", "error"),
    [
        ("caches", "pause", "stale read|wrong order"),
        ("exits", "kill", "the server exited with code 3 before any fault"),
        ("no-flush", "kill", r"lost write: .* after fault \d+ \(kill under load\)"),
        ("no-folder-sync", "power-loss", "lost write"),
        ("recovers-in-place", "kill,power-loss", "lost write"),
        ("no-checksum", "torn-write", "damaged value|lost write"),
        ("compacts-in-place", "kill,power-loss", "lost write"),
        pytest.param("renames-unsynced", "power-loss", "lost write", marks=in_soak),
    ],
)
def test_planted_bug_is_found(bug: str, kinds: str, error: str) -> None:
    report = report_of("failed", UNTIL_FAILURE, f"--only={kinds}", "--", *SERVER, bug)
    assert re.match(error, report["error"])


def test_log_that_checks_only_the_ends_of_its_records_gives_a_damaged_value() -> None:
    report = report_of("failed", UNTIL_FAILURE, "--only=torn-write", "--", *SERVER, "checks-ends")
    assert re.match("damaged value", report["error"])


def test_torn_write_often_loses_only_the_middle_of_a_record(tmp_path: Path) -> None:
    record, without_middle = b"x" * 1536, b"x" * 512 + bytes(512) + b"x" * 512
    (log := tmp_path / "log").touch()
    tree = read_tree(str(tmp_path))
    node = tree.entries[ROOT][log.name]
    write = FileOperation(
        "write", node, "log", "", [(WRITE, node, (0, Contents.of(record)))], (0, 0)
    )
    replay = Replay(tree, [write])
    replay.advance(1)
    states = [bytes(_torn_state(replay, Random(seed))["log"][2]) for seed in range(100)]
    assert 40 < states.count(without_middle) < 90


def test_lost_write_is_explained_and_saved() -> None:
    ran = chaos(UNTIL_FAILURE, "--only=power-loss", "--", *SERVER, "no-sync")
    lost = re.search(r'failed: lost write: SET (\S+) "(v\d+)" was .* \(power-loss', ran.out)
    assert (ran.code, bool(lost)) == (1, True), ran
    assert "does not survive the loss of data of log, which was not synced (ext4" in ran.out
    (folder,) = Path().iterdir()
    assert f"evidence in {folder}: data, history.html, history.jsonl, server.log" in ran.out
    assert all(word in (folder / "history.html").read_text() for word in lost.groups())
    checked = engine("verify", folder / "history.jsonl", "--model=register")
    assert (checked.code, lost[1] in checked.out) == (1, True)
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])  # for `engine`
    again = run(shlex.split(ran.out.partition("repeat it: ")[2]), env=os.environ | {"PATH": path})
    assert (again.code, "lost write" in again.out) == (1, True)


def test_server_that_does_not_start_again_shows_its_log() -> None:
    ran = chaos(UNTIL_FAILURE, "--only=torn-write", "--", *SERVER, "refuses-torn-end")
    assert ran.code == 1
    assert re.search(r"failed: the server did not start again after fault \d+ \(torn", ran.out)
    assert "the end of its log:\n  the log is damaged\nlikely" in ran.out
    assert "--only without torn-write goes on" in ran.out


def test_lost_name_is_called_so_and_the_milder_model_goes_past_it() -> None:
    server = "--only=power-loss", "--", *SERVER, "no-folder-sync"
    report = report_of("failed", UNTIL_FAILURE, *server)
    assert re.search("loss of the names? log.*--keep-names", report["cause"])
    assert "keeps all names" in report_of("ok", ONE_ROUND, "--keep-names", *server)["reason"]


@pytest.mark.parametrize(("variants", "verdict"), [([], "failed"), (["once"], "undecided")])
def test_server_that_only_errs_is_failed_unless_a_restart_cures_it(
    variants: list[str], verdict: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    let_errors_take_time(monkeypatch, "damaged")
    with RedisServer([*SERVER, "errors", *variants], traced=False) as server:
        test = ServerRun(server, ServerSettings(1, ["kill"], 0, 0, WATCHDOG), Event(), print)
        test.run()
    assert (test.verdict, "after fault 1 (kill" in test.reason) == (verdict, True)
    assert test.reason.startswith("does not recover: ") == (verdict == "failed")
    assert test.reason.endswith("the last error was ERR the index is damaged")


def test_server_with_unseen_syncs_gets_only_the_other_faults() -> None:
    code = f"{SYNC_BY_AIO}\nimport runpy; runpy.run_path({SERVER[-1]!r}, run_name='__main__')"
    ran = chaos(ONE_ROUND, "--only=kill,power-loss", "--", sys.executable, "-c", code, "no-sync")
    assert (ran.code, re.search(r"(?m)^faults   \d+ kill$", ran.out) is not None) == (5, True), ran
    assert ran.err.index("power losses were not tested") < ran.err.index("1  kill")
    assert "--only kill tests just those" in ran.out


# --- no verdict ----------------------------------------------------------------------------------


def test_data_outside_of_the_folder_is_undecided() -> None:
    arguments = "--only=power-loss", "--", *SERVER, "elsewhere", "no-sync"
    assert "pass it {dir}" in report_of("undecided", ONE_ROUND, *arguments)["error"]


def test_change_that_was_not_recorded_is_undecided() -> None:
    settings = ServerSettings(1, ["power-loss"], 0, 0, WATCHDOG)
    with RedisServer(SERVER, traced=True) as server:
        test = ServerRun(
            server, settings, Event(), lambda _: Path(server.folder, "data/new").touch()
        )
        test.run()
    assert (test.verdict, "differs from the recording" in test.reason) == ("undecided", True)


def run_briefly(server: RedisServer) -> ServerRun:
    test = ServerRun(server, ServerSettings(1, ["kill"], 0, 0, 0.5), Event(), print)
    test.run()
    return test


def test_server_that_refuses_all_writes_is_undecided() -> None:
    with RedisServer([*SERVER, "read-only"], traced=False) as server:
        test = run_briefly(server)
    assert (test.verdict, test.faults) == ("undecided", [])


def test_server_that_hangs_in_its_recovery_is_undecided_and_leaves_its_data() -> None:
    def lose_patience(_: FaultEvent) -> None:
        test.nodes.timeout = 0.1

    script = f"[ -e {{dir}}/log ] && exec sleep 100000; exec {shlex.join(SERVER)}"
    with RedisServer(["sh", "-c", script], traced=False) as server:
        test = ServerRun(
            server, ServerSettings(1, ["kill"], 0, 0, WATCHDOG), Event(), lose_patience
        )
        test.run()
        save_evidence(".", test)
    assert (test.verdict, "after fault 1 (kill" in test.reason) == ("undecided", True)
    assert os.listdir("data") == ["log"]


@pytest.mark.parametrize("command", [("sleep", "1000"), SERVER], ids=["waits", "exits"])
def test_port_of_another_process_gets_no_connection(command: tuple[str, ...]) -> None:
    with (
        RedisServer(command, traced=False) as server,
        socket.create_server(("127.0.0.1", server.port)) as other,
    ):
        test = run_briefly(server)
        assert not select.select([other], [], [], 0)[0]
    assert (test.verdict, "engine did not start" in test.reason) == ("undecided", True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "--server needs a command"),
        (["redis-server"], "the server's command follows --"),
        (["--replicas=3", "--", "true"], "--replicas is only valid in"),
        (["--nodes=3", "--", "true"], "a command is one node"),
        (["--only=partition", "--", "true"], "A partition needs several nodes"),
        (["missing.py"], "There is no file missing.py"),
        (["--only=split", "--", "true"], "'split' is no fault for a server: use pause, terminate,"),
        (["--", "no-such-server"], "is not an executable file"),
        (["--evidence=..", "--", "true"], "is not empty"),
    ],
)
def test_wrong_argument_gets_one_sentence(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert program.run([*CHAOS, *arguments]) not in (0, 1, 5, 70)
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize(
    ("file", "kinds"),
    [([], "pause terminate kill power-loss torn-write"), (["cluster.py"], " ".join(KINDS))],
)
def test_list_has_only_the_faults_that_can_be_chosen(
    file: list[str], kinds: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert program.run([*CHAOS, *file, "--list"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == kinds.split()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (
            ("sh", "-c", r"printf 'bad\033option'; exit 4"),
            r"bad\\x1boption\n.*\n.*exited with code 4",
        ),
        ((*SERVER, "no-resp"), "answered SET with b'OK"),
    ],
    ids=["exits", "no-resp"],
)
def test_command_that_never_serves_is_refused(command: tuple[str, ...], message: str) -> None:
    ran = chaos("--", *command)
    assert (ran.code, bool(re.search(message, ran.err))) == (2, True), ran
    (folder,) = Path().iterdir()
    assert (f"logs are in {folder}" in ran.err, (folder / "server.log").exists()) == (True, True)


# --- processes -----------------------------------------------------------------------------------


@pytest.mark.parametrize("traced", [False, True])
def test_pause_stops_the_server(traced: bool) -> None:
    def on_fault(fault: FaultEvent) -> None:
        (process,) = (
            one
            for one in psutil.Process().children(recursive=True)
            if one.as_dict(["cmdline"])["cmdline"] == list(SERVER)
        )
        eventually(lambda: "stop" in process.status())

    with RedisServer(SERVER, traced=traced) as server:
        test = ServerRun(server, ServerSettings(1, ["pause"], 0, 0, WATCHDOG), Event(), on_fault)
        test.run()
    assert (test.verdict, len(test.faults)) == ("ok", 2)


@pytest.mark.parametrize("kinds", ["pause", "pause,power-loss"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "kill-9"])
def test_signal_leaves_nothing_of_a_paused_daemon(number: int, kinds: str) -> None:
    flags = UNTIL_FAILURE, f"--only={kinds}", "--fault-seconds=600"
    command = engine_command(*CHAOS, *flags, "--", *SERVER, "daemon")
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as test:
        try:
            folder = Path(test.stderr.readline().partition(", in ")[2].strip())
            assert "pause" in test.stderr.readline()
            processes = psutil.Process(test.pid).children(recursive=True)
            assert (len(processes) >= 3, folder.is_dir()) == (True, True)
            test.send_signal(number)
            assert test.wait(WATCHDOG) in (status_after(number), -number)
        finally:
            test.kill()
    eventually(lambda: not any(map(is_running, processes)))
    assert (folder.parent.exists(), len(os.listdir())) == (False, number == signal.SIGINT)
