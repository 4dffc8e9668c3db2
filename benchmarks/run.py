"""Run one benchmark: `python benchmarks/run.py NAME --help`.

Only this folder is added to the search path, never the clone, so the benchmarks measure the engine
that is installed for this interpreter.
"""

from __future__ import annotations

import argparse
import os
import sys
from importlib import import_module

MODULES = {
    "wordcount": "jobs.wordcount",
    "corpora": "jobs.corpora",
    "count": "jobs.count_table",
    "scaling": "jobs.scaling",
    "extraction": "jobs.extraction",
    "python_jobs": "jobs.python_jobs",
    "everyday": "jobs.everyday",
    "tables": "jobs.tables",
    "tpch": "jobs.tpch",
    "sort": "jobs.sort",
    "faults": "jobs.faults",
    "hyperfine": "jobs.against_hyperfine",
    "verdicts": "jobs.compare_verdicts",
    "cpu_verdicts": "store.cpu_verdicts",
    "store": "store.throughput",
    "requests": "store.request_targets",
    "costs": "store.costs",
    "crowds": "store.crowds",
    "locks": "store.locks",
    "gateway": "store.gateway",
    "queues": "store.queues",
    "shards": "store.shards",
    "links": "store.links.benchmark",
    "counter": "store.replicated_counter",
    "log": "store.log",
    "checker": "checker.speed",
    "crash": "checker.crash_states",
    "clusters": "checker.clusters",
    "workers": "checker.workers",
    "kernels": "kernels.compare",
}


def main() -> int:
    parser = argparse.ArgumentParser(description="Run one benchmark. Each has its own --help.")
    parser.add_argument("name", choices=MODULES, metavar="NAME", help=", ".join(MODULES))
    name = parser.parse_args(sys.argv[1:2]).name
    sys.argv[:2] = [f"run.py {name}"]
    os.environ["PYTHONSAFEPATH"] = "1"  # or `python -m` in a child would import the clone
    return int(import_module(MODULES[name]).main())


if __name__ == "__main__":
    sys.exit(main())
