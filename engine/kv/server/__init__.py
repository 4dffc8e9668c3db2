"""Server side of the store: one replica process and its clients.

`engine.store_replica` assembles the replica of `engine kv serve`, and `process.py` runs it.
`request_handler.py` connects clients with Raft: it batches requests into log entries and read-index
rounds.
`watchers.py` sends events to watches, which `watch_index.py` finds by key. `frame_rights.py` checks
the rights of requests. `level_negotiation.py` raises the format level. `admission.py` keeps writes
within the quota, which `memory_watch.py` and `disk_watch.py` lower, and `deletion_reserve.py`
admits deletions on full disks. `revocations.py` delays answers until keys are deleted.
`maintenance.py`, `restart.py`, `slowlog.py` and `corruption_check.py` serve operators.
"""
