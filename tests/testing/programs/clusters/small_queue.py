"""Workers on a queue in Redis, as a file for `engine chaos --server`, and their program.

A worker moves its job to a list of its own, and puts that list back when it starts. The variable
QUEUE_MISTAKE plants one of `MISTAKES`.
"""

import os
import signal
import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

MISTAKES = {
    "early-ack": "a worker acknowledges its job before it runs it",
    "drops-on-sigterm": "a worker acknowledges its job in `finally`, also when SIGTERM ends it",
}
MISTAKE = os.environ.get("QUEUE_MISTAKE", "")
JOB_SECONDS = 0.05
ROLES = {"broker": 1, "worker": 2}


def command(node):
    broker = node.cluster[0]
    if node.role == "worker":
        return [sys.executable, __file__, node.name, broker.host, broker.port]
    options = ["--protected-mode", "no", "--appendonly", "yes", "--appendfsync", "always"]
    return ["redis-server", "--bind", node.host, "--port", node.port, "--dir", node.dir, *options]


def connect(host, port):
    return redis.Redis(host, port, retry=Retry(NoBackoff(), 0))


class Client:
    def __init__(self, node):
        self.db = connect(node.host, node.port)

    def submit(self, job):
        self.db.rpush("queue", job)

    def finished(self):
        return self.db.lrange("finished", 0, -1)


def work(name, host, port):
    db = connect(host, port)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while db.lmove(name, "queue"):
        pass
    while True:
        if not (job := db.blmove("queue", name, 1)):
            continue
        if MISTAKE == "early-ack":
            db.delete(name)
        try:
            time.sleep(JOB_SECONDS)
            db.rpush("finished", job)
        finally:
            if MISTAKE == "drops-on-sigterm":
                db.delete(name)
        db.delete(name)


if __name__ == "__main__":
    work(*sys.argv[1:])
