"""Watches from the present when its watch has ended. The twin reads the keys again."""

from store_program import IS_FAULTY, expect, native_client, retry

from engine.kv.client import Compacted

store, seen = native_client(), set()
watch = retry(store.watch, "order/", prefix=True)
for number in range(12):
    key = b"order/%d" % number
    retry(store.put, key, "new")
    try:
        while key not in seen:
            seen.add(next(watch).key)
    except Compacted:
        watch = retry(store.watch, "order/", prefix=True)
        if not IS_FAULTY:
            seen |= retry(lambda: {row.key for row in store.prefix("order/")})
expect(len(seen), 12)
