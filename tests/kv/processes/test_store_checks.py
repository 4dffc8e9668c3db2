"""The fixtures of stores report a planted crash or divergence, even if the test fails too."""

from __future__ import annotations

import os
import signal
from contextlib import nullcontext

import pytest
from harness import programs
from kv.processes.test_cluster_file_replicas import Cluster as Hosts
from kv.processes.test_cluster_file_replicas import free_address
from kv.processes.test_quarantine import DIVERGES_AT, break_replica
from kv.running_cluster import cluster
from playground.running_playground import RunningPlayground, playgrounds
from store_checks import check_logs, statuses_of, stopped_and_checked
from support import WATCHDOG, engine, eventually

from engine.kv.client import Store

pytestmark = pytest.mark.processes


def crash_supervised_leader(folder, then):
    with cluster(folder) as made:
        leader = made.leader()
        made.wait_until_restarted(leader, made.kill(leader, signal.SIGSEGV))
        then()


def crash_detached_leader(folder, then):
    with stopped_and_checked(folder) as path:
        assert engine("kv", "up", "--dir", path, "--replicas", 1, "--detach").code == 0
        os.kill(pid := statuses_of(path)[1].pid, signal.SIGSEGV)
        eventually(lambda: any(one.pid != pid for one in statuses_of(path).values()))
        then()


def crash_leader_on_a_host(folder, then):
    with Hosts(folder) as hosts:
        assert engine("kv", "init", hosts.folder, "--hosts", free_address()).code == 0
        hosts.start_from_new_copy(1)
        hosts.kv("put", "k", "v")
        hosts.processes[1].send_signal(signal.SIGSEGV)
        hosts.processes[1].wait()
        then()


def crash_program(folder, then):
    assert engine("raft", "init", folder / "a").code == 0
    with programs(folder) as start:
        replica = start("kv", "serve", "--dir", folder / "a", "--json")
        eventually(replica.stdout)
        replica.process.send_signal(signal.SIGSEGV)
        replica.wait()
        then()


def crash_leader_of_a_playground(folder, then):
    with playgrounds(folder) as start:
        playground = RunningPlayground(start("playground", "--json"))
        store = playground.wait_for(lambda status: status["store"]["leader"], "a leader")["store"]
        os.kill(store["replicas"][store["leader"] - 1]["pid"], signal.SIGSEGV)
        eventually(lambda: "ended with" in playground.program.stderr())
        playground.check_end(playground.program.process.terminate)
        then()


def test_crash_that_a_restart_has_hidden_fails_a_test_that_passes(tmp_path):
    with pytest.raises(AssertionError, match="signal 11"):
        crash_supervised_leader(tmp_path, lambda: None)


@pytest.mark.parametrize(
    "scenario",
    [
        crash_supervised_leader,
        crash_detached_leader,
        crash_leader_on_a_host,
        crash_program,
        crash_leader_of_a_playground,
    ],
)
def test_crash_is_reported_together_with_the_error_of_the_test(scenario, tmp_path):
    with pytest.raises(AssertionError, match=r"Segmentation fault|signal 11|code -11") as raised:
        scenario(tmp_path, lambda: 1 / 0)
    assert isinstance(raised.value.__context__, ZeroDivisionError)


def test_divergence_is_found_although_the_test_has_left_a_replica_stopped(tmp_path, monkeypatch):
    def diverge():
        with cluster(tmp_path) as made, Store(made.dir, timeout=WATCHDOG) as store:
            for _ in range(2 * DIVERGES_AT):
                store.put("k", "v")
            eventually(lambda: len({one.applied for one in made.statuses().values()}) == 1)
            os.kill(made.pids()[2], signal.SIGSTOP)
            raise KeyError

    break_replica(monkeypatch, tmp_path, 2)
    with pytest.raises(AssertionError, match="digests differ"):
        diverge()


@pytest.mark.parametrize(
    ("line", "is_failure"),
    [
        ("Traceback (most recent call last):", True),
        ("engine: ERROR replica 2 ended with code 1: no space", True),
        ("engine: ERROR replica 2 ended with signal 6", True),
        ("engine: s/2 is in quarantine: the state after entry 1024 differs", True),
        ("engine: ERROR replica 2 ended with signal 9", False),
        ("engine: WARNING replica 2 ended with code 0", False),
    ],
)
def test_log_lines_of_failures(line, is_failure, tmp_path):
    (tmp_path / "1.log").write_text(f"engine: INFO started\n{line}\n")
    with pytest.raises(AssertionError, match=line[:9]) if is_failure else nullcontext():
        check_logs(tmp_path)
