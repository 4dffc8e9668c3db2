"""RQ: a result, a retry, a failure, a delayed job, a job that depends on another, and a worker for
two queues. A second argument is a hash tag for all keys."""

import os
import sys
from datetime import timedelta

url, *tag = sys.argv[1:]
os.environ["RQ_KEY_PREFIX"] = tag[0] if tag else "rq"  # read when rq is imported

import redis  # noqa: E402
import rq  # noqa: E402
from rq import Queue, Retry, get_current_job  # noqa: E402


class Worker(rq.Worker):
    def unsubscribe(self):
        # RQ stops its thread after UNSUBSCRIBE, and waits for a minute if the reply comes first.
        self.pubsub_thread.stop(timeout=0)
        super().unsubscribe()


def succeed_at_last():
    if get_current_job().retries_left:
        raise ValueError("not yet")
    return "done"


def main():
    client = redis.from_url(url)
    queue, urgent = [Queue(name, connection=client) for name in ("default", "urgent")]
    first = queue.enqueue(sum, [1, 2])
    dependent = queue.enqueue(sum, [3, 4], depends_on=first)
    retried = queue.enqueue("with_rq.succeed_at_last", retry=Retry(max=2))
    failed = queue.enqueue(sum, ["no number"])
    delayed = queue.enqueue_in(timedelta(seconds=1), sum, [5, 6])
    Worker(queue, connection=client).work(max_jobs=7, with_scheduler=True, logging_level="FATAL")
    results = [job.return_value(refresh=True) for job in (first, dependent, retried, delayed)]
    assert results == [3, 7, "done", 11], results
    assert "TypeError" in failed.latest_result().exc_string
    assert queue.failed_job_registry.get_job_ids() == [failed.id]
    assert queue.finished_job_registry.count == 4

    last = urgent.enqueue(sum, [7, 8])
    Worker([queue, urgent], connection=client).work(max_jobs=1, logging_level="FATAL")
    assert last.latest_result(timeout=3600).return_value == 15  # waits with XREAD
    queue.enqueue(sum, [])
    assert queue.empty() == 1
    assert Worker.count(client) == 0
    print("ok")


if __name__ == "__main__":
    main()
