"""Administration of store clusters.

* `lifecycle.py` runs `engine kv up` with the supervisor of `supervisor.py`, and
  `supervisor_process.py` starts that command from a program. `startup_progress.py` detects a stuck
  startup, and `log_rotation.py` limits the size of log files.
  `supervisor_record.py` is the file in which a supervisor describes its replicas.
* `cluster_control.py` stops a running cluster, and `endpoints.py` connects to the replicas of any
  cluster.
* `members.py` changes the members of a cluster on this machine, and `host_members.py` those of one
  on several hosts.
* `backup.py` saves and restores backups, and `force_new_cluster.py` continues after a lost
  majority. Both use `revision_bump.py`.
* `upgrade.py` restarts the replicas one by one, with `restart_methods.py`.
* `metrics.py` formats metrics for Prometheus, and `status_warnings.py` finds the warnings of
  `engine kv status`. `snapshot_progress.py` describes the transfer of a snapshot.
"""
