"""Common parts of the programs here, each of which is a faulty program and its corrected twin.

    python NAME.py faulty|correct|check

All clients have their default settings. A program with a function `check` is about its own death,
and runs with `--restart --check`.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.waiting import pause

IS_FAULTY = sys.argv[1] == "faulty"
NO_ANSWER = [ConnectionFailed, OutcomeUnknown]


def native_client():
    from engine.kv.client import Store

    return Store(os.environ["ENGINE_CLUSTER"])


def redis_client():
    import redis

    NO_ANSWER.append(redis.RedisError)
    return redis.Redis("127.0.0.1", int(os.environ["ENGINE_REDIS_PORT"]))


def work(seconds=0.02):
    pause(seconds)


def retry(call, *arguments, **options):
    while True:
        try:
            return call(*arguments, **options)
        except tuple(NO_ANSWER):
            work()


def in_threads(function, *arguments):
    with ThreadPoolExecutor(len(arguments)) as threads:
        return list(threads.map(function, arguments))


def expect(found, expected):
    if found != expected:
        sys.exit(f"wrong result: found {found}, expected {expected}")


def run(main, check):
    (check if sys.argv[1] == "check" else main)()
