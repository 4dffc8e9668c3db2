"""Saves the evidence of a server test: the history or the jobs, and the logs. After a failure it
adds the nodes' data, and an HTML page of the wrong keys."""

from __future__ import annotations

import json
import os
import shutil
from itertools import chain

from engine.testing.crash.folders import FolderWriter, read_tree
from engine.testing.kill_tests.server_chaos.key_load import KeyLoad
from engine.testing.kill_tests.server_chaos.report import KEYS_SHOWN_MAX
from engine.testing.kill_tests.server_chaos.runner import ServerRun
from engine.verify.history import history_lines
from engine.verify.line_index import LineIndex
from engine.verify.models import Register
from engine.verify.visualization import Circumstances, FaultPeriod, render_page


def save_evidence(folder: str, run: ServerRun) -> None:
    """Write the evidence of a finished run to `folder`. Raises OSError, or RefusedError if a node
    has too much data."""
    cluster = run.nodes.cluster
    for log in cluster.logs:
        if os.path.getsize(log.path):
            shutil.copy(log.path, folder)
    if isinstance(run.load, KeyLoad):
        _save_history(folder, run, run.load)
    else:
        with open(os.path.join(folder, "jobs.jsonl"), "x", encoding="utf-8") as file:
            file.writelines(f"{json.dumps(row)}\n" for row in run.load.jobs.rows())
    if run.verdict == "failed" or run.has_broken_down:
        for node, source in cluster.folders.items():
            if not os.listdir(source):
                continue
            target = f"{folder}/data/{node}" if len(cluster.folders) > 1 else f"{folder}/data"
            os.makedirs(target)
            # Unlike a plain copy, this leaves holes for the zeros of preallocated files.
            FolderWriter(target).write(read_tree(source).state())


def _save_history(folder: str, run: ServerRun, load: KeyLoad) -> None:
    operations = sorted(chain(*load.workload.history.values()), key=lambda one: one.called)
    with open(os.path.join(folder, "history.jsonl"), "x", encoding="utf-8") as file:
        file.writelines(history_lines(operations))
    if load.violations:
        with open(os.path.join(folder, "history.html"), "x", encoding="utf-8") as file:
            file.write(_page(run, load, LineIndex(operations)))


def _page(run: ServerRun, load: KeyLoad, lines: LineIndex) -> str:
    shown, results = load.violations[:KEYS_SHOWN_MAX], {one.key: one for one in load.results}
    nodes = run.nodes.names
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
        lines,
    )
