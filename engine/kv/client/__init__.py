"""Blocking client of the store (`Store`), and the protocol logic that it shares with `AsyncStore`.

`store.py` has the public classes. `process_connections.py` lets threads
share a `Store`, with the sockets of `connection.py` and the thread of `connection_thread.py`.
`connection_aio.py` is their counterpart for `engine.kv.aio`. `added_names.py` leaves the names of
newer members to subclasses.

`operations.py` builds each request and its decoder,
`response_errors.py` converts result codes to errors; `reads.py`, `deletes.py` and `pipeline.py`
take several requests. `core.py` is the I/O-free core: batching, retries, leader redirects and
sessions against duplicate requests; `pending_requests.py` has its records. `watches` has the
watches. `txn_json.py` reads the transactions of the command line.

`member_follower.py` keeps the replicas of a connection current, with the knowledge of
`known_members.py`; `idle_poller.py` runs it between the requests of a `Store`.

`kinds.py` marks containers among the keys, and `members.py` and `consumer_groups.py` read them.

`key_export.py`, `key_import.py` and `effect_import.py` transfer keys in the format of
`key_records.py`. `json_bytes.py` and `member_json.py` convert keys, values and members for JSON.

The public names are imported on first use, since the core does not need ZeroMQ.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from engine.deprecation import keep_old_names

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


keep_old_names(__name__)
# `import *` of release 0.1 had these names too.
__all__ += ["Found", "Maybe"]
