"""Word count with engine's kernels on a pool of threads or of forked processes.

Both pools run the same tasks: one map and one reduce task per worker, without journal and syncs.

usage: kernel_pool.py threads|processes WORKERS OUTPUT_FOLDER INPUT...
"""

import multiprocessing.pool
import os
import sys
from collections.abc import Sequence

from engine.kernels.count_merge import merge_to_text
from engine.kernels.words import WordTable

POOLS = {"threads": multiprocessing.pool.ThreadPool, "processes": multiprocessing.Pool}
MEMORY = 256 << 20
JOB = 1

Section = list[tuple[int, int, int]]
"""Offset, length and records of each partition."""


def map_task(paths: Sequence[str], number: int, workers: int, output: str) -> list[Section]:
    """Count the words of the files into one run file. Returns its sections."""
    table = WordTable(workers, MEMORY, rule="letters")
    sections: list[Section] = []
    with open(f"{output}/run-{number}", "wb") as run:

        def write_section() -> None:
            offset = os.fstat(run.fileno()).st_size
            sections.append(table.write_section(run.fileno(), offset, JOB, number, 0))

        for path in paths:
            position, size = 0, os.path.getsize(path)
            while (position := table.count(path, position, size)) < size:
                write_section()
        write_section()
    return sections


def reduce_task(runs: list[list[Section]], partition: int, output: str) -> None:
    """Merge one partition of all runs."""
    fds = [os.open(f"{output}/run-{number}", os.O_RDONLY) for number in range(len(runs))]
    segments = [
        (fd, *section[partition][:2])
        for fd, sections in zip(fds, runs, strict=True)
        for section in sections
    ]
    with open(f"{output}/part-{partition}", "wb") as out:
        merge_to_text(segments, out.fileno(), job=JOB, partition=partition, memory=MEMORY)
    for fd in fds:
        os.close(fd)


def main(kind: str, count: str, output: str, *inputs: str) -> None:
    workers = int(count)
    os.makedirs(output)
    multiprocessing.set_start_method("fork")
    with POOLS[kind](workers) as pool:
        maps = [(inputs[number::workers], number, workers, output) for number in range(workers)]
        runs = pool.starmap(map_task, maps)
        pool.starmap(reduce_task, [(runs, partition, output) for partition in range(workers)])


if __name__ == "__main__":
    main(*sys.argv[1:])
