"""Dramatiq on Redis, for `engine chaos --server`. The jobs of a dead worker return after 3 s."""

import os
import time
from pathlib import Path

import dramatiq
from dramatiq.brokers.redis import RedisBroker

ROLES = {"broker": 1, "worker": 2}


def work(job, log):
    time.sleep(0.1)
    with open(log, "a") as file:
        file.write(f"{job}\n")


def actor_at(url):
    broker = RedisBroker(url=url, heartbeat_timeout=3000, maintenance_chance=1_000_000)
    dramatiq.set_broker(broker)
    return dramatiq.actor(work, broker=broker)


def url_of(node):
    return f"redis://{node.cluster[0].host}:{node.port}"


def command(node):
    if node.role == "broker":
        return f"redis-server --bind {node.host} --port {node.port} --protected-mode no --save ''"
    return f"BROKER={url_of(node)} dramatiq {Path(__file__).stem} --processes 1 --threads 2"


class Client:
    def __init__(self, node):
        self.actor, self.log = actor_at(url_of(node)), Path(node.shared_dir, "finished")
        self.log.touch()

    def submit(self, job):
        self.actor.send(job, str(self.log))

    def finished(self):
        return self.log.read_text().split()


if "BROKER" in os.environ:
    actor_at(os.environ["BROKER"])
