"""Cluster file for `engine chaos --server`: each node runs a Redis that syncs every write, and a
Sentinel."""

from pathlib import Path

from redis import Sentinel
from redis.backoff import NoBackoff
from redis.retry import Retry


def command(node):
    first, folder = node.cluster[0], Path(node.dir)
    common = [f"bind {node.host}", "protected-mode no", f'dir "{folder}"']
    server = [f"port {node.port}", "appendonly yes", "appendfsync always"]
    server.append("repl-diskless-sync-delay 0")
    if node is not first:
        server.append(f"replicaof {first.host} {first.port}")
    sentinel = [
        f"port {node.peer_port}",
        f"sentinel monitor main {first.host} {first.port} 2",
        "sentinel down-after-milliseconds main 1000",
        "sentinel failover-timeout main 3000",
    ]
    (folder / "redis.conf").write_text("\n".join([*common, *server, ""]))
    (folder / "sentinel.conf").write_text("\n".join([*common, *sentinel, ""]))
    # A Sentinel that starts before the replicas have connected finds them ten seconds later.
    return """
        cd "$ENGINE_SERVER_DIR"
        redis-server ./redis.conf &
        sleep 2
        redis-server ./sentinel.conf --sentinel
    """


class Client:
    def __init__(self, node):
        options = {"retry": Retry(NoBackoff(), 0)}
        sentinel = Sentinel([(node.host, node.peer_port)], sentinel_kwargs=options, **options)
        self.redis = sentinel.master_for("main")

    def get(self, key):
        return self.redis.get(key)

    def put(self, key, value):
        self.redis.set(key, value)
