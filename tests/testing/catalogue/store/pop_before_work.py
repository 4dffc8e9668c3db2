"""Removes a job from a Redis list before its result is saved. The twin removes it afterwards."""

from store_program import IS_FAULTY, expect, redis_client, retry, run

client = redis_client()
FILL = "if redis.call('setnx', KEYS[2], 1) == 1 then redis.call('rpush', KEYS[1], unpack(ARGV)) end"


def main():
    retry(client.eval, FILL, 2, "{jobs}", "{jobs}filled", *range(6))
    while job := retry(client.lindex, "{jobs}", 0):
        if IS_FAULTY:
            retry(client.lrem, "{jobs}", 1, job)
        retry(client.hset, "squares", job, int(job) ** 2)
        if not IS_FAULTY:
            retry(client.lrem, "{jobs}", 1, job)


def check():
    expect(retry(client.hlen, "squares"), 6)


run(main, check)
