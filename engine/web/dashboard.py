"""Dashboard and metrics server of a store.

A thread polls the replicas once a second, since request rates need earlier samples. All clients get
the latest sample, so their number does not affect the replicas.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from html import escape
from threading import Event, Lock, Thread
from time import monotonic

from engine.kv.admin.metrics import ClusterSample, format_group_metrics
from engine.static_files import fill, read_static
from engine.terminal import print_notice
from engine.web.http_server import PROMETHEUS, Response, page_policy, serve, serve_text
from engine.web.store_data import StoreDashboardData
from engine.web.store_poller import MonitoredStore, StorePoller, StoreStatus

POLL_SECONDS = 1.0
PAGE, STYLE, SCRIPT = (read_static("web", f"dashboard.{end}") for end in ("html", "css", "js"))
POLICY = page_policy(SCRIPT, STYLE)


def render_page(title: str) -> bytes:
    """Return the dashboard page for the store with this title."""
    text = fill(PAGE, name=escape(title), style=STYLE, script=SCRIPT)
    return text.encode("utf-8", "replace")  # folder names may contain invalid UTF-8


class BackgroundPoller:
    """Polls the cluster on a background thread; a context manager that stops it on exit."""

    def __init__(self, store: MonitoredStore, *, keys: bool = False) -> None:
        self._data, self._store = StoreDashboardData(store.title, keys=keys), store
        self._lock, self._stopped = Lock(), Event()
        self._first_poll_done = Event()
        self._thread = Thread(target=self._run, name="status poller", daemon=True)

    def _run(self) -> None:
        try:
            self._poll()
        finally:
            self._first_poll_done.set()  # `__enter__` must not block after an error

    def _poll(self) -> None:
        with StorePoller(self._store) as poller:
            next_poll = monotonic()
            while not self._stopped.is_set():
                status = poller.poll()
                with self._lock:
                    self._data.add_sample(status)
                self._first_poll_done.set()
                next_poll = max(next_poll + POLL_SECONDS, monotonic())
                self._stopped.wait(next_poll - monotonic())

    def latest(self) -> StoreStatus:
        """Return the latest status of the store. If polling has ended, as after a bug, the status
        has no clusters, so that old figures are not taken for current ones."""
        with self._lock:
            assert self._data.latest is not None
            return self._data.latest if self._thread.is_alive() else StoreStatus(monotonic(), {})

    def status_response(self) -> Response:
        """Return the dashboard state as a JSON response."""
        with self._lock:
            state = self._data.as_json(monotonic())
        return Response("application/json", json.dumps(state, separators=(",", ":")).encode())

    def __enter__(self) -> BackgroundPoller:
        self._thread.start()
        self._first_poll_done.wait()  # the first page must contain data
        return self

    def __exit__(self, *error: object) -> None:
        self._stopped.set()
        self._thread.join()


def metrics_text(store: StoreStatus) -> str:
    """Return the metrics of a store in the text format of Prometheus. Print a notice for each of
    its clusters that could not be polled."""
    samples = {}
    for name, cluster in store.clusters.items():
        if cluster.problem:
            print_notice(cluster.problem)
        samples[name] = ClusterSample(cluster.members, cluster.statuses, cluster.processes)
    return format_group_metrics(samples)


def serve_dashboard(
    store: MonitoredStore, listen: str, *, as_json: bool, keys: bool = False
) -> None:
    """Serve the dashboard of a store until a signal ends the process.

    The list of slow requests shows the names of the store's keys only if `keys` is set. Raises
    UsageError, or RefusedError if the port is in use.
    """
    with BackgroundPoller(store, keys=keys) as poller:
        paths: dict[str, Callable[[], Response]] = {
            "/": lambda: Response("text/html; charset=utf-8", render_page(store.title), POLICY),
            "/status.json": poller.status_response,
            "/metrics": lambda: Response(PROMETHEUS, metrics_text(poller.latest()).encode()),
        }
        serve(listen, paths, as_json=as_json)


def serve_metrics(store: MonitoredStore, listen: str, *, as_json: bool) -> None:
    """Serve the metrics of a store at /metrics until a signal ends the process. The replicas are
    polled on every request. Raises UsageError, or RefusedError if the port is in use."""
    lock = Lock()  # requests arrive on several threads
    with StorePoller(store) as poller:

        def metrics() -> str:
            with lock:
                return metrics_text(poller.poll())

        serve_text(listen, metrics, as_json=as_json)
