"""dramatiq: a result, a retry, a failure, a delayed job, and a rate limit. A second argument is a
hash tag for the keys of the broker."""

import sys
from unittest import TestCase

import dramatiq
from dramatiq import rate_limits
from dramatiq.brokers.redis import RedisBroker
from dramatiq.rate_limits.backends import RedisBackend as RateLimitBackend
from dramatiq.results import ResultFailure, Results
from dramatiq.results.backends import RedisBackend

url, *tag = sys.argv[1:]
broker = RedisBroker(url=url, namespace=tag[0] if tag else "dramatiq")
broker.add_middleware(Results(backend=RedisBackend(url=url), store_results=True))
dramatiq.set_broker(broker)
mutex = rate_limits.ConcurrentRateLimiter(RateLimitBackend(url=url), "adding", limit=1)
attempts = []


@dramatiq.actor(max_retries=0)
def add(numbers):
    with mutex.acquire():
        return sum(numbers)


@dramatiq.actor(max_retries=2, min_backoff=10, max_backoff=10)
def succeed_at_last():
    attempts.append(None)
    if len(attempts) < 3:
        raise ValueError("not yet")
    return len(attempts)


def result_of(message):
    return message.get_result(block=True, timeout=3_600_000)


worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
worker.start()
assert result_of(add.send([1, 2])) == 3
assert result_of(succeed_at_last.send()) == 3
assert result_of(add.send_with_options(args=([3, 4],), delay=200)) == 7
with TestCase().assertRaisesRegex(ResultFailure, "TypeError"):  # noqa: PT027
    result_of(add.send(["no number"]))
broker.join("default", timeout=3_600_000)
worker.stop()
print("ok")
