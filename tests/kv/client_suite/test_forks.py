"""Clients that were created before a fork."""

from __future__ import annotations

import http.client
import multiprocessing
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from kv.client_suite.deployments import DEPLOYMENTS, Deployment, only
from support import WATCHDOG, ci_or_full, eventually, import_or_skip, run

from engine.errors import EngineError
from engine.kv.client import Store

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
CHILDREN = 3


def in_children(work: Callable[[int], Any], count: int = CHILDREN) -> list[Any]:
    """Return the results of `work(number)` in forked children, or their EngineErrors as text."""
    context = multiprocessing.get_context("fork")
    results = context.SimpleQueue()

    def report(number: int) -> None:
        try:
            results.put((number, work(number)))
        except EngineError as error:
            results.put((number, str(error)))

    children = [context.Process(target=report, args=(number,)) for number in range(count)]
    try:
        for child in children:
            child.start()
        for child in children:
            child.join(WATCHDOG)
            assert child.exitcode == 0
    finally:
        for child in children:
            child.kill()
    return [result for _, result in sorted(results.get() for _ in children)]


def run_program(text: str, *arguments: str) -> str:
    """Run a Python program that must succeed without a warning, and return its output."""
    ran = run([sys.executable, "-Wignore::DeprecationWarning", "-c", text, *arguments])
    assert (ran.code, ran.err) == (0, "")
    return ran.out


@pytest.mark.parametrize("used", [False, True], ids=["unused", "used"])
def test_every_acknowledged_write_of_a_child_is_stored(store: Any, tag: str, used: bool) -> None:
    """Only an `AsyncStore` may refuse to work in a child."""
    if used:
        store.put(tag, "parent")
    results = in_children(lambda number: store.put(f"{tag}{number}", ""))
    store.put(tag, "parent")
    for number, result in enumerate(results):
        found = store.get(f"{tag}{number}")
        if isinstance(result, str):
            assert (found, isinstance(store, Store)) == (None, False), result
        else:
            assert found.modified == result


def test_fork_while_other_threads_are_in_requests(blocking_store: Store, tag: str) -> None:
    store, done = blocking_store, threading.Event()

    def write_until_done(key: str) -> None:
        while not done.is_set():
            assert store.put(key, key) == store.get(key).modified

    def write_and_watch(number: int) -> bool:
        with store, store.watch(f"{tag}child{number}") as watch:
            return store.append(f"{tag}child{number}", "x") == next(watch).revision

    rounds = ci_or_full(2, 50)
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_until_done, f"{tag}{number}") for number in range(3)]
        try:
            for _ in range(rounds):
                assert in_children(write_and_watch) == [True] * CHILDREN
        finally:
            done.set()
    assert [writer.result() for writer in writers] == [None] * 3
    assert [one.value for one in store.prefix(f"{tag}child")] == [b"x" * rounds] * CHILDREN


def test_child_continues_a_watch_of_its_parent_only_with_a_new_one(
    blocking_store: Store, tag: str
) -> None:
    store = blocking_store
    with store.watch(tag) as watch:
        revisions = [store.put(tag, "") for _ in range(2)]
        assert next(watch).revision == revisions[0]
        assert "belongs to the parent process" in in_children(lambda _: next(watch), 1)[0]
        again = in_children(lambda _: next(store.watch(tag, after=watch.after)).revision, 1)
        assert again == [next(watch).revision] == revisions[1:]


LEAVING_CHILD = """
import os, sys
from engine.errors import EngineError
from engine.kv.client import Store
from engine.kv.locks.fenced import FencedLock, NotAcquired

cluster, key = sys.argv[1:]
with Store(cluster, timeout=None) as store, store.lease(600) as lease, store.watch(key) as watch:
    lock = FencedLock(store, f"{key}lock", ttl=600)
    with lock as token:
        assert store.put(key, "", lease=lease.id) == next(watch).revision
        for uses_store in (False, True):
            if not os.fork():
                if uses_store:
                    assert lease.keep_alive()
                    for call in (lock.keep_alive, lock.release, lambda: lock.acquire(0)):
                        try:
                            sys.exit(f"{call} has returned {call()}")
                        except EngineError:
                            pass
                sys.exit()  # leaves all blocks, and runs the finalizers
            assert os.wait()[1] == 0
            assert store.get(key).lease == lease.id
            assert lock.holder().created == token
            assert store.append(key, "x") == next(watch).revision
print("done")
"""


def test_child_leaves_leases_locks_and_watches_alone(deployment: Deployment, tag: str) -> None:
    assert run_program(LEAVING_CHILD, deployment.cluster, tag) == "done\n"


IMPORTS = """
import sys
from engine.kv.client import Store

with Store(sys.argv[1], timeout=None) as store:
    before = set(sys.modules)
    with store.watch(sys.argv[2]) as watch:
        store.put(sys.argv[2], "", ttl=600)
        next(watch)
    print(sorted(sys.modules.keys() - before))
"""


@only(*DEPLOYMENTS)
def test_requests_import_no_module(deployment: Deployment, tag: str) -> None:
    """A child that is forked while another thread imports a module waits for it for ever."""
    assert run_program(IMPORTS, deployment.cluster, tag) == "[]\n"


WEB_APPLICATION = """
import os
from engine.kv.client import Store

store = Store({cluster!r}, timeout=None)
store.put({prefix!r}, "", lease=store.lease(600).id)

def application(environ, start_response):
    key = {prefix!r} + environ["PATH_INFO"]
    store.append(key, key)
    body = b"%d %s" % (os.getpid(), store.get(key).value)
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


@pytest.mark.parametrize(
    ("deployment", "threads"), [("plain_folder", 1), ("sharded_file", 4)], indirect=["deployment"]
)
def test_gunicorn_with_preload(
    deployment: Deployment, blocking_store: Store, prefix: str, tmp_path: Path, threads: int
) -> None:
    import_or_skip("gunicorn", "test")
    text = WEB_APPLICATION.format(cluster=deployment.cluster, prefix=prefix)
    (tmp_path / "web.py").write_text(text)
    workers: set[str] = set()
    keys: list[str] = []

    def request(key: str) -> None:
        connection = http.client.HTTPConnection(*listener.getsockname(), timeout=WATCHDOG)
        connection.request("GET", key.removeprefix(prefix))
        worker, value = connection.getresponse().read().decode().split()
        connection.close()
        assert value == key
        workers.add(worker)

    def several_workers_have_answered() -> bool:
        keys.extend([f"{prefix}/{len(keys) + number}" for number in range(24)])
        list(pool.map(request, keys[-24:]))
        return len(workers) > 1

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as pool:
        flags = f"--preload --workers 2 --threads {threads} --bind fd://{listener.fileno()}"
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *flags.split(), "web:application"],
            cwd=tmp_path,
            env={**os.environ, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)},
            pass_fds=[listener.fileno()],
        )
        try:
            eventually(several_workers_have_answered)
        finally:
            server.terminate()
            server.wait(WATCHDOG)
    assert [one.key.decode() for one in blocking_store.prefix(prefix)] == sorted([prefix, *keys])
