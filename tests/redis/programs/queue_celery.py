"""A producer or a worker of Celery; tests/redis/processes/test_queues.py has the protocol."""

import os
import sys

from celery import Celery, bootsteps

sys.stdout.reconfigure(line_buffering=True, write_through=False)  # one write for each line
role, url, tag, patience = sys.argv[1:]
app = Celery("jobs", broker=url)
app.conf.update(
    task_acks_late=True,
    worker_redirect_stdouts=False,
    broker_transport_options={
        "global_keyprefix": tag,
        "socket_timeout": 3600,
        "visibility_timeout": int(patience),
        "unacked_mutex_expire": int(patience),
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
    },
)


@app.task
def job(number):
    print("done", number)


class ReportConnections(bootsteps.StartStopStep):
    def start(self, consumer):
        print("connected")


if role == "work":
    app.steps["consumer"].add(ReportConnections)
    app.worker_main(["--quiet", "worker", "--pool=solo", "--without-mingle", f"-n{os.getpid()}@%h"])
else:
    for number in map(int, sys.stdin):
        try:
            job.delay(number)
        except Exception as error:
            print("refused", number, repr(error))
        else:
            print("acknowledged", number)
