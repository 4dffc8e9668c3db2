"""A producer or a worker of Celery; tests/redis/queue_traffic.py has the protocol."""

import os
import sys

import queue_jobs
from celery import Celery

role, tag = sys.argv[1:]
app = Celery("jobs")
app.config_from_object("celeryconfig")
if tag:
    app.conf.broker_transport_options = {"global_keyprefix": tag}
job = app.task(queue_jobs.job)


def recover():
    """Do what a worker does once `visibility_timeout` has passed."""
    with app.connection() as connection:
        channel = connection.default_channel
        if waiting := channel.queue_declare("celery").message_count:
            return waiting
        taken = channel.client.zrange(channel.unacked_index_key, 0, -1)
        for delivery in taken:
            channel.qos.restore_by_tag(delivery)
        return len(taken)


if role == "work":
    queue_jobs.record_sockets()
    app.worker_main(["--quiet", "worker", "--concurrency=2", f"--hostname={os.getpid()}@%h"])
else:
    queue_jobs.produce(lambda number: job.apply_async([number], task_id=f"job-{number}"), recover)
