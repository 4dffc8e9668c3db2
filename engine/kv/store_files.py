"""The local files of a store, which no command may replace with its result."""

from __future__ import annotations

import os
from collections.abc import Iterator


def store_files(cluster: str | None, token: str | None) -> Iterator[str]:
    """Yield the files and folders of the store that `cluster` names, and of its credentials."""
    from glob import escape, glob

    if token:
        yield from (token, f"{token}.secret")
    if not cluster or not os.path.exists(cluster):
        return
    folder = cluster if os.path.isdir(cluster) else os.path.dirname(os.path.abspath(cluster))
    if folder != cluster:
        yield cluster
    for name in ("cluster.json", "cluster.toml", "redis.json", "sharded", "keys", "shards"):
        yield os.path.join(folder, name)
    for pattern in ("*/member", "data/*/member"):
        yield from map(os.path.dirname, glob(os.path.join(escape(folder), pattern)))
