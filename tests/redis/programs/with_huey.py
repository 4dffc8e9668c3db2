"""huey: a result, a retry, a failure, a delayed job and a lock, with a list and with priorities in
a sorted set."""

import sys
from multiprocessing import get_context
from unittest import TestCase

from huey import PriorityRedisHuey, RedisHuey
from huey.exceptions import TaskException


def check(huey):
    @huey.task()
    def add(numbers):
        with huey.lock_task("adding"):
            return sum(numbers)

    @huey.task(retries=2, context=True)
    def succeed_at_last(task):
        if task.retries:
            raise ValueError("not yet")
        return "done"

    consumer = get_context("fork").Process(target=huey.create_consumer(periodic=False).run)
    consumer.start()
    try:
        delayed = add.schedule([[3, 4]], delay=0.5)
        assert add([1, 2]).get(blocking=True, timeout=3600) == 3
        assert succeed_at_last().get(blocking=True, timeout=3600) == "done"
        with TestCase().assertRaisesRegex(TaskException, "TypeError"):  # noqa: PT027
            add(["no number"]).get(blocking=True, timeout=3600)
        assert delayed.get(blocking=True, timeout=3600) == 7
        assert huey.pending_count() == huey.scheduled_count() == 0
    finally:
        consumer.kill()


for kind in (RedisHuey, PriorityRedisHuey):
    check(kind(kind.__name__, url=sys.argv[1], store_intermediate_errors=False))
print("ok")
