"""Flask-Limiter and limits: three requests an hour, in each kind of window, and `reset()`."""

import sys

import redis
from flask import Flask
from flask_limiter import Limiter
from limits import parse, storage, strategies

url = sys.argv[1]

for strategy in ("fixed-window", "sliding-window-counter", "moving-window"):
    app = Flask(__name__)
    app.testing = True
    limiter = Limiter(
        lambda: "alice", app=app, storage_uri=url, strategy=strategy, headers_enabled=True
    )
    app.get("/")(limiter.limit("3 per hour")(lambda: "hello"))
    responses = [app.test_client().get("/") for _ in range(5)]
    assert [response.status_code for response in responses] == [200, 200, 200, 429, 429]
    assert [response.headers["X-RateLimit-Remaining"] for response in responses] == list("21000")
    limiter.reset()
    assert app.test_client().get("/").headers["X-RateLimit-Remaining"] == "2"
    limiter.reset()

window, limit = (
    strategies.SlidingWindowCounterRateLimiter(storage.storage_from_string(url)),
    parse("9/hour"),
)
assert window.hit(limit, "bob", cost=8)
# A counter lives for two windows. With less than one left, the next hit renames it.
client = redis.from_url(url)
(counter,) = client.keys("*bob*")
client.expire(counter, 3599)
assert window.hit(limit, "bob")
assert sorted(client.mget(client.keys("*bob*"))) == [b"1", b"8"]
assert not window.hit(limit, "bob", cost=5)
window.clear(limit, "bob")
assert window.hit(limit, "bob", cost=9)
print("ok")
