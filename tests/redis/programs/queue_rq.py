"""A producer or a worker of RQ; tests/redis/queue_traffic.py has the protocol."""

import os
import re
import sys
import time
from pathlib import Path

role, tag = sys.argv[1:]
if tag:
    os.environ["RQ_KEY_PREFIX"] = tag  # which is read when rq is imported

import queue_jobs  # noqa: E402
import rq_settings  # noqa: E402
from rq import Queue, Worker  # noqa: E402
from rq.cli import main  # noqa: E402
from rq.cli.helpers import get_redis_from_config  # noqa: E402


def recover():
    """Do a worker's maintenance as it would be an hour later, and requeue the jobs that it lets
    fail. No setting makes it wait for less than a minute."""
    if waiting := queue.count:
        return waiting
    started, taken = queue.started_job_registry, queue.intermediate_queue
    queue.connection.delete(started.cleanup_lock_key)
    started.cleanup(time.time() + 3600)
    taken.should_be_cleaned_up = lambda job_id: True
    taken.cleanup(Worker(queue, connection=queue.connection, prepare_for_work=False), queue)
    failed = queue.failed_job_registry.get_job_ids()
    for job_id in failed:
        queue.failed_job_registry.requeue(job_id)
    return len(failed) + len(taken.get_job_ids())


def enqueue(number):
    queue.enqueue(queue_jobs.job, number, job_id=f"job-{number}")


if role == "work":
    queue_jobs.record_sockets()
    (command,) = re.findall("for rq (worker .*)", Path(rq_settings.__file__).read_text())
    main([*command.split(), "--quiet"])
else:
    queue = Queue(connection=get_redis_from_config(vars(rq_settings)))
    queue_jobs.produce(enqueue, recover)
