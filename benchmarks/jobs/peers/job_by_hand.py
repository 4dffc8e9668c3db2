"""A job on a `multiprocessing` pool, without an engine: one map and one reduce task per process.

The shuffle goes through pickle files, so that no data passes through the parent.

usage: job_by_hand.py JOB WORKERS OUTPUT_FOLDER INPUT...
"""

import multiprocessing
import os
import pickle
import sys
from collections.abc import Sequence

from job_tasks import Groups, map_task, reduce_task, shares


def map_share(job: str, paths: Sequence[str], number: int, workers: int, output: str) -> None:
    # Forked processes have the same hash seed.
    for partition, piece in enumerate(map_task(job, paths, workers, hash)):
        with open(f"{output}/piece-{partition}-{number}", "wb") as file:
            pickler = pickle.Pickler(file, pickle.HIGHEST_PROTOCOL)
            pickler.fast = True  # no table of the objects written so far
            pickler.dump(piece)


def take_piece(path: str) -> Groups:
    with open(path, "rb") as file:
        os.unlink(path)
        return pickle.load(file)


def reduce_partition(job: str, partition: int, workers: int, output: str) -> None:
    pieces = (take_piece(f"{output}/piece-{partition}-{number}") for number in range(workers))
    reduce_task(job, pieces, f"{output}/part-{partition}")


def main(job: str, count: str, output: str, *inputs: str) -> None:
    workers = int(count)
    os.makedirs(output)
    with multiprocessing.get_context("fork").Pool(workers) as pool:
        tasks = enumerate(shares(inputs, workers))
        pool.starmap(map_share, [(job, paths, n, workers, output) for n, paths in tasks])
        pool.starmap(reduce_partition, [(job, n, workers, output) for n in range(workers)])


if __name__ == "__main__":
    main(*sys.argv[1:])
