"""django-redis: a counter of four threads, a lock, 5,000 keys at once, sessions, and `clear()`."""

import sys
from concurrent.futures import ThreadPoolExecutor

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

BACKEND = "django_redis.cache.RedisCache"
settings.configure(
    SECRET_KEY="x", CACHES={"default": {"BACKEND": BACKEND, "LOCATION": sys.argv[1]}}
)

cache.set("visits", 0, 3600)
with ThreadPoolExecutor(4) as threads:
    counts = list(threads.map(lambda _: cache.incr("visits"), range(200)))
assert sorted(counts) == list(range(1, 201))
assert cache.decr("visits", 50) == 150
assert 0 < cache.ttl("visits") <= 3600
assert cache.incr("new", ignore_key_check=True) == 1

with cache.lock("report", timeout=3600):
    assert not cache.lock("report").acquire(blocking=False)
assert not cache.lock("report").locked()

pages = {f"page:{number}": number for number in range(5000)}
cache.set_many(pages)
assert set(cache.iter_keys("page:*", itersize=1000)) == set(pages)
assert cache.delete_pattern("page:*") == len(pages)
assert cache.get_many(pages) == {}

session = SessionStore()
session["user"] = "alice"
session.create()
assert SessionStore(session.session_key)["user"] == "alice"

cache.clear()
assert cache.keys("*") == []
print("ok")
