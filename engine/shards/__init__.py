"""Sharded key/value store: the keys are divided into shards, and each shard is served by one Raft
group. Shards move between groups while the store keeps serving.

This package corresponds to two labs of MIT's 6.824: `shardctrler` (`shardmaster` in older years),
which is the module `controller`, and `shardkv`, which is the package `group`.

* `controller` stores the numbered configurations that assign shards to groups. `configurations`
  computes the next one, and `placement` distributes the shards evenly.
* `registry` records a random identity for each group. `admission` checks these identities before
  the controller sends a group its next configuration.
* `group` is the code that runs on the replicas of a group.
* `deployments` finds and starts the groups and the controller, on one machine or on several hosts.
* `admin` implements the commands of operators: status, moves, backup and restore.

In this package, a *part* of a store is one of its groups or its shard controller.
"""
