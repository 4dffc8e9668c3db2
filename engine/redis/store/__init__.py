"""The gateway's access to the store. `whole_store` and `sharded_store` implement `store_access`.

* `store_part` runs the commands whose keys are in one state machine, with `optimistic_batches` for
  those that read before they write; `expire` maps times to live to leases;
* `leader_forwarder` sends requests to the leader of the replica's own group and retries them;
  `request_buffers` and `in_flight_frame` are frames of requests before and after they are sent.

In a sharded store:

* `shard_forwarder` sends requests to the groups that serve their shards, over `group_connections`;
* `divided_batch`, `divided_command`: commands whose keys are in several shards;
* `shard_leases`: expiry.
"""
