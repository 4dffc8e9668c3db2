"""Monitoring verbs of `engine kv`: Prometheus metrics and the dashboard."""

from __future__ import annotations

from argparse import Namespace

from engine_cmd.flags import Parser, cluster_flag, kv_parser, require_cluster


def metrics(argv: list[str]) -> int:
    """print metrics for Prometheus, or serve them"""
    parser = kv_parser("metrics", "Print metrics in the format of Prometheus, or serve them.")
    help_text = "serve them at /metrics instead, until stopped; PORT 0 for any free port"
    parser.option("--listen", "127.0.0.1:PORT", help_text)
    flags, folder = _parse(parser, argv)
    if flags.listen:
        from engine.web.dashboard import serve_metrics

        serve_metrics(folder, flags.listen, as_json=flags.json)
        return 0
    from engine.web.dashboard import metrics_text
    from engine.web.store_poller import StorePoller

    with StorePoller(folder) as poller:
        status = poller.poll()
    print(metrics_text(status), end="")
    return 0


def page(argv: list[str]) -> int:
    """serve a dashboard of the cluster"""
    parser = kv_parser(
        "page",
        "Serve a dashboard of the cluster to browsers on this machine, until it is "
        "ended. The same figures are at /status.json, and at /metrics for Prometheus.",
    )
    parser.option("--listen", "127.0.0.1:PORT", "default: any free port", default="0")
    help_text = "show the keys of slow requests, which all local users can then read"
    parser.flag("--show-keys", help_text)
    flags, folder = _parse(parser, argv)
    from engine.web.dashboard import serve_dashboard

    serve_dashboard(folder, flags.listen, as_json=flags.json, keys=flags.show_keys)
    return 0


def _parse(parser: Parser, argv: list[str]) -> tuple[Namespace, str]:
    """Return the flags, and the folder of an existing cluster. Raises NotFoundError, RefusedError
    or UsageError."""
    cluster_flag(parser, "the folder of `engine kv up`")
    parser.flag("--json", "one JSON object when it serves, errors too")
    flags = parser.parse_args(argv)
    from engine.kv.cluster_config import load_cluster

    folder = require_cluster(flags.cluster, "DIR")
    load_cluster(folder)
    return flags, folder


VERBS = (page, metrics)
