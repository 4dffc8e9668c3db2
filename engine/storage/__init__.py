"""Durable storage: write-ahead log, snapshots, job journal, and sorted runs of MapReduce.

* `wal`: `WriteAheadLog`, shared by all Raft groups of a process. It consists of `segments` in the
  format of `log_format`; `log_index` has the position of each entry in memory, `log_reader` reads
  entries back, `recovery` tells torn writes from damage after a crash, and `log_opening` writes the
  segment that a start begins.
* `snapshots`: `SnapshotStore`, the snapshots of one group
* `member_dir`: data directory of one replica, with its member ID and a lock
* `journal`: `Journal`, the append-only log of a MapReduce job
* `sorted_runs` and `external_merge`: map output on disk, and its merge within a memory limit
* `files` and `filesystem`: atomic writes and fsync, and the file interface that the simulator
  implements as well

Start with `entries`, the records that a log contains, then `wal`.
"""
