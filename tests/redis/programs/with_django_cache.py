"""Django's own cache backend, and sessions in it."""

import sys

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

BACKEND = "django.core.cache.backends.redis.RedisCache"
settings.configure(
    SECRET_KEY="x", CACHES={"default": {"BACKEND": BACKEND, "LOCATION": sys.argv[1]}}
)

cache.set("page", {"title": "Home"}, 3600)
assert cache.get("page") == {"title": "Home"}
assert not cache.add("page", "other")
assert cache.touch("page", None)
cache.set_many({"a": 1, "b": 2}, 3600)
assert cache.incr("a", 10) == 11
assert cache.get_many(["a", "b", "c"]) == {"a": 11, "b": 2}
cache.delete_many(["a", "b"])
assert cache.get_or_set("a", "default") == "default"

pages = {f"page:{number}": number for number in range(5000)}
cache.set_many(pages, 3600)
assert cache.get_many(pages) == pages
cache.delete_many(pages)
assert cache.get_many(pages) == {}

session = SessionStore()
session["user"] = "alice"
session.create()
first_key = session.session_key
session.cycle_key()
assert SessionStore(session.session_key)["user"] == "alice"
assert not session.exists(first_key)

cache.clear()
assert cache.get("page") is None
assert not session.exists(session.session_key)
print("ok")
