"""Server side of the store: what one replica process does for its clients.

`engine.store_replica` assembles the replica of `engine kv serve`, and `process.py` runs it.

* `request_handler.py` connects clients with Raft: it batches requests into log entries and
  read-index rounds. `frame_rights.py` checks the rights of requests.
* `watchers.py` sends events to watches, which `watch_index.py` finds by key.
* `level_negotiation.py` raises the format level.
* `admission.py` keeps writes within the quota. `memory_watch.py` and `disk_watch.py` lower the
  quota if memory or disk space is short, and `deletion_reserve.py` admits deletions on full disks.
* `revocations.py` delays the answer to a lease's revocation until its keys are deleted.
* `maintenance.py`, `restart.py`, `slowlog.py` and `corruption_check.py` serve operators.
"""
