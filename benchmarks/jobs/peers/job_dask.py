"""A job on a Dask bag with the process scheduler: combined in each partition, then `foldby`.

usage: job_dask.py JOB WORKERS OUTPUT_FOLDER INPUT...
"""

import sys
from collections.abc import Iterable, Iterator
from functools import partial
from operator import add, itemgetter
from typing import Any

import dask
import dask.bag
from job_tasks import map_and_combine, read_documents, reduce_to_lines


def map_files(job: str, paths: Iterable[str]) -> Iterator[tuple[str, list[Any]]]:
    return map_and_combine(job, read_documents(paths))


def add_values(values: list[Any], group: tuple[str, list[Any]]) -> list[Any]:
    return values + group[1]


def main(job: str, workers: str, output: str, *inputs: str) -> None:
    files = dask.bag.from_sequence(inputs, npartitions=int(workers))
    combined = files.map_partitions(partial(map_files, job))
    groups = combined.foldby(itemgetter(0), add_values, [], add, [])
    lines = groups.map_partitions(partial(reduce_to_lines, job))
    # By default, the scheduler sends six tasks at a time to one process.
    with dask.config.set(scheduler="processes", num_workers=int(workers), chunksize=1):
        lines.to_textfiles(f"{output}/part-*", last_endline=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
