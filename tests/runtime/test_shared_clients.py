"""The clients that make one call at a time, under threads, signal handlers and forks."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from harness import programs
from kv.client_suite.test_forks import in_children
from kv.running_cluster import cluster
from support import WATCHDOG, engine, eventually

from engine.errors import UsageError
from engine.kv.cluster_config import load_cluster
from engine.labs.locks.client import Locks
from engine.labs.primary_backup.client import Store
from engine.labs.views.client import ViewCall, Views
from engine.replica.client import AdminClient, CommandClient

pytestmark = [
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    folder = tmp_path_factory.mktemp("s")
    with ExitStack() as stack:
        start = stack.enter_context(programs(folder))

        def serve(verb: str, *flags: str) -> str:
            server = start(verb, "serve", *flags, "--listen", f"ipc://{folder}/{verb}", "--json")
            eventually(lambda: server.stdout().endswith("\n") or not server.running)
            return str(server.json()["address"])

        views = serve("view")
        serve("pb", "--cluster", views)
        store = stack.enter_context(cluster(tmp_path_factory.mktemp("s"), "--replicas", "1"))
        log = f"{folder}/log"
        member = json.loads(engine("raft", "init", log, "--json").out)["members"][log]
        start("raft", "serve", "--dir", log, "--initial", f"{member}=ipc://{log}/peers")
        made = {
            "commands": CommandClient([f"ipc://{log}/clients"], timeout=WATCHDOG),
            "views": Views(views, timeout=WATCHDOG),
            "backup": Store(views, timeout=WATCHDOG),
            "locks": Locks([serve("lock", "--primary")], timeout=WATCHDOG),
            "admin": AdminClient(load_cluster(store.dir)[0].admin, timeout=WATCHDOG),
        }
        yield {name: stack.enter_context(client) for name, client in made.items()}


def use_backup(store: Store, name: str) -> bool:
    store.append(name, name)
    return store.get(name) == name


USES: dict[str, Callable[[Any, str], bool]] = {
    "commands": lambda log, name: log.submit(name.encode()) <= log.count_commands().commands,
    "views": lambda views, _: views.get().number >= 0,
    "backup": use_backup,
    "locks": lambda locks, name: [locks.acquire(name), locks.acquire(name)] == [True, False],
    "admin": lambda admin, _: admin.status().pid > 0,
}


@pytest.mark.parametrize("name", USES)
def test_each_thread_gets_its_own_answers(clients: dict[str, Any], name: str) -> None:
    with ThreadPoolExecutor(6) as pool:
        assert all(pool.map(lambda number: USES[name](clients[name], f"{number}"), range(120)))


@pytest.mark.parametrize("name", USES)
def test_forked_child_is_refused_and_leaves_the_parent_alone(
    clients: dict[str, Any], name: str
) -> None:
    def use_and_close(_: int) -> bool:
        with clients[name] as client:
            return USES[name](client, "child")

    assert USES[name](clients[name], "before")
    assert "belongs to the parent process" in in_children(use_and_close, 1)[0]
    assert USES[name](clients[name], "after")


def test_signal_handler_cannot_take_the_answer_of_the_interrupted_call(
    clients: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle(*_: object) -> None:
        with pytest.raises(UsageError, match="signal handler") as caught:
            clients["views"].get()
        refusals.append(caught.value)

    def interrupt(*_: object) -> None:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)

    refusals: list[UsageError] = []
    monkeypatch.setattr(ViewCall, "send_request", interrupt)
    before = signal.signal(signal.SIGUSR1, handle)
    try:
        assert USES["views"](clients["views"], "")
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert len(refusals) == 1
