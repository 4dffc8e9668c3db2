"""The servers that the flags of `engine bench kv` name."""

from __future__ import annotations

import os
import shutil
from argparse import Namespace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.bench.store_cpu import CpuMeter
    from engine.bench.store_target import Target


def is_redis_url(text: str) -> bool:
    return text.lower().startswith(("redis://", "rediss://"))


def program_of(text: str) -> str | None:
    """Return the program that the value of `--against` names, or None if it names a server."""
    is_store = "://" in text or os.path.isdir(text) or text.endswith(".toml")
    return None if is_store else shutil.which(text)


def open_server(flags: Namespace, cluster: str | None, url: str | None) -> tuple[Target, CpuMeter]:
    """Connect to the user's Redis server at `url`, or else to the store `cluster`. The caller
    closes both results. Raises EngineError."""
    from engine.bench.store_cpu import RedisMeter, StoreMeter
    from engine.bench.store_engine import StoreTarget
    from engine.bench.store_redis import RedisTarget

    if url is not None:
        target = RedisTarget(url, timeout=flags.timeout)
        return target, RedisMeter(target)
    assert cluster is not None
    options = {"timeout": flags.timeout, "token": flags.token, "via": dict(flags.via)}
    return StoreTarget(cluster, **options), StoreMeter(cluster, **options)
