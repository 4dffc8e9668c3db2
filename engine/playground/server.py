"""Server of the playground: runs the store and the word count, and serves their page.

The main thread starts all processes. Other threads write to the store and check the writes
(`writes`), poll the replicas (`replicas`) and the job (`rounds`), and serve the page. When the user
plants a loss to test the checks, only the store or the output files are changed, never the state of
a check.
"""

from __future__ import annotations

import json
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from queue import SimpleQueue
from threading import Event, Lock, Thread
from typing import Any

from engine.errors import EngineError, OutcomeUnknown, RefusedError
from engine.kv.client.store import Store
from engine.playground import writes
from engine.playground.replicas import REPLICAS, SIGNALS, Replicas
from engine.playground.rounds import WORKERS, Rounds
from engine.static_files import fill, read_static
from engine.terminal import quote
from engine.web.health import CRITICAL, OK, WARNING
from engine.web.http_server import PLAIN, HttpServer, Paths, Response, page_policy

TICK_SECONDS = 0.1
EVENTS_MAX = 40
STYLE = read_static("web", "dashboard.css") + read_static("playground", "playground.css")
SCRIPT = read_static("playground", "playground.js")
PAGE = fill(read_static("playground", "playground.html"), style=STYLE, script=SCRIPT).encode()
POLICY = page_policy(SCRIPT, STYLE)


class Playground:
    """State and actions of the page, for use by several threads."""

    def __init__(self, folder: str, round_seconds: int) -> None:
        self.folder = folder
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_MAX)
        self._events_lock, self.repairing = Lock(), Lock()
        self.rounds = Rounds(folder, round_seconds, self.log)  # before the directory is changed
        self.replicas = Replicas(os.path.join(folder, "store"), self.log)
        self.ledger = writes.WriteLedger(self.log)
        self.commands = (
            f"export ENGINE_CLUSTER={quote(self.replicas.folder)}",
            "engine kv status",
            "engine kv put greeting hello",
            "engine kv get greeting",
            f"engine kv range --prefix {quote(writes.PREFIX)} --limit 5",
        )

    def log(self, text: str, *, is_action: bool = False) -> None:
        """Add a sentence to the events on the page."""
        with self._events_lock:
            self._events.appendleft({"time": time.time(), "text": text, "action": is_action})

    def as_json(self) -> dict[str, Any]:
        """Return all that the page shows."""
        store = {**self.replicas.as_json(), **self.ledger.as_json(time.monotonic())}
        job = self.rounds.as_json()
        level, sentences = verdict(store, job)
        with self._events_lock:
            events = list(self._events)
        return {
            "level": level,
            "sentences": sentences,
            "store": store,
            "job": job,
            "events": events,
            "commands": self.commands,
        }

    def paths(self) -> Paths:
        return {
            "/": lambda: Response("text/html; charset=utf-8", PAGE, POLICY),
            "/status.json": lambda: Response(
                "application/json", json.dumps(self.as_json()).encode()
            ),
        }

    def actions(self) -> Paths:
        actions: dict[str, Callable[[], str]] = {
            "/store/plant": self._plant_lost_write,
            "/job/plant": self.rounds.plant_loss,
            "/repair": self._repair,
        }
        for action in SIGNALS:
            if action != "continue":
                actions[f"/leader/{action}"] = partial(self.replicas.act, action, None)
            for number in range(1, REPLICAS + 1):
                actions[f"/replica/{number}/{action}"] = partial(self.replicas.act, action, number)
            for number in range(1, WORKERS + 1):
                actions[f"/worker/{number}/{action}"] = partial(self.rounds.act, action, number)
        return {path: partial(self._run_action, action) for path, action in actions.items()}

    def _run_action(self, action: Callable[[], str]) -> Response:
        sentence = action()
        self.log(sentence, is_action=True)
        return Response(PLAIN, f"{sentence}\n".encode())

    def _connect(self, purpose: str) -> Store:
        if self.replicas.as_json()["leader"] is None:
            raise RefusedError(f"Cannot {purpose} while the store has no leader.")
        return Store(self.replicas.folder, timeout=writes.TIMEOUT_SECONDS)

    def _plant_lost_write(self) -> str:
        if (key := self.ledger.newest_key()) is None:
            raise RefusedError("No write is acknowledged yet: try again in a moment.")
        with self._connect("delete a write") as store:
            try:
                store.delete(key)
            except OutcomeUnknown:
                return f"Tried to plant a loss: the deletion of {key} may still take effect."
        return f"Planted a loss: deleted {key} from the store."

    def _repair(self) -> str:
        repaired = self.rounds.repair()
        if self.ledger.as_json(time.monotonic())["lost"]:
            with self._connect("repair a write") as store, self.repairing:
                repaired += self.ledger.repair(store.put)
        if not repaired:
            raise RefusedError("There is nothing to repair.")
        return "Repaired the losses with the values that the checks expect."


def verdict(store: dict[str, Any], job: dict[str, Any]) -> tuple[str, list[str]]:
    """Return the severity and the sentences of the banner at the top of the page. The severity is
    `CRITICAL` only if acknowledged writes were lost or the word counts are wrong."""
    problems = [problem for problem in (store["problem"], job["problem"]) if problem]
    losses = []
    if lost := store["lost"]:
        losses.append(f"{lost:,} acknowledged {'write is' if lost == 1 else 'writes are'} lost.")
    if job["losses"]:
        losses.append("The word counts are wrong.")
    if losses:
        return CRITICAL, [" ".join(losses), *store["losses"], *job["losses"][-1:], *problems]
    if store["leader"] is None:
        return WARNING, ["The store is unavailable; no loss was found.", *problems]
    if not store["compared"]:
        return WARNING, ["No write has been checked yet.", *problems]
    if problems:
        return WARNING, ["Nothing is lost.", *problems]
    return OK, ["Nothing is lost.", "All replicas are running, and the checks have found no loss."]


def run_playground(
    folder: str,
    stop: Event,
    port: int,
    round_seconds: int,
    announce: Callable[[Playground, str], None],
) -> None:
    """Run the playground in a folder until `stop` is set. Raises EngineError.

    `announce` is called with the address of the page once it is served. Job and worker processes
    may be left afterwards, so run this under a `Keeper`, which ends them.
    """
    try:
        with ExitStack() as resources:
            playground = Playground(folder, round_seconds)
            replicas = resources.enter_context(playground.replicas)
            rounds = playground.rounds
            server = HttpServer(port, playground.paths(), playground.actions())
            resources.enter_context(server)
            replicas.check()
            rounds.prepare()
            while not replicas.has_started():
                if stop.wait(TICK_SECONDS):
                    return
                replicas.check()
            failures = _start_threads(playground, server, resources)
            announce(playground, f"{server.address}/?token={server.token}")
            while not stop.wait(TICK_SECONDS):
                replicas.check()
                rounds.check()
                if not failures.empty():  # a page without its checks would stay green
                    raise failures.get()
    except BrokenPipeError:
        raise
    except OSError as error:
        where = error.filename or folder
        raise EngineError(f"The playground cannot go on: {where}: {error.strerror}.") from None


def _start_threads(
    playground: Playground, server: HttpServer, resources: ExitStack
) -> SimpleQueue[Exception]:
    """Start the playground's background threads, which stop when `resources` is closed. Return a
    queue that receives their exceptions."""
    stopped, failures = Event(), SimpleQueue[Exception]()
    cluster, ledger = playground.replicas.folder, playground.ledger

    def run(function: Callable[[], None]) -> None:
        try:
            function()
        except Exception as error:
            failures.put(error)

    for function in (
        partial(writes.write_until, stopped, cluster, ledger),
        partial(writes.check_until, stopped, cluster, ledger, playground.repairing),
        partial(playground.replicas.poll_until, stopped),
        partial(playground.rounds.poll_until, stopped),
        partial(server.serve_forever, TICK_SECONDS),
    ):
        Thread(target=run, args=(function,), daemon=True).start()
    resources.callback(stopped.set)
    resources.callback(server.shutdown)
    return failures
