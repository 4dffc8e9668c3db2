"""Administration of store clusters.

`lifecycle.py` runs `engine kv up` with the supervisor of `supervisor.py`, and
`supervisor_process.py` starts that command from a program. `startup_progress.py` detects a stuck
startup, and `cluster_control.py` stops a running cluster. `endpoints.py` connects to the replicas
of any cluster. `members.py` and `host_members.py`, `backup.py` and
`force_new_cluster.py` (both with `revision_bump.py`), `upgrade.py` (with `restart_methods.py`) and
`metrics.py` implement the other admin verbs, and `status_warnings.py` finds the warnings of
`status`. `log_rotation.py` limits the size of log files.
"""
