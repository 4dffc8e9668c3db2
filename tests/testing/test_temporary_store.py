"""`TemporaryStore`: its faults, its users (threads, asyncio, forks), and what it leaves behind."""

from __future__ import annotations

import asyncio
import gc
import inspect
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import redis
from support import WATCHDOG, engine, eventually, first_seed, import_or_skip, is_running, run

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError, UsageError
from engine.kv.aio import AsyncStore
from engine.kv.client import Store
from engine.kv.cluster_config import load_cluster
from engine.testing import TemporaryStore

pytestmark = pytest.mark.processes

KEYS = [f"key {number}" for number in range(12)]


@pytest.fixture(scope="module")
def shared() -> Iterator[TemporaryStore]:
    with TemporaryStore(redis=True, seed=first_seed()) as made:
        yield made


@pytest.fixture
def store(shared: TemporaryStore) -> Iterator[TemporaryStore]:
    yield shared
    shared.heal()


def write(store: TemporaryStore, value: str) -> None:
    with Store(store.cluster, timeout=WATCHDOG) as client:
        for key in KEYS:
            client.put(key, value)


def values(store: TemporaryStore) -> set[str]:
    with Store(store.cluster, timeout=WATCHDOG) as client:
        return {entry.value.decode() for entry in client.get_many(KEYS)}


def local_value(store: TemporaryStore, replica: int) -> str:
    with Store(load_cluster(store.cluster)[replica - 1].client, timeout=WATCHDOG) as client:
        entry = client.get(KEYS[-1], local=True)
        return entry.value.decode() if entry else ""


def remains(store: TemporaryStore) -> tuple[list[psutil.Process], list[str]]:
    keeper = psutil.Process(store.keeper.pid)
    return [keeper, *keeper.children(recursive=True)], [store.keeper.folder, store.keeper.sockets]


def are_gone(processes: list[psutil.Process], folders: list[str]) -> bool:
    return not any(map(is_running, processes)) and not any(map(os.path.exists, folders))


# --- faults --------------------------------------------------------------------------------------


def test_killed_leader_stays_down_until_its_restart(store: TemporaryStore) -> None:
    write(store, "before")
    pids = store.pids()
    killed = store.kill_leader()
    assert not is_running(pids.pop(killed - 1))
    assert store.leader() != killed
    assert values(store) == {"before"}
    assert store.pids() == pids
    write(store, "after")
    assert store.restart() == [killed]
    eventually(lambda: local_value(store, killed) == "after")


def test_all_replicas_return_from_their_files(store: TemporaryStore) -> None:
    write(store, "kept")
    pids = store.pids()
    assert store.kill(1, 2) == [1, 2]
    with pytest.raises(ConnectionFailed, match="no majority"):
        store.leader()
    store.restart(1, 2, 3)
    assert not set(pids) & set(store.pids())
    assert values(store) == {"kept"}


def test_paused_leader_is_replaced(store: TemporaryStore) -> None:
    (paused,) = store.pause(store.leader())
    process = psutil.Process(store.pids()[paused - 1])
    assert process.status() == psutil.STATUS_STOPPED
    assert store.leader() != paused
    write(store, "meanwhile")
    assert store.resume() == [paused]
    eventually(lambda: local_value(store, paused) == "meanwhile")


def test_partitioned_replica_answers_clients_but_gets_no_writes(store: TemporaryStore) -> None:
    write(store, "old")
    leader = store.leader()
    eventually(lambda: local_value(store, leader) == "old")
    store.partition(leader)
    assert store.leader() != leader
    write(store, "new")
    assert local_value(store, leader) == "old"
    store.partition(store.leader())
    with pytest.raises(ConnectionFailed, match="no majority"):
        store.leader()
    with pytest.raises((ConnectionFailed, OutcomeUnknown)):
        store.client(timeout=0.3).put("lost", "")
    store.heal()
    eventually(lambda: local_value(store, leader) == "new")


def test_data_and_redis_ports_survive_the_loss_of_each_disk(store: TemporaryStore) -> None:
    write(store, "copied")
    for number in store.replicas():
        folder = Path(load_cluster(store.cluster)[number - 1].folder)
        store.lose_disk(number)
        assert not list((folder / "log").iterdir())
        with pytest.raises(RefusedError, match="no majority would have the data"):
            store.lose_disk(number % 3 + 1)
        store.restart()
    assert values(store) == {"copied"}
    for port in store.redis_ports.values():  # each forwards to a leader with a new ID
        with redis.Redis(port=port, socket_timeout=WATCHDOG) as client:
            assert client.get(KEYS[0]) == b"copied"


def test_sharded_store_survives_a_fault_in_each_group() -> None:
    with TemporaryStore(groups=2, redis=True, seed=first_seed()) as store:
        assert [store.replicas(group) for group in (1, 2, 0)] == [[1, 2, 3], [4, 5, 6], [7, 8, 9]]
        assert list(store.redis_ports) == [1, 2, 3, 4, 5, 6]
        write(store, "first")
        store.partition(store.leader(1))
        store.lose_disk(store.kill_leader(2))
        store.pause(store.leader(0))
        assert values(store) == {"first"}
        write(store, "second")
        store.heal()
        moved = engine("shards", "move", "0", "2", "--timeout", "never", env=store.environment())
        assert moved.code == 0, moved.err
        with redis.Redis.from_url(store.redis_url, socket_timeout=WATCHDOG) as client:
            assert {client.get(key) for key in KEYS} == {b"second"}
        left = remains(store)
    assert are_gone(*left)


def test_seed_decides_which_replica_is_hit(monkeypatch: pytest.MonkeyPatch) -> None:
    def choices(**options: int) -> list[list[int]]:
        with TemporaryStore(5, **options) as store:
            hit = [store.kill(), store.pause(), store.partition(), store.kill(), store.lose_disk()]
        assert f"(seed {store.seed})" in store.logs()
        return hit

    monkeypatch.setenv("ENGINE_SEED", "7")
    assert choices() == choices(seed=7) != choices(seed=8)


def test_crash_of_a_replica_fails_the_block() -> None:
    def crash() -> None:
        with TemporaryStore(1) as store:
            os.kill(store.pids()[0], signal.SIGUSR2)
            eventually(lambda: not store.pids())

    with pytest.raises(EngineError, match="Replica 1 exited by itself"):
        crash()


def test_store_without_proxy_has_only_replicas_with_default_settings(tmp_path: Path) -> None:
    with TemporaryStore(proxy=False, dir=tmp_path) as store:
        assert Path(store.cluster).is_relative_to(tmp_path)
        children = psutil.Process(store.keeper.pid).children()
        assert {child.pid for child in children} == set(store.pids())
        assert not any(flag.startswith("--segment") for flag in store.groups[1].flags)
        with pytest.raises(UsageError, match="do not give proxy=False"):
            store.partition(1)
        with pytest.raises(UsageError, match="redis=True"):
            _ = store.redis_url
        store.kill_leader()
        write(store, "works")
    assert not list(tmp_path.iterdir())
    with pytest.raises(UsageError, match="is closed"):
        store.kill(1)


def test_commands_find_the_store(store: TemporaryStore) -> None:
    ran = engine("kv", "status", "--cluster", store.cluster)
    assert all(f"(pid {pid})" in ran.out for pid in store.pids()), ran


def test_wrong_arguments_are_refused(store: TemporaryStore, tmp_path: Path) -> None:
    pids = store.pids()
    for call, message in (
        (lambda: TemporaryStore(0), "`replicas` must be an integer from 1 to 9, not 0"),
        (lambda: TemporaryStore(groups=True), "`groups` must be an integer from 0 to 16, not True"),
        (lambda: TemporaryStore(seed="x"), "`seed` must be an integer from 0 on, not 'x'"),
        (lambda: TemporaryStore(seed=1.5), "`seed` must be an integer"),
        (lambda: TemporaryStore(dir=tmp_path / "none"), "No folder can be created in .*none"),
        (lambda: store.kill(1, 4), "`replica` must be an integer from 1 to 3, not 4"),
        (lambda: store.restart([1]), r"not \[1\]"),
        (lambda: store.kill_leader(2), "There is no group 2: the store has 1"),
        (lambda: store.partition(1, 2, 3), "a replica on each side"),
    ):
        with pytest.raises(UsageError, match=message):
            call()
    assert store.pids() == pids


def test_every_parameter_refuses_another_type(store: TemporaryStore) -> None:
    np = import_or_skip("numpy", "test-extras")
    methods = [
        getattr(store, name)
        for name, member in vars(TemporaryStore).items()
        if inspect.isfunction(member) and name[0] != "_" and name != "client"
    ]
    for function in [TemporaryStore, *methods]:
        parameters = inspect.signature(function).parameters
        for name, parameter in parameters.items():
            others = {"pid": 1} if "pid" in parameters else {}
            is_listed = parameter.kind is parameter.VAR_POSITIONAL
            keywords = {} if is_listed else others | {name: np.ones(2)}
            with pytest.raises(UsageError, match=f"^`?{name.removesuffix('s')}"):
                function(*[np.ones(2)] * is_listed, **keywords)


def test_numbers_and_paths_may_have_any_type(tmp_path: Path) -> None:
    np = import_or_skip("numpy", "test-extras")
    one = np.int64(1)
    with TemporaryStore(one, groups=np.int8(0), redis=np.False_, dir=tmp_path, seed=one) as store:
        assert repr((store.seed, store.leader(one), store.restart(one))) == "(1, 1, [1])"


def test_write_that_is_cancelled_while_its_replica_is_down_is_never_sent() -> None:
    """ZeroMQ must not keep a message for a peer that is gone."""

    async def main(temporary: TemporaryStore) -> None:
        async with AsyncStore(temporary.cluster, timeout=None) as client:
            await client.put("key", "old")
            temporary.kill(1)  # the client has not noticed this when it sends
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.put("key", "cancelled"), 0.01)
            temporary.restart()
            await client.put("other", "")
            assert (await client.get("key")).value == b"old"

    with TemporaryStore(1, proxy=False) as temporary:
        asyncio.run(main(temporary))


@pytest.mark.parametrize("groups", [0, 2])
def test_start_does_not_repeat_imports_in_each_replica(groups: int, monkeypatch) -> None:
    """Replicas start fast because the keeper has imported their modules."""
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    with TemporaryStore(groups=groups, redis=True) as store:
        pass
    assert store.logs().count("import time:") <= 5 * len(store.replicas()), store.logs()


# --- users ---------------------------------------------------------------------------------------


def test_store_outlives_the_thread_that_created_it() -> None:
    with ThreadPoolExecutor(1) as thread:
        store = thread.submit(TemporaryStore).result()
    with store, ThreadPoolExecutor(3) as threads:
        write(store, "threads")
        assert list(threads.map(store.restart, store.replicas())) == [[1], [2], [3]]
        threads.shutdown()
        assert values(store) == {"threads"}


def test_faults_do_not_stop_the_tasks_of_asyncio(store: TemporaryStore) -> None:
    async def append_while_leaders_die() -> tuple[int, bytes]:
        def faults() -> None:
            store.kill_leader()
            store.restart()

        async with AsyncStore(store.cluster, timeout=WATCHDOG) as client:
            count, task = 0, asyncio.ensure_future(asyncio.to_thread(faults))
            while not count or not task.done():
                await client.append("marks", "x")
                count += 1
            await task
            store.kill_leader()
            return count, (await client.get("marks")).value

    count, marks = asyncio.run(append_while_leaders_die())
    assert marks == b"x" * count


@pytest.mark.parametrize("name", ["d" * 200, None, "a,b=c d"], ids=["long", "limit", "separators"])
def test_any_folder_for_temporary_files_works(name: str | None, monkeypatch) -> None:
    base = Path(os.environ["TMPDIR"])
    folder = base / (name or "d" * max(1, 78 - len(str(base))))  # only a short socket would fit
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    with TemporaryStore() as store:
        assert Path(store.cluster).is_relative_to(folder)
        write(store, "anywhere")
        left = remains(store)
    assert are_gone(*left)
    folder.rmdir()


def test_import_of_the_package_loads_nothing_else() -> None:
    code = "import sys, engine.testing; print(*[m for m in sys.modules if m[:7] == 'engine.'])"
    assert run([sys.executable, "-c", code]).out == "engine.testing\n"


# --- the end of the owner ------------------------------------------------------------------------

OWNER = """
import json, os, signal, sys
from engine.errors import UsageError
from engine.testing import TemporaryStore

store = TemporaryStore(redis=True)
if not os.fork():
    store.close()
    with store.client(timeout=None) as client:
        client.put("from", "child")
    try:
        store.kill(1)
    except UsageError:
        sys.exit()
    sys.exit(1)
assert os.wait()[1] == 0 and len(store.pids()) == 3
store.pause(1)
if not os.fork():  # it keeps the connection to the keeper open
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.read(0, 1)
    os._exit(0)
try:
    print(json.dumps([store.keeper.pid, store.keeper.folder, store.keeper.sockets]), flush=True)
    while True:
        store.pids()
except KeyboardInterrupt:  # as a notebook does
    store.restart(2)
    store.client(timeout=None).put("still", "there")
    print("continued", flush=True)
    raise
"""


@pytest.mark.parametrize(
    ("number", "send"),
    [(signal.SIGINT, os.killpg), (signal.SIGKILL, os.kill), (signal.SIGKILL, os.killpg)],
    ids=["ctrl-c", "kill", "kill-group"],
)
def test_nothing_outlives_the_owner(number: int, send) -> None:
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", OWNER], **pipes, process_group=0) as owner:
        pid, *folders = json.loads(owner.stdout.readline())
        processes = [psutil.Process(pid), *psutil.Process(pid).children()]
        assert len(processes) == 5
        send(owner.pid, number)
        if number == signal.SIGINT:
            assert owner.stdout.readline() == b"continued\n"
        assert owner.wait() == -number
        eventually(lambda: are_gone(processes, folders))


def test_nothing_outlives_a_killed_keeper() -> None:
    with TemporaryStore() as store:
        processes, folders = remains(store)
        store.pause(1)
        processes[0].kill()
        eventually(lambda: are_gone(processes, []))
        with pytest.raises(ConnectionFailed, match="which keeps the replicas, has ended"):
            store.restart()
    assert are_gone(processes, folders)


def test_forgotten_store_is_removed() -> None:
    left = remains(TemporaryStore(1))
    gc.collect()
    assert are_gone(*left)
