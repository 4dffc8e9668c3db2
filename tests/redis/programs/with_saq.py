"""saq: a result, a retry, a failure, a delayed job, and the state of the queue."""

import asyncio
import sys
import time

from saq import Queue, Status, Worker


async def add(context, *, numbers):
    return sum(numbers)


async def succeed_at_last(context):
    if context["job"].attempts < 3:
        raise ValueError("not yet")
    return context["job"].attempts


async def main():
    queue = Queue.from_url(sys.argv[1])
    # A worker's first sweep would abort a job that it has taken and not yet marked as active.
    assert await queue.sweep(lock=3600) == []
    worker = Worker(queue, [add, succeed_at_last], concurrency=2, dequeue_timeout=1)
    working = asyncio.create_task(worker.start())
    delayed = await queue.enqueue("add", numbers=[3, 4], scheduled=int(time.time()) + 1)
    assert await queue.apply("add", numbers=[1, 2], timeout=3600) == 3
    assert await queue.apply("succeed_at_last", retries=3, timeout=3600) == 3
    failed = await queue.enqueue("add", numbers=["no number"])
    for job in (failed, delayed):
        await job.refresh(until_complete=60)
    assert failed.status == Status.FAILED
    assert "TypeError" in failed.error
    assert delayed.result == 7
    state = await queue.info()
    assert (state["queued"], state["active"], state["scheduled"]) == (0, 0, 0)
    await worker.stop()
    await working
    await queue.disconnect()


asyncio.run(main())
print("ok")
