"""Synthetic work with a known slowdown, which `compare_verdicts` measures. A job calls `run_piece`,
or this file runs as a command.

usage: python verdict_work.py PROCESSES FOLDER PLAN_AS_JSON
"""

from __future__ import annotations

import json
import os
import sys
import time

PIECES = 64
TEXT = "It was the best of times, it was the worst of times, it was the age of wisdom."


def compute(units: float) -> None:
    for _ in range(round(units)):
        for word in TEXT.split():
            "".join(one for one in word if one.isalpha()).lower()  # only to take CPU time


def sync(count: float, folder: str) -> None:
    path = os.path.join(folder, f"synced-{os.getpid()}")
    with open(path, "wb", buffering=0) as file:
        for _ in range(round(count)):
            file.write(b"x")
            os.fsync(file.fileno())
    os.unlink(path)


def run_piece(number: int, folder: str, plan: dict[str, float]) -> None:
    """Do one of `PIECES` equal shares of the plan's computation, sleep and fsyncs. Piece 0 also
    does the computation that is not divided (`alone`)."""
    compute(plan["units"] / PIECES + (plan.get("alone", 0) if number == 0 else 0))
    if "sleep" in plan:
        time.sleep(plan["sleep"] / PIECES)
    if "syncs" in plan:
        sync(max(1, plan["syncs"] / PIECES), folder)


def main(processes: int, folder: str, plan: dict[str, float]) -> None:
    compute(plan.pop("alone", 0))
    for first in range(processes):
        if not os.fork():
            for number in range(first, PIECES, processes):
                run_piece(number, folder, plan)
            return
    if any(os.wait()[1] for _ in range(processes)):
        sys.exit("A process has failed.")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))
