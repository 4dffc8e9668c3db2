"""Celery, as broker and for results: a result, a retry, a failure, a delayed job, a chord, and
remote control. A second argument is a hash tag for all keys."""

import sys
from multiprocessing import get_context

from celery import Celery, chord

url, *tag = sys.argv[1:]
app = Celery("jobs", broker=url, backend=url)
if tag:
    app.conf.broker_transport_options = {"global_keyprefix": tag[0]}
    app.conf.result_backend_transport_options = {"global_keyprefix": tag[0]}


@app.task
def add(numbers):
    return sum(numbers)


@app.task(bind=True, autoretry_for=(ValueError,), default_retry_delay=0, max_retries=2)
def fail(self, times):
    if self.request.retries < times:
        raise ValueError("not yet")
    return self.request.retries


def check():
    assert add.delay([1, 2]).get(60) == 3
    assert fail.delay(2).get(60) == 2
    assert isinstance(fail.delay(3).get(60, propagate=False), ValueError)
    assert add.apply_async([[3, 4]], countdown=0.2, priority=6).get(60) == 7
    assert chord([add.s([number, 1]) for number in range(5)])(add.s()).get(60) == 15
    (answer,) = app.control.ping(timeout=3600, limit=1)
    assert list(answer.values()) == [{"ok": "pong"}]
    app.control.shutdown()


arguments = ["--quiet", "worker", "--pool=solo", "--without-mingle"]
worker = get_context("fork").Process(target=app.worker_main, args=[arguments])
worker.start()
try:
    check()
    worker.join(60)
    assert worker.exitcode == 0
finally:
    worker.kill()
print("ok")
