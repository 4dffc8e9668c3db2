"""Raft as a library: a plain Python class as a replicated service (docs/store/library.md).

    class Counter:
        value = 0

        @command
        def add(self, amount):
            self.value += amount
            return self.value

    with Replicas(Counter, "data"), connect(Counter, "data") as counter:
        counter.add(5)

The object is the state machine of a replica of the store, so sessions, retries, linearizable reads,
snapshots, members, keys and the supervisor are the store's.

`definition.py` finds and checks a class, and `fingerprint.py` the code on which its commands
depend; `last_digest.py` checks a replay, and `outside_state.py` what no snapshot has, with
`reachable_state.py` and `harmless_variables.py`. `values.py` encodes values, with `ropes.py` and
`time_zones.py`, and `calls.py` calls and their outcomes. In a replica, `request_handler.py` runs
`state_machine.py`, and `query_rounds.py` its queries, in `query_process.py`; `comparison.py`
compares the digests of `trail.py` by `messages.py`, and `repair.py` replaces a state that differs.
`client.py`, `aio.py` and `replicas.py` are for programs, `text_values.py` for the shell, and
`model.py` for the linearizability checker.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from engine.replicated.calls import MethodFailed
from engine.replicated.definition import command, query

if TYPE_CHECKING:
    from engine.replicated.aio import connect_async
    from engine.replicated.client import connect
    from engine.replicated.replicas import Replicas

__all__ = ["MethodFailed", "Replicas", "command", "connect", "connect_async", "query"]

_MODULES = {"Replicas": "replicas", "connect": "client", "connect_async": "aio"}


def __getattr__(name: str) -> Any:
    """Import a name when it is first used, since replicas need no client."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib

    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
