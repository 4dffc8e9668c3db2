"""Clusters of real processes: start, faults, and cleanup."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.labs.locks.client import Locks
from engine.testing.chaos import process_cluster as module
from engine.testing.chaos.process_cluster import Cluster

pytestmark = pytest.mark.processes

PRIMARY = ("lock", "serve", "--primary")
SERVES = """
import signal
print('{"address": "somewhere"}', flush=True)
signal.pause()
"""
"""A program that a cluster accepts as a server."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, seed=7) as made:
        yield made


@pytest.fixture
def program(tmp_path: Path) -> Path:
    path = tmp_path / "program.py"
    path.write_text(SERVES)
    return path


def all_exited(*pids: int) -> bool:
    """Return whether the processes have exited and were reaped; a zombie still has its process
    ID."""
    return not any(map(psutil.pid_exists, pids))


def folders() -> set[str]:
    """Return the folders that engine processes have created for temporary files."""
    return {name for name in os.listdir(tempfile.gettempdir()) if "engine" in name}


def status(cluster: Cluster, name: str) -> str:
    return str(psutil.Process(cluster.node(name).process.pid).status())


# --- starts and names ----------------------------------------------------------------------------


def test_cluster_starts_engine_commands(cluster: Cluster) -> None:
    node = cluster.start("primary", *PRIMARY)
    assert node.running
    assert node is cluster.node("primary")
    with Locks([cluster.address("primary")], timeout=WATCHDOG, via=cluster.via("clerk")) as locks:
        assert locks.acquire("a")
    # The traffic used the proxy link of these two.
    assert cluster.proxy.total("clerk", "primary").requests_delivered > 0
    assert node.stderr_text() == ""


def test_servers_reach_each_other_through_the_proxy(cluster: Cluster) -> None:
    backup = cluster.address("backup")
    cluster.start("backup", "lock", "serve", "--backup")
    cluster.start("primary", *PRIMARY, "--peer", backup)
    servers = [cluster.address("primary"), backup]
    with Locks(servers, timeout=WATCHDOG, via=cluster.via("clerk")) as locks:
        assert locks.acquire("a")
    assert cluster.proxy.total("primary", "backup").requests_delivered > 0


def test_unreachable_server_gets_no_messages(cluster: Cluster) -> None:
    cluster.address("a"), cluster.address("b")
    cluster.start("c", *PRIMARY, reachable=["b"])
    assert set(cluster.proxy.counts()) == {("c", "b")}


def test_addresses_and_names_convert(cluster: Cluster) -> None:
    first, second = cluster.address("a"), cluster.address("b")
    assert first != second
    assert first == cluster.address("a")
    assert (cluster.name_of(first), cluster.name_of(second), cluster.name_of("")) == ("a", "b", "")
    # All named processes, started or not, except itself; each client has its own addresses.
    assert set(cluster.via("clerk")) == {first, second}
    assert set(cluster.via("a")) == {second}
    assert set(cluster.via("clerk", ["a"])) == {first}
    addresses = [*cluster.via("clerk").values(), *cluster.via("other").values(), first, second]
    assert len(set(addresses)) == 6
    assert cluster.via("clerk") == cluster.via("clerk")


def test_named_server_is_reachable_before_start(cluster: Cluster) -> None:
    via = cluster.via("clerk", ["late"])
    cluster.start("late", *PRIMARY)
    with Locks([cluster.address("late")], timeout=WATCHDOG, via=via) as locks:
        assert locks.acquire("a")


@pytest.mark.parametrize(
    ("text", "how"),
    [
        ("import sys\nsys.exit('it is Monday')", "code 1: it is Monday"),
        ("import sys\nprint('not a line', end='')\nsys.exit('no')", "code 1: no"),
        ("import os\nos.kill(os.getpid(), 11)", "code -11: "),
        ("", "code 0: "),
    ],
)
def test_failed_start_reports_stderr(cluster: Cluster, program: Path, text: str, how: str) -> None:
    program.write_text(text)
    with pytest.raises(ConnectionFailed) as caught:
        cluster.start("s1", program=str(program))
    assert str(caught.value) == f"s1 did not start, it exited with {how}"
    assert all_exited(cluster.node("s1").process.pid)


def test_usage_error_is_reported_as_failed_start(cluster: Cluster) -> None:
    with pytest.raises(ConnectionFailed, match=r"it printed .*--primary"):
        cluster.start("s1", "lock", "serve")
    with pytest.raises(ConnectionFailed, match="no failpoint 'nowhere'"):
        cluster.start("s2", *PRIMARY, kill_at=["nowhere:1"])
    with pytest.raises(UsageError, match="is not a valid name"):
        cluster.start("*", *PRIMARY)


@pytest.mark.parametrize("line", ["", "[]", '{"error": "full"}', "serving"])
def test_unexpected_first_line_is_failed_start(cluster: Cluster, program: Path, line: str) -> None:
    program.write_text(SERVES.replace('{"address": "somewhere"}', line))
    with pytest.raises(ConnectionFailed) as caught:
        cluster.start("s1", program=str(program))
    assert str(caught.value).startswith("s1 did not start, it printed ")
    assert line in str(caught.value)
    assert all_exited(cluster.node("s1").process.pid)


def test_silent_start_times_out(
    cluster: Cluster, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "START_SECONDS", 0.01)
    program.write_text("import signal\nsignal.pause()")
    with pytest.raises(ConnectionFailed, match="s1 did not start, it printed nothing"):
        cluster.start("s1", program=str(program))
    assert all_exited(cluster.node("s1").process.pid)


# --- faults --------------------------------------------------------------------------------------


def test_killed_process_is_reaped(cluster: Cluster, program: Path) -> None:
    node = cluster.start("s1", program=str(program))
    cluster.kill("s1")
    assert not node.running
    assert all_exited(node.process.pid)
    assert node.process.returncode == -signal.SIGKILL
    cluster.kill("s1")  # can be repeated


def test_failpoint_kills_server(cluster: Cluster) -> None:
    node = cluster.start("s1", *PRIMARY, kill_at=["turned:2"])
    assert node.process.wait() == -signal.SIGKILL
    assert not node.running
    cluster.kill("s1")
    cluster.pause("s1")
    cluster.resume("s1")  # these accept an exited process


def test_pause_returns_when_process_is_stopped(cluster: Cluster, program: Path) -> None:
    cluster.start("s1", program=str(program))
    for _ in range(20):
        cluster.pause("s1")
        assert status(cluster, "s1") == psutil.STATUS_STOPPED
        cluster.pause("s1")  # can be repeated
        cluster.resume("s1")
        eventually(lambda: status(cluster, "s1") != psutil.STATUS_STOPPED)
    assert cluster.node("s1").running


def test_paused_process_continues_after_block(cluster: Cluster, program: Path) -> None:
    cluster.start("s1", program=str(program))
    with cluster.paused("s1"):
        assert status(cluster, "s1") == psutil.STATUS_STOPPED
        assert cluster.node("s1").running
    eventually(lambda: status(cluster, "s1") != psutil.STATUS_STOPPED)
    with pytest.raises(ZeroDivisionError), cluster.paused("s1"):
        raise ZeroDivisionError
    eventually(lambda: status(cluster, "s1") != psutil.STATUS_STOPPED)


def test_paused_process_can_be_killed(cluster: Cluster, program: Path) -> None:
    node = cluster.start("s1", program=str(program))
    with cluster.paused("s1"):
        cluster.kill("s1")
    assert all_exited(node.process.pid)


def test_name_can_be_started_again(cluster: Cluster) -> None:
    address, first = cluster.address("s1"), cluster.start("s1", *PRIMARY)
    with pytest.raises(AssertionError, match="s1 is running"):
        cluster.start("s1", *PRIMARY)
    assert first.running
    cluster.kill("s1")
    second = cluster.start("s1", *PRIMARY)
    assert cluster.node("s1") is second
    assert second.process.pid != first.process.pid
    assert second.log != first.log
    with Locks([address], timeout=WATCHDOG, via=cluster.via("clerk")) as locks:
        assert locks.acquire("a")


def test_name_can_be_started_after_failed_start(cluster: Cluster, program: Path) -> None:
    program.write_text("raise SystemExit(3)")
    with pytest.raises(ConnectionFailed):
        cluster.start("s1", program=str(program))
    program.write_text(SERVES)
    assert cluster.start("s1", program=str(program)).running


# --- shutdown ------------------------------------------------------------------------------------


def test_close_removes_processes_and_sockets(tmp_path: Path, program: Path) -> None:
    """Processes may be in any state: running, paused, exited, killed, never started."""
    before = folders()
    with Cluster(tmp_path) as cluster:
        names = ["running", "stopped", "ended", "killed"]
        nodes = [cluster.start(name, program=str(program)) for name in names]
        cluster.start("serves", *PRIMARY)
        cluster.address("named")
        program.write_text("raise SystemExit(1)")
        with pytest.raises(ConnectionFailed):
            cluster.start("failed", program=str(program))
        cluster.pause("stopped")
        nodes[2].process.terminate()  # but is not reaped
        cluster.kill("killed")
        pids = [cluster.node(name).process.pid for name in [*names, "serves", "failed"]]
        pids.append(cluster.proxy.pid)
        assert not all_exited(*pids)
        assert len(folders() - before) == 2, "of sockets: the cluster's and the proxy's"
    assert all_exited(*pids)
    assert folders() == before
    cluster.close()  # can be repeated


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, ZeroDivisionError])
def test_interrupted_start_leaves_no_process(
    tmp_path: Path,
    program: Path,
    monkeypatch: pytest.MonkeyPatch,
    interrupt: type[BaseException],
) -> None:
    before = folders()

    def interrupted(*_: object) -> None:
        raise interrupt

    def start(cluster: Cluster) -> None:
        with cluster:
            cluster.start("s1", program=str(program))
            monkeypatch.setattr(module, "_is_ready_message", interrupted)
            cluster.start("s2", program=str(program))

    cluster = Cluster(tmp_path)
    with pytest.raises(interrupt):
        start(cluster)
    pids = [cluster.node(name).process.pid for name in ("s1", "s2")]
    assert all_exited(*pids, cluster.proxy.pid)
    assert folders() == before


def test_dead_proxy_is_reported(tmp_path: Path, program: Path) -> None:
    before = folders()
    with Cluster(tmp_path) as cluster:
        node = cluster.start("s1", program=str(program))
        os.kill(cluster.proxy.pid, signal.SIGKILL)
    assert all_exited(node.process.pid, cluster.proxy.pid)
    assert folders() == before


@pytest.mark.parametrize("part", ["Proxy", "private_address"])
def test_failed_constructor_leaves_no_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    before = folders()
    children = {child.pid for child in psutil.Process().children()}

    def fails(*_: object) -> None:
        raise UsageError("no room")

    monkeypatch.setattr(module, part, fails)
    with pytest.raises(UsageError, match="no room"):
        Cluster(tmp_path)
    assert folders() == before
    assert {child.pid for child in psutil.Process().children()} <= children


def test_crashed_server_fails_the_block(tmp_path: Path) -> None:
    """Another server may have taken over, so that the test would not notice the crash."""

    def crash() -> None:
        with Cluster(tmp_path) as cluster:
            process = cluster.start("views", "view", "serve").process
            process.send_signal(signal.SIGABRT)
            process.wait()

    with pytest.raises(EngineError, match="views exited by itself, code -6"):
        crash()
