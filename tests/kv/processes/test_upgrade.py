"""`engine kv upgrade`: real replicas restart one by one, and the checks before each restart."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from fixed_leader import FIXED_TIMING
from harness import programs
from kv.running_cluster import Cluster, cluster
from shards.running_store import sharded_store
from support import WATCHDOG, CommandResult, engine, eventually

import engine as package
from engine.errors import EngineError, RefusedError
from engine.kv.admin.cluster_control import current_leader, is_listening, version_of
from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints, resolve_cluster
from engine.kv.admin.restart_methods import RestartClient, choose_method
from engine.kv.admin.startup_progress import ReplicaProgress
from engine.kv.admin.upgrade import CatchUpCheck, GroupUpgrade, has_restarted
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.kv.messages import RESTART_PENDING, STARTED_MS
from engine.replica.client_messages import MemberStatus, Status
from engine.storage.member_dir import create_member_dir
from engine_cmd.kv.restart import chosen_ports, restart_arguments
from engine_cmd.main import main

pytestmark = pytest.mark.new_interpreters


class Installation:
    """Copy of the package, made of links, whose `__init__.py` a test can replace."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "engine").mkdir()
        for path in Path(package.__file__).parent.iterdir():
            if path.name not in ("__init__.py", "__pycache__"):
                (folder / "engine" / path.name).symlink_to(path)
        self.install("__version__ = '1'")

    def install(self, code: str) -> None:
        """Replace the code. Texts must differ in length, or cached bytecode may be used."""
        (self.folder / "engine" / "__init__.py").write_text(code)


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(tmp_path_factory.mktemp("installation"))


@pytest.fixture(scope="module")
def three(
    installation: Installation, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Three replicas of the installation, which their supervisor never restarts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(installation.folder))
        with cluster(tmp_path_factory.mktemp("upgrade"), "--no-restart", *FIXED_TIMING) as started:
            patch.undo()
            yield started


def all_statuses(three: Cluster, count: int = 3) -> dict[int, Status]:
    return eventually(lambda: len(found := three.statuses()) == count and found) or {}


def start_times(three: Cluster, count: int = 3) -> dict[int, int]:
    statuses = all_statuses(three, count)
    return {number: dict(status.figures)[STARTED_MS] for number, status in statuses.items()}


def upgrade(name: object, *arguments: str) -> CommandResult:
    return engine("kv", "upgrade", "--cluster", str(name), *arguments)


def append_until(done: threading.Event, folder: str, key: str) -> int:
    """Append numbers to a key, and return how many; any error fails the test."""
    count = 0
    with Store(folder, timeout=WATCHDOG) as store:
        while not done.wait(0.005):
            store.append(key, f"{count},")
            count += 1
    return count


def watch_outages(done: threading.Event, folder: str) -> set[int]:
    """Return the replicas that were seen down, and fail if two are down at once."""
    replicas, seen = load_cluster(folder), set()
    while not done.wait(0.005):
        down = [replica for replica in replicas if not is_listening(replica)]
        # Each replica is down only once, so the first one was down when the second was checked.
        assert len(down) < 2 or is_listening(down[0]), down
        seen |= {replica.id for replica in down}
    return seen


def test_upgrade_under_load_runs_new_code_and_loses_nothing(
    three: Cluster, installation: Installation
) -> None:
    before, started = all_statuses(three), start_times(three)
    installation.install("__version__ = '2.0'")
    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        writers = {key: pool.submit(append_until, done, three.dir, key) for key in "ab"}
        outages = pool.submit(watch_outages, done, three.dir)
        try:
            ran = upgrade(three.dir, "--json")
        finally:
            done.set()
    assert ran.code == 0, ran
    assert outages.result()
    replicas = json.loads(ran.out)["replicas"]
    assert [(one["previous_version"], one["version"]) for one in replicas] == [("1", "2.0")] * 3
    with Store(three.dir, timeout=WATCHDOG) as store:
        for key, writer in writers.items():
            expected = "".join(f"{n}," for n in range(writer.result())).encode()
            assert [row.value for row in store.prefix(key)] == [expected]
    after, leader = all_statuses(three), current_leader(before)
    assert (replicas[-1]["id"], after[leader].term) == (leader, before[leader].term + 1)
    assert f"replica {leader}: transferring leadership" in ran.err
    for number, time in start_times(three).items():
        log = Path(three.dir, f"{number}.log").read_text().rpartition("restarting with")[0]
        assert log.rfind("became leader") <= log.rfind("stepped down"), "a leader was restarted"
        assert time > started[number]
        assert (after[number].pid, version_of(after[number])) == (before[number].pid, "2.0")
        locks = [
            one for one in psutil.Process(after[number].pid).open_files() if "lock" in one.path
        ]
        assert len(locks) == 1, "a file of the previous code is still open"


def test_broken_installation_restarts_nothing(three: Cluster, installation: Installation) -> None:
    started = start_times(three)
    installation.install("import no_such_dependency")
    ran = upgrade(three.dir)
    installation.install("__version__ = '3.0.0'")
    assert (ran.code, ran.out) == (6, "")
    assert "keeps running, because the installed code does not start" in ran.err
    assert "No module named 'no_such_dependency'" in ran.err
    assert start_times(three) == started


def test_second_upgrade_is_refused_until_the_first_disconnects(three: Cluster) -> None:
    started, admin = start_times(three), load_cluster(three.dir)[0].admin
    with RestartClient(admin, timeout=WATCHDOG) as first:
        with pytest.raises(RefusedError, match="the restart is not prepared"):
            first.restart()
        first.prepare()
        second = RestartClient(admin, timeout=WATCHDOG)
        with second, pytest.raises(RefusedError, match="another upgrade"):
            second.restart()
        with pytest.raises(RefusedError, match=r"another upgrade is about|does not answer"):
            next(GroupUpgrade(resolve_cluster(three.dir), ["false"], 0.2, print).run())
    eventually(lambda: not dict(all_statuses(three)[1].figures)[RESTART_PENDING])
    assert start_times(three) == started


def test_replica_that_does_not_come_back_stops_the_upgrade(
    three: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    """Leaves a replica down, so it is the last test of this cluster."""
    before, started, record = all_statuses(three), start_times(three), tmp_path / "record"
    script = (
        'echo $ENGINE_REPLICA_ID $ENGINE_REPLICA_HOST >> "$0"; echo text; kill $ENGINE_REPLICA_PID'
    )
    wait_until_back = GroupUpgrade._wait_until_back

    def wait_briefly(self: GroupUpgrade, *arguments: Any) -> Any:
        self._timeout = 0.2
        return wait_until_back(self, *arguments)

    monkeypatch.setattr(GroupUpgrade, "_wait_until_back", wait_briefly)
    flags = ["--cluster", three.dir, "--json", "--", "sh", "-c", script, str(record)]
    assert main(["kv", "upgrade", *flags]) == 1
    number, host = record.read_text().split()
    result = json.loads(capfd.readouterr().out)
    assert (host, result["replicas"]) == ("localhost", [])
    assert re.search(rf"{number}\.log, repair|replica {number} has not stopped", result["error"])
    eventually(lambda: not psutil.pid_exists(before[int(number)].pid))
    again = upgrade(three.dir, "--timeout", "0.2")
    assert again.code == 6, again
    assert "does not answer" in again.err
    del started[int(number)]
    assert start_times(three, 2) == started


def test_single_replica_keeps_the_ports_that_it_has_chosen(tmp_path: Path) -> None:
    member, token = create_member_dir(str(tmp_path / "data")), str(tmp_path / "token")
    flags = ["--dir", tmp_path / "data", "--initial", f"{member}=ipc://{tmp_path}/data/peers"]
    flags += ["--clients=tcp://127.0.0.1:*", "--admin", "tcp://127.0.0.1:*", "--redis", "0"]
    with programs(tmp_path) as start:
        replica = start("kv", "serve", *flags, "--token", token, "--json")
        first = replica.announcement()
        ran = upgrade(first["admin"], "--token", token)
        assert ran.code == 0, ran
        assert "warning: a single replica" in ran.err
        assert [json.loads(line) for line in replica.stdout().splitlines()] == [first, first]
        replica.process.terminate()
        assert replica.wait() == 0


def test_sharded_store_is_upgraded_with_its_controller(tmp_path: Path) -> None:
    folder, sizes = str(tmp_path / "store"), ["--groups", "2", "--replicas", "1"]
    with sharded_store(Path(folder), *sizes), Store(folder, timeout=WATCHDOG) as store:
        store.put("k", "v")
        ran = upgrade(folder, "--json")
        assert [row.value for row in store.prefix("k")] == [b"v"]
    groups = [one["group"] for one in json.loads(ran.out)["replicas"]]
    assert groups == ["controller", "group 1", "group 2"]
    assert upgrade(folder).code == 3


# --- decisions ------------------------------------------------------------------------------------


def status(member: int, **changes: Any) -> Status:
    """Return the status of a member that has caught up with the leader, which is member 1."""
    seats = tuple(MemberStatus(one, f"tcp://db{one}:7000", "voter", 0, "", 0) for one in (1, 2, 3))
    fields: dict[str, Any] = dict.fromkeys(Status._fields, 0)
    fields |= {"member": member, "role": "leader" if member == 1 else "follower", "seats": seats}
    fields |= {"term": 4, "leader": 1, "last": 9, "applied": 9, "figures": (), "up_ms": 500}
    return Status(**fields | changes)


REPLICAS = tuple(AdminEndpoint(number, f"address-{number}") for number in (1, 2, 3))


@pytest.mark.parametrize(
    ("member", "changes", "problem"),
    [
        (2, {}, ""),
        (2, {"applied": 8}, "replica 2 has applied 8 of 9 entries"),
        (2, {"lost": True}, "replica 2 has not recovered a damaged part of its log"),
        (3, {"full": True}, "the disk of replica 3 is full"),
        (3, {"leader": 0}, "replica 3 does not follow the leader"),
        (1, {"joint": True}, "a change of members is in progress"),
        (1, {"role": "candidate"}, "there is no leader"),
    ],
)
def test_catch_up_check_names_the_problem(
    member: int, changes: dict[str, Any], problem: str
) -> None:
    statuses = {number: status(number) for number in (1, 2, 3)} | {
        member: status(member, **changes)
    }
    assert CatchUpCheck(REPLICAS).problem(statuses) == problem


def test_catch_up_check_names_a_silent_replica() -> None:
    statuses = {number: status(number) for number in (1, 2)}
    assert CatchUpCheck(REPLICAS).problem(statuses) == "replica 3 does not answer at address-3"


@pytest.mark.parametrize("member", [1, 2])
def test_incomplete_list_of_endpoints_is_refused(member: int) -> None:
    with pytest.raises(RefusedError, match="must name each of the group's 3 members"):
        CatchUpCheck(REPLICAS[:1]).problem({1: status(member)})


def test_followers_of_a_busy_leader_count_as_caught_up() -> None:
    catch_up = CatchUpCheck(REPLICAS)
    assert catch_up.problem({number: status(number, applied=8) for number in (1, 2, 3)})
    assert not catch_up.problem({number: status(number, last=12) for number in (1, 2, 3)})


@pytest.mark.parametrize("is_patient", [True, False])
@pytest.mark.parametrize("activity", ["computes", "replays", "idles"])
def test_upgrade_without_a_timeout_waits_while_the_replica_loads(
    monkeypatch: pytest.MonkeyPatch, activity: str, is_patient: bool
) -> None:
    """Each check takes a second; the replica is back after eight, and the timeout is three."""
    clock = SimpleNamespace(now=0, sleep=lambda _: None, monotonic=lambda: clock.now)

    def statuses(_: float) -> dict[int, Status]:
        clock.now += 1
        others = {1: status(1), 3: status(3)}
        if clock.now > 8 or activity == "replays":
            return others | {2: status(2, pid=7, applied=clock.now, counters=())}
        return others

    def of_process(replica: int, _: int) -> ReplicaProgress:
        return ReplicaProgress(replica, {"processor": 1 if activity == "idles" else clock.now}, "")

    monkeypatch.setattr("engine.waiting.time", clock)
    monkeypatch.setattr("engine.kv.admin.upgrade.replica_pid", lambda *_: 7)
    monkeypatch.setattr(ReplicaProgress, "of_process", of_process)
    endpoints: Any = SimpleNamespace(replicas=REPLICAS, folder="s", statuses=statuses)
    steps = GroupUpgrade(endpoints, (), 3, print, is_patient=is_patient)
    gives_up = pytest.raises(EngineError, match="3 s after the restart of replica 2")
    with nullcontext() if is_patient and activity != "idles" else gives_up:
        steps._wait_until_back(REPLICAS[1], status(2))


def test_restart_is_recognised_also_with_the_same_pid() -> None:
    assert not has_restarted(status(1), status(1, up_ms=900))
    for changes in ({"pid": 7}, {"up_ms": 3}, {"figures": ((STARTED_MS, 1),)}):
        assert has_restarted(status(1), status(1, **changes))


def test_replica_that_cannot_restart_itself_needs_a_command() -> None:
    with pytest.raises(RefusedError, match="add `-- COMMAND`"):
        choose_method(ClusterEndpoints(REPLICAS, "", {}), REPLICAS[0], status(1), [], 1)


def test_restart_arguments_drop_one_time_flags_and_keep_chosen_ports() -> None:
    flags = {"listen": "tcp://db:0", "clients": "tcp://db:7001", "health": "0"}
    addresses = {"peers": "tcp://[::]:1", "clients": "tcp://other:2", "health": "db:3"}
    argv = ["--listen=tcp://db:0", "--force-new-cluster", "--health", "0", "--json"]
    arguments = restart_arguments(argv, chosen_ports(flags, addresses))
    assert arguments == ["--listen", "tcp://db:1", "--health", "3", "--json"]
    assert "clients" not in chosen_ports(flags, addresses)
