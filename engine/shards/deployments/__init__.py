"""Deployments of a sharded store: where its groups and its shard controller run.

`deployment` defines the interface, and `lookup` picks the implementation for the folder, cluster
file or endpoints that an operator gives.

* On one machine, `store_folders` checks the store's folders, `store_start` starts the replicas in
  them, `store_supervisor` restarts parts that die, and `local_store` adds and removes groups.
* The modules `host_*` are for a store on several hosts.
* `endpoint_deployment` is for groups that were started and connected by hand.
* `neighbours` finds the replicas that share a disk.
"""
