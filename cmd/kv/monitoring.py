"""Monitoring verbs of `engine kv`: Prometheus metrics and the dashboard."""

from __future__ import annotations

from argparse import ArgumentTypeError, Namespace
from typing import TYPE_CHECKING

from engine.terminal import print_data
from engine_cmd.flags import Parser, cluster_flag, connection_flags, kv_parser, require_cluster
from engine_cmd.kv.admin_flags import CLUSTER

if TYPE_CHECKING:
    from engine.web.store_poller import MonitoredStore

CHECK_SECONDS = 0.5
"""Time for which `metrics` and `dashboard` check at their start whether the replicas refuse the
connection, as with a wrong key. A later refusal does not end the command, and is shown with the
status."""


def metrics(argv: list[str]) -> int:
    """print metrics for Prometheus, or serve them"""
    parser = kv_parser("metrics", "Print metrics in the format of Prometheus, or serve them.")
    help_text = "serve the metrics over HTTP at /metrics until stopped; PORT 0 for any free port"
    parser.option("--listen", "127.0.0.1:PORT", help_text)
    flags, store = _parse(parser, argv)
    if flags.listen:
        from engine.web.dashboard import serve_metrics

        serve_metrics(store, flags.listen, as_json=flags.json)
        return 0
    from engine.web.dashboard import metrics_text
    from engine.web.store_poller import StorePoller

    with StorePoller(store) as poller:
        status = poller.poll()
    print_data(metrics_text(status), end="")
    return 0


def dashboard(argv: list[str]) -> int:
    """serve a dashboard of the store"""
    parser = kv_parser(
        "dashboard",
        "Serve a dashboard of the store to browsers on this machine, until it is "
        "stopped. The same statistics are at /status.json, and at /metrics for Prometheus.",
    )
    help_text = "address of the dashboard (default: any free port)"
    parser.option("--listen", "127.0.0.1:PORT", help_text, default="0")
    help_text = "show the keys of slow requests, which all local users can then read"
    parser.flag("--show-keys", help_text)
    flags, store = _parse(parser, argv)
    from engine.web.dashboard import serve_dashboard

    serve_dashboard(store, flags.listen, as_json=flags.json, keys=flags.show_keys)
    return 0


def _parse(parser: Parser, argv: list[str]) -> tuple[Namespace, MonitoredStore]:
    """Return the flags, and the store that they name. Raises NotFoundError, RefusedError or
    UsageError."""
    cluster_flag(parser, CLUSTER)
    help_text = (
        "for a sharded store whose groups were connected by hand: group N is the cluster "
        "CLUSTER, and --cluster names the shard controller"
    )
    parser.repeatable("--group", "N=CLUSTER", f"{help_text}; repeatable", type=_group)
    parser.flag("--json", "print one JSON object once it serves, also for errors")
    connection_flags(parser, "")
    flags = parser.parse_args(argv)
    from engine.kv.admin.endpoints import resolve_cluster
    from engine.web.store_poller import MonitoredStore

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    store = MonitoredStore(cluster, flags.token, dict(flags.via), dict(flags.group))
    for one in (cluster, *store.groups.values()):
        endpoints = resolve_cluster(one, store.token, store.via)
        if not endpoints.folder:
            endpoints.statuses(CHECK_SECONDS)  # a wrong key or endpoint ends the command
    return flags, store


def _group(text: str) -> tuple[int, str]:
    """Parse a value of `--group`, `N=CLUSTER`, into the group's number and its addresses."""
    number, _, cluster = text.partition("=")
    if not number.isdecimal() or not cluster:
        raise ArgumentTypeError(f"{text!r} is not N=CLUSTER, such as 1=A,B,C")
    return int(number), cluster


VERBS = (dashboard, metrics)
