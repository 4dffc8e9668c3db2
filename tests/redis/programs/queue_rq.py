"""A producer or a worker of RQ; tests/redis/processes/test_queues.py has the protocol."""

import os
import sys
import time

role, url, os.environ["RQ_KEY_PREFIX"], _ = sys.argv[1:]  # the prefix is read when rq is imported

import redis  # noqa: E402
from redis.backoff import ConstantBackoff  # noqa: E402
from rq import Queue, Retry, SimpleWorker  # noqa: E402

sys.stdout.reconfigure(line_buffering=True, write_through=False)  # one write for each line
retry = redis.retry.Retry(ConstantBackoff(0.2), 3)
client = redis.from_url(url, socket_timeout=3600, retry=retry)
queue = Queue(connection=client)

if role == "work":
    print("connected")
    SimpleWorker(queue, connection=client).work(logging_level="WARNING")
elif role == "recover":
    # A worker's maintenance, as it would be an hour later: no setting makes it wait for less than
    # a minute.
    started, taken = queue.started_job_registry, queue.intermediate_queue
    client.delete(started.cleanup_lock_key)
    started.cleanup(time.time() + 3600)
    taken.should_be_cleaned_up = lambda job_id: True
    taken.cleanup(SimpleWorker(queue, connection=client), queue)
else:
    for number in map(int, sys.stdin):
        try:
            queue.enqueue("os.write", 1, b"done %d\n" % number, retry=Retry(max=100))
        except redis.RedisError as error:
            print("refused", number, repr(error))
        else:
            print("acknowledged", number)
