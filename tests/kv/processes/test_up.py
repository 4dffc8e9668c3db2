"""`engine kv up` in unusual situations: copied, moved and removed folders, full disks, modules in
the current folder, and replicas that do not start."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from harness import Program, programs
from in_process import InProcess
from kv.running_cluster import Cluster, cluster, complete_status
from store_checks import stopped_and_checked
from support import WATCHDOG, engine, eventually, needs_linux, run

from engine.errors import RefusedError
from engine.kv import cluster_config
from engine.kv.admin.cluster_control import is_listening, stop_cluster
from engine.kv.client.store import Store
from engine.kv.cluster_config import address_overrides, load_cluster
from engine_cmd.kv.admin import _status_json, _status_line

pytestmark = pytest.mark.processes

SHORT_TIMEOUT = ("--timeout", "0.4")
WITH_FULL_STDERR = (
    "import os; os.dup2(os.open('/dev/full', os.O_WRONLY), 2); "
    "from engine_cmd.main import main; main()"
)
SHORT_STUCK_TIMEOUT = (
    "from engine.kv.admin import startup_progress; startup_progress.STUCK_SECONDS = 0.5; "
    "from engine_cmd.main import main; main()"
)
CLOCK_OF_THE_REPLICA = """
import psutil
from engine.kv.admin import lifecycle, startup_progress
lifecycle.monotonic = lambda: sum(sum(one.cpu_times()[:2]) for one in psutil.Process().children())
lifecycle.PROGRESS_CHECK_SECONDS, startup_progress.STUCK_SECONDS = 0, 1.1
from engine_cmd.main import main; main()
"""
"""Code that makes the replica's processor time the clock of `up`, so that load has no effect."""
SLOW_REPLAY = """
import os, time
from engine.replicated import command

class Slow:
    @command
    def work(self):
        while "SLOW_REPLAY" in os.environ and time.process_time() < 4:
            pass
"""


@pytest.fixture
def kv(capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys, "kv")


def value_of(folder: Path | str, key: str) -> bytes | None:
    with Store(str(folder), timeout=WATCHDOG) as store:
        found = store.get(key)
        return None if found is None else found.value


def remove_config_keys(folder: Path, *keys: str) -> None:
    """Remove keys from `cluster.json` that earlier versions did not write."""
    path = folder / "cluster.json"
    document = json.loads(path.read_text())
    for key in keys:
        del document[key]
    path.write_text(json.dumps(document))


# --- copies ---------------------------------------------------------------------------------------


def test_a_copy_is_a_cluster_of_its_own(tmp_path: Path, kv: InProcess) -> None:
    """The copies have two replicas, which must reach each other to elect a leader."""
    with programs(tmp_path) as start, stopped_and_checked(tmp_path):
        original = Cluster(start, tmp_path / "original", "--replicas", "2")
        with Store(original.dir, timeout=WATCHDOG) as store:
            store.put("k", "original")
        original.down()
        endpoints = ",".join(replica.client for replica in load_cluster(original.dir))
        copies = []
        for name, source in (("one", "original"), ("two", "one")):
            shutil.copytree(tmp_path / source, tmp_path / name)
            ran = kv("get", "k", "--cluster", str(tmp_path / name))
            assert ran.code == 4, "clients must not reach the original instead"
            assert f"start it with `engine kv up --dir {tmp_path / name}`" in ran.err
            copies.append(Cluster(start, tmp_path / name))
            if name == "one":
                copies[0].down()
        copies[0].up()
        ran = kv("get", "k", "--cluster", endpoints, *SHORT_TIMEOUT)
        assert ran.code == 4, "copies must not serve clients of the original"
        original.up()
        every = [original, *copies]
        assert len({load_cluster(first.dir)[0].sockets for first in every}) == 3
        for first in copies:
            with Store(first.dir, timeout=WATCHDOG) as store:
                store.put("k", first.dir)
        assert [value_of(first.dir, "k") for first in every] == [
            b"original", *[first.dir.encode() for first in copies],
        ]  # fmt: skip
        for first in copies:
            first.down()
        assert kv("get", "k", "--cluster", endpoints).out == "original\n"
        original.down()


@contextmanager
def open_cluster(folder: Path, replicas: int = 1) -> Iterator[str]:
    """Open a cluster as the supervisor does, and yield its socket folder."""
    _, sockets = cluster_config.open_or_create(str(folder), replicas)
    try:
        yield sockets.path
    finally:
        sockets.remove()


@pytest.fixture
def copies_without_identity(tmp_path: Path) -> tuple[Path, Path]:
    """Return a folder and its copy, both as earlier versions wrote them."""
    first, two = tmp_path / "one", tmp_path / "two"
    first.mkdir()
    with open_cluster(first):
        pass
    remove_config_keys(first, "home", "former")
    shutil.copytree(first, two)
    return first, two


@pytest.mark.parametrize("turn", [1, -1], ids=["original-first", "copy-first"])
def test_copies_without_identity_never_share_sockets(
    copies_without_identity: tuple[Path, Path], turn: int
) -> None:
    first, second = copies_without_identity[::turn]
    with open_cluster(first) as a:
        with open_cluster(second) as b:
            assert a != b
        assert os.path.isdir(a)
        assert not os.path.exists(b)
        assert address_overrides(str(second), load_cluster(str(second))) == [
            (f"ipc://{a}/1.peers", f"ipc://{b}/1.peers")
        ]
    with open_cluster(second) as now:
        assert now == b, "each folder keeps its sockets"


def test_copies_started_in_turn_never_share_sockets(
    copies_without_identity: tuple[Path, Path],
) -> None:
    """Neither folder can be recognized as a copy until both are up."""
    for folder in copies_without_identity:
        with open_cluster(folder):
            pass
    with (
        open_cluster(copies_without_identity[0]) as a,
        open_cluster(copies_without_identity[1]) as b,
    ):
        assert a != b


def test_a_folder_that_was_moved_keeps_its_sockets(tmp_path: Path) -> None:
    folder, place = tmp_path / "here", tmp_path / "there"
    folder.mkdir()
    with open_cluster(folder) as before:
        pass
    folder.rename(place)
    assert load_cluster(str(place))[0].sockets == before
    with open_cluster(place) as after:
        assert after == before
    document = json.loads((place / "cluster.json").read_text())
    assert document["home"]["path"] == str(place)
    document["home"]["device"] += 1  # as after a reboot
    (place / "cluster.json").write_text(json.dumps(document))
    with open_cluster(place) as after:
        assert after == before


def test_sockets_that_a_cleaner_removed(tmp_path: Path) -> None:
    folder = tmp_path / "s"
    folder.mkdir()
    _, sockets = cluster_config.open_or_create(str(folder), 1)
    os.rmdir(sockets.path)
    sockets.ensure_exists()
    assert os.stat(sockets.path).st_mode & 0o777 == 0o700
    os.rmdir(sockets.path)
    os.mkdir(sockets.path)
    os.chmod(sockets.path, 0o755)
    with pytest.raises(RefusedError, match="is accessible to other users"):
        sockets.ensure_exists()
    sockets.remove()
    os.rmdir(sockets.path)


# --- folder ---------------------------------------------------------------------------------------


def test_the_folder_is_moved_and_removed_while_it_is_up(tmp_path: Path, kv: InProcess) -> None:
    """The cluster continues at the new path, where replicas can also restart. It stops when the
    folder is removed."""
    with cluster(tmp_path, "--replicas", "2") as made:
        with Store(made.dir, timeout=WATCHDOG) as store:
            store.put("k", "v")
        place = tmp_path / "there"
        os.rename(made.dir, place)
        made.dir = str(place)
        ran = kv("backup", str(tmp_path / "backup"), "--cluster", made.dir)
        assert ran.code == 0, "the leader creates a file in its folder"
        shutil.rmtree(load_cluster(made.dir)[0].sockets)  # so that a restart has to create it again
        supervisor = made.supervisor
        (first, *_) = [one["pid"] for one in supervisor.json()["replicas"]]
        os.kill(first, signal.SIGKILL)
        eventually(
            lambda: is_listening(load_cluster(made.dir)[0]), description="the replica to be back"
        )
        assert kv("down", "--cluster", made.dir) == (0, "", "")
        assert supervisor.wait() == 0, supervisor.stderr()
        made.up()
        assert value_of(made.dir, "k") == b"v"

        made.planted = "ended with code"  # a replica may notice the removal first

        def removed() -> bool:
            shutil.rmtree(made.dir, ignore_errors=True)
            return not os.path.exists(made.dir)

        eventually(removed, description="the folder to be removed")
        assert made.supervisor.wait() == 3
        error = json.loads(made.supervisor.stdout().splitlines()[-1])["error"]
        assert error.startswith(f"{made.dir} was removed while the store was up")
        assert "Traceback" not in made.supervisor.stderr()


@pytest.mark.parametrize("flags", [(), ("--detach",)], ids=["foreground", "detached"])
def test_unusable_directory_is_refused(
    flags: tuple[str, ...], tmp_path: Path, kv: InProcess
) -> None:
    (tmp_path / "file").write_text("")
    for name in ("file", "file/below"):
        folder = str(tmp_path / name)
        ran = kv("up", "--dir", folder, *flags)
        assert (ran.code, ran.out) == (2, "")
        sentence = rf"engine: {folder} cannot be the folder of a store \(.*\): name another one\.\n"
        assert re.fullmatch(sentence, ran.err)


def test_modules_in_the_current_folder_are_not_imported(tmp_path: Path) -> None:
    for name in ("queue.py", "random.py", "engine.py"):
        (tmp_path / name).write_text("raise SystemExit('imported by mistake')")
    command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv"]
    with stopped_and_checked(tmp_path):
        ran = run([*command, "up", "--dir=s", "--replicas=1", "--detach", "--json"], cwd=tmp_path)
        assert ran.code == 0, ran
        assert json.loads(ran.out)["dir"] == str(tmp_path / "s")
        assert run([*command, "down", "--cluster", "s"], cwd=tmp_path).code == 0


# --- disks, and replicas that do not start --------------------------------------------------------


@needs_linux
def test_unwritable_stderr_does_not_stop_cluster(tmp_path: Path) -> None:
    """On a full disk, replicas are still restarted."""
    with programs(tmp_path) as start:

        def with_full_stderr(*words: object) -> Program:
            return start(*words, code=WITH_FULL_STDERR)

        with Cluster(with_full_stderr, tmp_path / "s", "--replicas", "1") as made:
            killed_pid = made.kill(1)
            made.wait_until_restarted(1, killed_pid)
            assert made.supervisor.running


def test_status_names_a_full_disk_and_a_replica_without_a_vote(tmp_path: Path) -> None:
    with cluster(tmp_path, "--replicas", "1") as made:
        (replica,), status = load_cluster(made.dir), made.statuses()[1]
        output = json.loads(complete_status(made.dir, "--json").out)
        assert output["replicas"][0]["disk_full"] is False
        assert "disk" not in _status_line(replica, status)
        full = status._replace(full=True)
        assert _status_line(replica, full) == f"{_status_line(replica, status)}, disk full"
        assert _status_json(replica, full)["disk_full"] is True
        learner = status._replace(seats=(status.seats[0]._replace(role="learner"),))
        assert _status_line(replica, learner) == f"{_status_line(replica, status)}, no vote"


def test_a_replica_that_refuses_to_start(tmp_path: Path) -> None:
    """Without this replica there is no majority, so `up` reports its reason."""
    with cluster(tmp_path, "--replicas", "2") as made:
        made.down()
        (Path(made.dir) / "2" / "quarantine").write_text("its memory is broken\n")
        sentence = f"{made.dir}/2 is in quarantine: its memory is broken. Replace it"
        ran = engine("kv", "up", "--dir", made.dir)
        assert (ran.code, ran.out) == (6, "")
        assert ran.err.splitlines()[-1].startswith(f"engine: {sentence}")
        ran = engine("kv", "up", "--dir", made.dir, "--detach", "--json")
        assert ran.code == 6
        assert json.loads(ran.out)["error"].startswith(sentence)


def test_up_waits_for_a_replica_that_is_too_busy_to_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "slow.py").write_text(SLOW_REPLAY)
    folder, name = tmp_path / "s", f"{tmp_path}/slow.py:Slow"
    up = "raft", "up", name, "--dir", folder, "--replicas", "1", "--json"
    with programs(tmp_path) as start, stopped_and_checked(tmp_path):
        start(*up).announcement()
        assert engine("raft", "call", name, "work", "--cluster", folder).code == 0
        second = engine(*up)
        assert second.code == 6
        assert f"`engine raft down --cluster {folder}`" in second.out
        stop_cluster(str(folder))
        monkeypatch.setenv("SLOW_REPLAY", "1")
        assert start(*up, code=CLOCK_OF_THE_REPLICA).announcement()["replicas"]


def test_elections_that_fail_are_no_progress(tmp_path: Path) -> None:
    """The replicas of this copy do not know each other's addresses."""
    with cluster(tmp_path, "--replicas", "2") as made:
        made.down()
        copy = tmp_path / "copy"
        shutil.copytree(made.dir, copy)
        with open_cluster(copy, replicas=0):
            remove_config_keys(copy, "former")
        # Founders would find each other with --initial.
        replicas = cluster_config.load_cluster(str(copy))
        cluster_config.write_cluster(str(copy), [one._replace(founder=False) for one in replicas])
        with programs(tmp_path) as start:
            supervisor = start("kv", "up", "--dir", copy, code=SHORT_STUCK_TIMEOUT)
            assert supervisor.wait() == 4
            last = supervisor.stderr().splitlines()[-1]
            seen = r"replica 1 (is (follower|candidate) in term \d+ and applied \d+|does not .*)"
            error = rf"engine: No leader after \d+ s, and no progress lately \({seen}; .*\): see "
            assert re.fullmatch(rf"{error}{copy}/\*\.log\.", last), last


@pytest.mark.parametrize(("variable", "size"), [("", 4 << 20), ("65536", 65536)])
def test_replicas_take_the_segment_size_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, size: int
) -> None:
    monkeypatch.setenv("ENGINE_SEGMENT_BYTES", variable)
    with cluster(tmp_path, "--replicas", "1") as running:
        log = Path(running.dir, "1", "log")
        eventually(
            lambda: size in [spare.stat().st_size for spare in log.glob("spare-*")],
            description=f"a spare segment of {size} bytes",
        )
        assert max(segment.stat().st_size for segment in log.iterdir()) == size


@pytest.mark.parametrize(("command", "variable"), [("kv", "4MB"), ("shards", "4095")])
def test_invalid_segment_size_in_the_environment_is_refused_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, variable: str
) -> None:
    monkeypatch.setenv("ENGINE_SEGMENT_BYTES", variable)
    ran = engine(command, "up", "--dir", str(tmp_path / "store"), "--replicas", "1", "--detach")
    assert ran.code
    assert not list(tmp_path.rglob("member"))
    assert f"ENGINE_SEGMENT_BYTES is '{variable}': set it to a number of bytes" in ran.err
