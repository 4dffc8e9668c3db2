"""Audit hook that reports the files which a suite uses although it does not list them.

`suite_runs.py` makes every interpreter of the environment run this file at its start, if
SUITE_REACH names a file. That has the root of the repository and then the paths to watch, one in a
line. It imports nothing new, since tests check what a command imports.
"""

import os
import sys

COPIERS = ("shutil", "engine.mapreduce.spark.archive")
"""Modules that copy the whole package. A copied module counts when it is imported."""


def watch(listing: str) -> None:
    with open(listing, encoding="utf-8") as file:
        root, *paths = file.read().splitlines()
    watched = set(paths)

    def report(path: str) -> None:
        if path in watched:
            watched.discard(path)
            with open(f"{listing}.reached", "a", encoding="utf-8") as file:
                file.write(f"{path} {os.environ.get('SUITE_MODULE', 'collection')}\n")

    def hook(event: str, arguments: tuple) -> None:
        if event == "exec":  # of a module, which may be in a copy of its folder
            path = getattr(arguments[0], "co_filename", "").replace("/engine_cmd/", "/cmd/")
            for folder in ("/engine/", "/cmd/", "/tests/", "/benchmarks/"):
                report(path[path.rfind(folder) + 1 :])
        elif event == "import" and str(arguments[1]).startswith(root):  # of a compiled module
            report(arguments[1][len(root) :].partition(".")[0] + ".py")
        elif event == "open" and isinstance(arguments[0], str | os.PathLike):
            path = str(arguments[0])
            if path.startswith(root) and (path := os.path.normpath(path)[len(root) :]) in watched:
                frame = sys._getframe()
                while frame and frame.f_globals.get("__name__") not in COPIERS:
                    frame = frame.f_back
                if not (frame and path.startswith(("engine/", "cmd/"))):
                    report(path)

    sys.addaudithook(hook)


watch(os.environ["SUITE_REACH"])
