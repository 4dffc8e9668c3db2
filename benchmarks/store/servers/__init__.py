"""Replicated key/value stores for the benchmark, each with three replicas on this computer.

Each module starts one store, finds its leader, runs its load generator and states its guarantees.
If a peer cannot run on this computer, it names the packages to install. `base.py` has the common
parts. All servers have their default settings, unless their `guarantee` names others.
"""

from __future__ import annotations

from store.servers.base import Store
from store.servers.engine_store import EngineStore
from store.servers.etcd import Etcd
from store.servers.pysyncobj import PySyncObj
from store.servers.redis import Redis

PEERS: dict[str, type[Store]] = {one.name: one for one in (Etcd, Redis, PySyncObj)}
"""Peers in the order of the table, which begins with engine."""

__all__ = ["PEERS", "EngineStore"]
