"""`engine chaos --server` with jobs: workers on a queue, sets, and the pytest fixture."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from code_rules import ROOT
from counted_errors import let_events_take_time
from documented_examples import blocks_of
from raw_redis_client import require_program
from redis_packages import interpreter
from support import WATCHDOG, CommandResult, engine, engine_command, first_seed, in_soak, run

from engine.testing.kill_tests.server_chaos.cluster import FileCluster
from engine.testing.kill_tests.server_chaos.jobs import Jobs
from engine.testing.kill_tests.server_chaos.runner import ServerRun, ServerSettings
from engine_cmd.instruments.verdicts import EXIT_CODES

pytestmark = pytest.mark.processes

CELERY, SESSION, LATE_ACKS, WITH_BROKER, FIXTURE = (
    text for _, text in blocks_of(ROOT / "docs/instruments/workers.md")
)
QUEUE = (ROOT / "tests/testing/programs/clusters/small_queue.py").read_text()
CHAOS = "chaos", "--server", "workers.py", f"--seed={first_seed()}", "--patience=10"
ONE_ROUND, UNTIL_FAILURE = "--seconds=1", "--seconds=86400"
BRIEF = "--fault-seconds=0.2", "--wait=2"
SET = """
import redis

def command(node):
    options = "--protected-mode no --appendonly yes --appendfsync always".split()
    return ["redis-server", "--bind", node.host, "--port", node.port, "--dir", node.dir, *options]

class Client:
    def __init__(self, node):
        self.db = redis.Redis(node.host, node.port, retry=None)

    def submit(self, job):
        self.db.sadd("set", job)

    def finished(self):
        return self.db.smembers("set")
"""


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    require_program("redis-server")


def chaos(code: str, *flags: str) -> CommandResult:
    Path("workers.py").write_text(code)
    return run(engine_command(*CHAOS, *flags), timeout=2 * WATCHDOG)


def report_of(verdict: str, code: str, *flags: str) -> dict[str, Any]:
    ran = chaos(code, "--json", *flags)
    report = json.loads(ran.out)
    assert (report.get("verdict"), ran.code) == (verdict, EXIT_CODES[verdict]), ran
    return report


def changed(code: str, old: str, new: str) -> str:
    assert old in code
    return code.replace(old, new)


def test_correct_workers_pass_each_fault_alone_and_together() -> None:
    report = report_of("ok", QUEUE, ONE_ROUND, "--fault-seconds=0.2", "--evidence=run")
    assert {(fault["kind"], *fault["nodes"]) for fault in report["faults"]} == {
        (kind, *nodes)
        for kind in ("partition", "pause", "terminate", "kill")
        for nodes in (["worker1"], ["worker2"], ["worker1", "worker2"])
    }
    rows = [*map(json.loads, Path("run/jobs.jsonl").read_text().splitlines())]
    assert sum(row["accepted"] and row["runs"] > 0 for row in rows) == report["accepted"] > 50


@pytest.mark.parametrize(
    ("mistake", "kind", "cause"),
    [("early-ack", "kill", "acknowledged before"), ("drops-on-sigterm", "terminate", "SIGTERM")],
)
def test_lost_jobs_are_named_with_their_fault(
    mistake: str, kind: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUEUE_MISTAKE", mistake)
    code = changed(QUEUE, 'db.rpush("finished", job)', 'db.rpush("finished", job); print(job)')
    report = report_of("failed", code, UNTIL_FAILURE, *BRIEF, f"--only={kind}")
    assert report["lost"]
    assert {report["faults"][one["fault"] - 1]["kind"] for one in report["lost"]} == {kind}
    assert (cause in report["cause"], report["waited"] >= 2) == (True, True)
    logs = "".join(log.read_text() for log in Path(report["evidence"]).glob("worker?.log"))
    assert logs.count("-job") > 10
    assert any(f"{one['job']}'" not in logs for one in report["lost"])


def test_jobs_that_run_twice_are_counted_and_no_failure() -> None:
    code = changed(QUEUE, 'db.rpush("queue", job)', 'db.rpush("queue", job, job)')
    code += "\ndef check(nodes): assert Client(nodes[0]).finished()"
    report = report_of("ok", code, ONE_ROUND, "--only=kill")
    assert report["repeated"] > report["accepted"] / 2


@pytest.mark.parametrize(("saves", "verdict"), [("yes", "ok"), ("no", "failed")])
def test_broker_is_hit_if_the_file_allows_it(saves: str, verdict: str) -> None:
    code = changed(QUEUE, '"yes"', f'"{saves}"')
    flags = BRIEF if verdict == "failed" else ()
    report = report_of(verdict, WITH_BROKER + code, ONE_ROUND, *flags, "--only=kill")
    assert report["faults"][0]["nodes"] == ["broker"]
    assert report["exits"] > 0  # the workers end when they lose their broker
    assert verdict == "ok" or (report["lost"][0]["fault"], "broker" in report["cause"]) == (1, True)


def test_jobs_that_return_only_at_a_later_start_are_not_lost() -> None:
    """These workers put their jobs back only if SIGTERM has ended them."""
    code = changed(QUEUE, "lambda *_: sys.exit()", 'lambda *_: sys.exit(open(name, "w").close())')
    code = changed(code, "while db.lmove(", "while os.path.exists(name) and db.lmove(")
    code = changed(code, "    while True:", '    os.system(f"rm -f {name}")\n    while True:')
    code = changed(code, "db.delete(name)", "db.lrem(name, 1, job)")
    report = report_of("ok", code, ONE_ROUND, "--only=terminate,kill", "--wait=20")
    assert (report["restarts"] > 0, report["waited"] >= 5) == (True, True)


def test_jobs_that_may_have_finished_unseen_are_not_called_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("QUEUE_MISTAKE", "early-ack")
    code = changed(QUEUE, '"finished", 0, -1', '"finished", -20, -1')
    code = changed(code, "JOB_SECONDS = 0.05", "JOB_SECONDS = 0.1")
    error = report_of("undecided", code, UNTIL_FAILURE, *BRIEF, "--only=kill")["error"]
    assert "finished() drops jobs" in error


@pytest.mark.parametrize(
    ("action", "error"),
    [
        ('name == "worker2" and sys.exit(3)', r"worker2 did not start again after .* worker2"),
        ("open(f'{name}.hangs', 'w') and time.sleep(86400)", "the workers finish no job any more"),
    ],
    ids=["exits", "hangs"],
)
def test_worker_that_trips_over_its_old_file_is_failed(
    action: str, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = f"    os.path.exists(name) and ({action})\n    open(name, 'w').close()\n"
    code = changed(QUEUE, "    while True:\n", f"{start}    while True:\n")
    Path("workers.py").write_text(code)
    signs, record_listing = [], Jobs.record_listing

    def count_listing(*arguments: Any) -> None:
        record_listing(*arguments)
        signs.extend([arguments] * (len(list(Path().glob("*.hangs"))) == 2))

    monkeypatch.setattr(Jobs, "record_listing", count_listing)
    with FileCluster("workers.py", WATCHDOG) as cluster:
        cluster.add_nodes(3, traced=False)
        settings = ServerSettings(1, ["kill"], 86400, 0, WATCHDOG, wait=1)
        test = ServerRun(cluster, settings, Event(), lambda _: None)
        let_events_take_time(monkeypatch, signs if "sleep" in action else test.nodes.exits)
        test.run()
    assert (test.verdict, bool(re.search(error, test.reason))) == ("failed", True), test.reason


def test_jobs_that_need_no_worker_are_undecided() -> None:
    code = changed(QUEUE, 'db.rpush("queue", job)', 'db.rpush("finished", job)')
    error = report_of("undecided", code, ONE_ROUND, "--only=kill")["error"]
    assert error.startswith("no fault of the kind kill has met an unfinished job")


def test_stopped_test_names_the_missing_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUEUE_MISTAKE", "early-ack")
    Path("workers.py").write_text(QUEUE)
    command = engine_command(*CHAOS, UNTIL_FAILURE, "--only=kill")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as test:
        try:
            assert any(b"waiting up to 450 s" in line for line in test.stderr)
            test.terminate()
            out = test.communicate(timeout=WATCHDOG)[0].decode()
        finally:
            test.kill()
    assert test.returncode == 128 + signal.SIGTERM
    assert re.search(r"(?s)\nmissing +\d+ .*: kill of worker.*\nundecided: .*worker1.log", out)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"worker": 2', '"workers": 2', 'give the number of nodes for "worker"'),
        ('"worker": 2', '"worker": 7', "at most 7"),
        ("JOB_SECONDS =", "FAULTY_ROLES = 'broker'; JOB_SECONDS =", "list some of the roles"),
        (
            "JOB_SECONDS =",
            "FAULTY_ROLE = []; JOB_SECONDS =",
            "has FAULTY_ROLE, but no FAULTY_ROLES",
        ),
        ("ROLES =", "roles =", "has roles, but no ROLES"),
        ("def finished(self)", "def done(self)", r"needs `def finished\(self\)`"),
        ("def submit(self, job)", "def submit(self)", r"needs `def submit\(self, job\)`"),
        ('lrange("finished", 0, -1)', 'hgetall("finished")', "returned {} instead of a list"),
        ('lrange("finished", 0, -1)', 'llen("finished")', r"returned \d instead of a list"),
    ],
)
def test_mistake_in_the_file_gets_one_sentence(old: str, new: str, message: str) -> None:
    ran = chaos(changed(QUEUE, old, new))
    (line,) = (one for one in ran.err.splitlines() if not one.startswith("seed "))
    assert (ran.code, bool(re.search(message, line))) == (2, True), line


def test_nodes_cannot_be_given_beside_roles() -> None:
    Path("workers.py").write_text(QUEUE)
    assert "leave out --nodes" in engine(*CHAOS, "--nodes=3").err


def test_item_is_missing_until_all_nodes_list_it_and_again_if_it_vanishes() -> None:
    jobs = Jobs("", ["n1", "n2"], has_workers=False)
    jobs.accept(job := jobs.new_job(0))
    jobs.record_listing("n1", [job, job, "other"], 1)
    jobs.blame(1)
    jobs.blame(2)
    assert (jobs.by_fault(), jobs.runs(job)) == ({1: [job]}, 2)
    jobs.record_listing("n2", [job], 2)
    assert not jobs.missing
    jobs.record_listing("n1", [], 3)
    jobs.blame(3)
    assert jobs.by_fault() == {3: [job]}


@pytest.mark.parametrize(("syncs", "verdict"), [("always", "ok"), ("no", "failed")])
def test_set_must_keep_its_items_in_a_power_loss(syncs: str, verdict: str) -> None:
    flags = (UNTIL_FAILURE, *BRIEF) if verdict == "failed" else (ONE_ROUND,)
    report = report_of(
        verdict, SET.replace("always", syncs), "--nodes=1", "--only=power-loss", *flags
    )
    assert verdict == "ok" or "which was not synced" in report["cause"]


# --- the examples of the manual ------------------------------------------------------------------


@pytest.fixture
def celery(monkeypatch: pytest.MonkeyPatch) -> None:
    packages = interpreter(".py")[1]["PYTHONPATH"]
    Path("celery").write_text(f'#!/bin/sh\nexec {sys.executable} -m celery "$@"')
    os.chmod("celery", 0o755)
    monkeypatch.setenv("PYTHONPATH", packages, prepend=os.pathsep)
    monkeypatch.setenv("PATH", os.getcwd(), prepend=os.pathsep)


def test_celery_with_its_defaults_fails_as_the_manual_shows(celery: None) -> None:
    ran = chaos(CELERY, UNTIL_FAILURE, *BRIEF, "--only=kill")
    assert ran.code == 1, ran
    for line in SESSION.splitlines():
        if line.startswith(("likely", "lost", "failed", "evidence")):
            words = (r"\S+" if re.search(r"\d", one) else re.escape(one) for one in line.split())
            assert re.search(" +".join(words), ran.out.replace(", worker2 under", " under")), line


@in_soak
def test_celery_with_late_acknowledgements_passes(celery: None) -> None:
    report_of("ok", changed(CELERY, "\n\n@app", f"{LATE_ACKS}\n\n@app"), ONE_ROUND, "--wait=120")


@pytest.mark.parametrize("mistake", ["", "early-ack"])
def test_fixture_runs_a_file_beside_the_test_and_shows_the_story(mistake: str) -> None:
    os.mkdir("tests")
    Path("tests/workers.py").write_text(QUEUE)
    options = "seconds=86400, wait=2" if mistake else "seconds=1"
    Path("tests/test_user.py").write_text(changed(FIXTURE, "seconds=1", f"{options}, patience=10"))
    command = [sys.executable, "-m", "pytest", "-p", "engine_cmd.pytest_plugin", "-W", "error"]
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "QUEUE_MISTAKE": mistake}
    ran = run(command, env=os.environ | variables, timeout=2 * WATCHDOG)
    assert (ran.code, list(Path().glob("server.chaos-*"))) == (bool(mistake), []), ran
    story = r"job\d+ is accepted\n(.*\n)*.* s  fault \d+: \w+ of worker(.*\n)*failed: lost job"
    assert bool(re.search(story, ran.out)) == bool(mistake)
