"""Chaos testing: injects faults into real processes, as the simulator does with simulated ones.

`engine chaos` runs a store, injects faults, and checks its guarantees. Read the modules in this
order:

* `fault_plan`: the kinds of faults, schedules drawn from a seed, and plan files.
* `runner`: `ChaosRun`, one whole run. A `workload` of clients executes operations from a
  `generator`; a `checker` checks their histories for linearizability, and `invariants` checks
  watches and exactly-once writes.
* `nemesis`: `Nemesis` injects each fault into a `ReplicaGroup` (`replica_group`) and heals it.
* `full_disks`: checks that reads are answered while disks are full.
* `sharded_store`: adds a second group and a controller; `shard_faults` injects faults into them.
* `process_cluster`: `Cluster` starts any `engine` command as a child process, wrapped by
  `instrumented_process`, which can kill it at a named step (`failpoints`, `failpoint_hooks`).
* `keeper`: a helper process that starts servers by fork, and cleans up when the test dies.
* `proxy`: drops, delays and duplicates the messages between processes.
* `lost_disk`: lets a replica that has lost its disk ask the others to replace it.
* `power_loss`: discards what a killed process had not synced, and injects disk errors.
* `mutants`: disable one safety mechanism of a store, to test whether the checks notice.
* `process_group`: states of processes, and signals that stay within a process group.
"""
