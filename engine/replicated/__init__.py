"""Raft as a library: a plain Python class as a replicated service (docs/store/library.md).

    class Counter:
        value = 0

        @command
        def add(self, amount):
            self.value += amount
            return self.value

    with Replicas(Counter, "data"), connect(Counter, "data") as counter:
        counter.add(5)

An object of the class is the state machine of a replica of the key/value store. So it gets the
store's sessions, retries, linearizable reads, snapshots, membership changes, access keys and
supervisor.

* For programs: `client.py`, `aio.py` and `replicas.py`. `text_values.py` parses arguments from the
  shell, and `model.py` is for the linearizability checker.
* `definition.py` finds and checks a class, and `fingerprint.py` detects changes to the code of its
  commands. `last_digest.py` checks that replaying the log gives the same results as before.
* `outside_state.py` detects state that a snapshot would miss, such as global variables, with the
  help of `reachable_state.py` and `harmless_variables.py`.
* `values.py` encodes values, with the help of `ropes.py` and `time_zones.py`. `calls.py` encodes
  calls and their outcomes.
* In a replica, `request_handler.py` drives `state_machine.py`. `query_rounds.py` schedules the
  queries, which run in `query_process.py`.
* `comparison.py` compares the replicas' checksums (`trail.py`, `messages.py`), and `repair.py`
  replaces the state of a replica that differs from the majority.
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
    """Import a public name of this package when it is first used, so that replicas do not load the
    client's modules."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib

    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
