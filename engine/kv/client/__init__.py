"""Blocking client of the store (`Store`), and the protocol logic that it shares with `AsyncStore`.

* `store.py` has the public classes.
* `process_connections.py` lets threads share a `Store`, using the sockets in `connection.py` and
  the background thread in `connection_thread.py`. `connection_aio.py` does the same for
  `engine.kv.aio`.
* `operations.py` builds each request and its decoder, and `response_errors.py` converts result
  codes to errors. `reads.py`, `scans.py`, `deletes.py` and `pipeline.py` implement the calls that
  need several requests.
* `core.py` is the I/O-free core: batching, retries, leader redirects, and sessions against
  duplicate requests. `pending_requests.py` defines its records. `routing_core.py` routes requests
  to the groups of a sharded store, and `watches/` implements watches.
* `member_follower.py` follows changes of the group's members, and `known_members.py` remembers
  them. `idle_poller.py` keeps doing that while a `Store` makes no requests.
* `kinds.py` recognizes keys that hold Redis containers, and `members.py` and `consumer_groups.py`
  read their contents.
* `key_export.py`, `key_import.py` and `effect_import.py` export and import keys in the format of
  `key_records.py`. `json_bytes.py` and `member_json.py` convert keys, values and members for JSON,
  and `txn_json.py` parses the transactions of the command line.

The public names are imported on first use, so that the core can be imported without ZeroMQ.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from engine.kv.client.kinds import WrongKind
    from engine.kv.client.operations import CompareFailed, Info, KeyValue, LeaseInfo, Page, Txn
    from engine.kv.client.pipeline import Pipeline
    from engine.kv.client.store import Lease, Store, VersionUnknown, WatchStream
    from engine.kv.client.watches.watch import Event
    from engine.kv.state.event_history import Compacted

__all__ = [
    "Compacted",
    "CompareFailed",
    "Event",
    "Info",
    "KeyValue",
    "Lease",
    "LeaseInfo",
    "Page",
    "Pipeline",
    "Store",
    "Txn",
    "VersionUnknown",
    "WatchStream",
    "WrongKind",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return globals().setdefault(name, getattr(import_module("engine.kv.client.store"), name))
