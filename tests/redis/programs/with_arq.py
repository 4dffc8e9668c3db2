"""arq: a result, a retry, a failure, a delayed job, and a job with a unique ID."""

import asyncio
import sys

from arq import Retry, Worker, create_pool
from arq.connections import RedisSettings


async def add(context, numbers):
    return sum(numbers)


async def succeed_at_last(context):
    if context["job_try"] < 3:
        raise Retry
    return context["job_try"]


async def main():
    settings = RedisSettings.from_dsn(sys.argv[1])
    settings.conn_timeout = 3600
    queue = await create_pool(settings)
    first = await queue.enqueue_job("add", [1, 2], _job_id="first")
    assert await queue.enqueue_job("add", [0], _job_id="first") is None
    retried = await queue.enqueue_job("succeed_at_last")
    failed = await queue.enqueue_job("add", ["no number"])
    delayed = await queue.enqueue_job("add", [3, 4], _defer_by=0.2)
    worker = Worker([add, succeed_at_last], redis_pool=queue, burst=True, poll_delay=0.05)
    await worker.main()
    assert [await job.result() for job in (first, retried, delayed)] == [3, 3, 7]
    assert isinstance((await failed.result_info()).result, TypeError)
    assert await queue.queued_jobs() == []
    await worker.close()


asyncio.run(main())
print("ok")
