"""Durable storage: write-ahead log, snapshots, job journal, and sorted runs of MapReduce.

The log and the snapshots do on a real disk what the `Persister` does in the labs of MIT's 6.824:
they keep Raft's state across a crash.

* `wal`: `WriteAheadLog`, shared by all Raft groups of a process. It consists of files, the
  `segments`, in the format of `log_format`. `log_index` keeps the position of each entry in memory,
  and `log_reader` reads entries back. At start-up, `recovery` distinguishes torn writes from
  damage, and `log_opening` writes a new segment.
* `snapshots`: `SnapshotStore`, the snapshots of one group
* `member_dir`: data directory of one replica, with its member ID and a lock
* `journal`: `Journal`, the append-only log of a MapReduce job
* `sorted_runs` and `external_merge`: map output on disk, and its merge within a memory limit
* `files`: atomic writes and fsync
* `filesystem`: the file interface of the log, which the simulator implements as well

Start with `entries`, the records that a log contains, then `wal`.
"""
