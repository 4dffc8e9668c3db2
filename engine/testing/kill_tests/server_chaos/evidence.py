"""Saves the evidence of a server test: the history and logs, and after a failure an HTML page and
the nodes' data."""

from __future__ import annotations

import os
import shutil
from itertools import chain

from engine.testing.crash.folders import FolderWriter, read_tree
from engine.testing.kill_tests.server_chaos.cluster import Cluster
from engine.testing.kill_tests.server_chaos.runner import ServerRun
from engine.verify.history import history_lines
from engine.verify.models import Register
from engine.verify.visualization import Circumstances, FaultPeriod, render_page

KEYS_SHOWN_MAX = 10


def save_evidence(folder: str, run: ServerRun, cluster: Cluster) -> None:
    """Write the history and logs of a finished run to `folder`, and after a failure also the nodes'
    data. Raises OSError, or RefusedError if a node has too much data."""
    operations = sorted(chain(*run.workload.history.values()), key=lambda one: one.called)
    with open(os.path.join(folder, "history.jsonl"), "x", encoding="utf-8") as file:
        file.writelines(history_lines(operations))
    for log in cluster.logs:
        if os.path.getsize(log.path):
            shutil.copy(log.path, folder)
    if run.violations:
        with open(os.path.join(folder, "history.html"), "x", encoding="utf-8") as file:
            file.write(_page(run, [*cluster.servers]))
    if run.verdict == "failed" or run.has_stalled:
        for node, source in cluster.folders.items():
            target = f"{folder}/data/{node}" if len(cluster.folders) > 1 else f"{folder}/data"
            os.makedirs(target)
            # Unlike a plain copy, this leaves holes for the zeros of preallocated files.
            FolderWriter(target).write(read_tree(source).state())


def _page(run: ServerRun, nodes: list[str]) -> str:
    shown, results = run.violations[:KEYS_SHOWN_MAX], {one.key: one for one in run.results}
    faults = [
        FaultPeriod(
            f"{one.number}: {one.kind}", str(one), one.nodes or tuple(nodes), one.at, one.until
        )
        for one in run.faults
    ]
    stories = {one.key: (f"{one.kind}: {one.what}", *one.story) for one in shown}
    return render_page(
        [results[one.key] for one in shown],
        Register(),
        "history.jsonl",
        Circumstances(nodes, faults, stories),
    )
