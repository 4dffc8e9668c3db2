"""Cluster file for `engine chaos --server` that tests engine's own store as a black box."""

import shutil
import subprocess
import sys

from engine.kv.client.store import Store

ENGINE = [sys.executable, "-m", "engine"]


def command(node):
    plan = f"{node.shared_dir}/plan"
    if node.number == 1:
        hosts = ",".join(one.host for one in node.cluster)
        subprocess.run([*ENGINE, "kv", "init", plan, "--hosts", hosts], check=True)
    shutil.copytree(f"{plan}/{node.host}", f"{node.dir}/store")
    return [*ENGINE, "kv", "serve", "--dir", f"{node.dir}/store", "--snapshot-bytes", 100_000]


class Client:
    def __init__(self, node):
        self.store = Store(f"{node.shared_dir}/plan/client")

    def get(self, key):
        entry = self.store.get(key)
        return entry.value if entry else None

    def put(self, key, value):
        self.store.put(key, value)

    def close(self):
        self.store.close()
