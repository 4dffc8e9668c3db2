"""Measures a blocking client: `client_loop.py STORE`, where STORE is a folder of `engine kv up` or
a redis:// URL.

For each line `OPERATION SECONDS` on stdin it sends requests one after the other for that long. It
then prints the elapsed seconds and the CPU seconds (of all its threads) per request. It also runs
with other builds of engine.
"""

import json
import sys
import time

VALUE = b"v" * 256
PAIRS = {f"key-{number:012}": VALUE for number in range(2000)}

if sys.argv[1].startswith("redis://"):
    import redis

    client = redis.Redis.from_url(sys.argv[1])
    put = client.set
else:
    from engine.kv.client import Store

    client = Store(sys.argv[1])
    put = client.put

OPERATIONS = {
    "put": (lambda: put("key", VALUE), 1),
    "put_ttl": (lambda: put("expiring", VALUE, ttl=86_400), 1),
    "get": (lambda: client.get("key"), 1),
    "put_many": (lambda: client.put_many(PAIRS), len(PAIRS)),
}

for line in sys.stdin:
    name, seconds = line.split()
    (call, size), count = OPERATIONS[name], 0
    began, cpu = time.perf_counter(), time.process_time()
    while time.perf_counter() < began + float(seconds):
        assert call()
        count += size
    taken = time.perf_counter() - began, time.process_time() - cpu
    print(json.dumps([one / count for one in taken]), flush=True)
