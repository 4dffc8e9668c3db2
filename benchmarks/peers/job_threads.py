"""The job of `job_by_hand.py` on threads, which pass the groups to each other in memory.

usage: job_threads.py JOB WORKERS OUTPUT_FOLDER INPUT...
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

from job_tasks import map_task, reduce_task, shares


def main(job: str, count: str, output: str, *inputs: str) -> None:
    workers = int(count)
    os.makedirs(output)
    with ThreadPoolExecutor(workers) as pool:
        maps = [pool.submit(map_task, job, one, workers, hash) for one in shares(inputs, workers)]
        partitions = zip(*[task.result() for task in maps], strict=True)
        reduces = [
            pool.submit(reduce_task, job, pieces, f"{output}/part-{number}")
            for number, pieces in enumerate(partitions)
        ]
        for task in reduces:
            task.result()


if __name__ == "__main__":
    main(*sys.argv[1:])
