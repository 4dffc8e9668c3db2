"""Counts visitors with INCR, which redis-py repeats by itself. The twin keeps a set."""

from store_program import IS_FAULTY, expect, redis_client, retry

client = redis_client()
for visitor in range(20):
    if IS_FAULTY:
        retry(client.incr, "visitors")
    else:
        retry(client.sadd, "visitors", visitor)
expect(int(retry(client.get if IS_FAULTY else client.scard, "visitors")), 20)
