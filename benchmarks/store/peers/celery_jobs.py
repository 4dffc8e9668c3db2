"""Measures Celery: `celery_jobs.py URL JOBS WORKERS` prints empty jobs per second.

There are as many producers as workers, each a process. The time runs from the first job that is
enqueued to the last that is done. Celery has its default settings, without results.
"""

import sys
import time
from multiprocessing import get_context

from celery import Celery, signals

SECONDS_MAX = 600
url, jobs, workers = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
context = get_context("fork")
ready, finished = context.Barrier(2 * workers + 1), context.Event()
remaining = context.Value("q", jobs)
app = Celery("jobs", broker=url)


@app.task
def empty():
    with remaining.get_lock():
        remaining.value -= 1
        if not remaining.value:
            finished.set()


@signals.worker_ready.connect
def wait_for_all(**_):
    ready.wait(SECONDS_MAX)


def work(number):
    app.worker_main(["--quiet", "worker", "--pool=solo", "--without-mingle", f"-n{number}@here"])


def produce(number):
    with app.producer_or_acquire() as producer:
        producer.connection.connect()
    wait_for_all()
    for _ in range(number, jobs, workers):
        empty.delay()


processes = [
    context.Process(target=role, args=[number])
    for role in (work, produce)
    for number in range(workers)
]
try:
    for process in processes:
        process.start()
    wait_for_all()
    began = time.perf_counter()
    assert finished.wait(SECONDS_MAX), f"{remaining.value} jobs are not done"
    print(jobs / (time.perf_counter() - began))
finally:
    for process in context.active_children():
        process.kill()
