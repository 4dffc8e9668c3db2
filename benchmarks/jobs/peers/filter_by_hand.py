"""A filter over JSON lines with `multiprocessing`. Arguments: JOB WORKERS OUTPUT INPUT.

Each process reads a range of the file, and copies the lines that pass without encoding them again.
"""

import json
import os
import sys
from multiprocessing import get_context

RANGES = 16


def filter_range(path: str, start: int, end: int, output: str) -> None:
    with open(path, "rb") as file, open(output, "w", encoding="utf-8") as out:
        if start:
            file.seek(start - 1)
            file.readline()
        data = file.read(max(0, end - file.tell()))
        data += file.readline() if data and not data.endswith(b"\n") else b""
        for line in data.decode().split("\n")[:-1]:
            if json.loads(line)["amount"] >= 7500:
                out.write(line + "\n")


def main(job: str, workers: str, output: str, path: str) -> None:
    size = os.path.getsize(path)
    ranges = [(size * n // RANGES, size * (n + 1) // RANGES) for n in range(RANGES)]
    with get_context("fork").Pool(int(workers)) as pool:
        tasks = [(path, *span, f"{output}-{number}") for number, span in enumerate(ranges)]
        pool.starmap(filter_range, tasks, 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
