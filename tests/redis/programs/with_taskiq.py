"""taskiq with its stream broker: results, a failure, and the job of a worker that has died."""

import asyncio
import sys

from redis.asyncio import Redis
from taskiq.receiver import Receiver
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

url, *tag = sys.argv[1:]
queue = tag[0] if tag else "taskiq"
broker = RedisStreamBroker(url, queue).with_result_backend(RedisAsyncResultBackend(url))


@broker.task(task_name="add")
async def add(numbers):
    return sum(numbers)


async def main():
    redis, finished = Redis.from_url(url), asyncio.Event()
    await broker.startup()
    abandoned = await add.kiq([3, 4])
    await redis.xreadgroup("taskiq", "dead", {queue: ">"})
    (pending,) = await redis.xpending_range(queue, "taskiq", "-", "+", 10)
    await redis.xclaim(queue, "taskiq", "dead", 0, [pending["message_id"]], broker.idle_timeout)

    working = asyncio.create_task(Receiver(broker, max_async_tasks=10).listen(finished))
    jobs = [abandoned, await add.kiq([1, 2]), await add.kiq(["no number"])]
    results = [await job.wait_result(check_interval=0.02) for job in jobs]
    assert [result.return_value for result in results] == [7, 3, None]
    assert isinstance(results[2].error, TypeError)
    finished.set()
    await working
    (group,) = await redis.xinfo_groups(queue)
    assert (group["pending"], group["entries-read"], group["lag"]) == (0, 3, 0)
    await broker.shutdown()
    await redis.aclose()


asyncio.run(main())
print("ok")
