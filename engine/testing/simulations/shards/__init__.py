"""Simulation of a sharded store: several groups of replicas that exchange shards.

The store is the counterpart of the `shardctrler` and `shardkv` labs in MIT's 6.824.

* `simulation`: the whole store, and the changes of its configuration.
* `simulated_group`, `simulated_controller`: the replicas of a group, and of the shard controller.
* `workload`: the clients and watchers.
* `misplaced_parts`: operators' mistakes, such as starting a group with empty disks.
* `invariants`: the checks.
* `mutants`: known bugs that the simulation must find.
"""
