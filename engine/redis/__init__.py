"""Redis protocol (RESP2 and RESP3) gateway to the key/value store, one in each replica.

Any replica accepts Redis clients and forwards their commands to the leader. Files take the names of
Redis' own source where there is one. In the order of reading:

* `gateway`: `Gateway` connects clients to the store and dispatches their commands;
* `networking`: `RespListener`, sockets and buffers with backpressure; `tls` adds TLS;
* `acl`, `users`: authentication, permissions, and the users file;
* `command_table`: arity, flags and keys of each command; `inline_commands` and `replies` parse and
  encode the protocol;
* `store_access`: interface to the store, which `whole_store` and `sharded_store` implement;
  `store_part` runs the commands whose keys are in one state machine;
* `simple_commands`: commands that do not read before they write, with `multi_key_writes` for MSET
  and DEL; `pending_command` collects the responses; `internal_errors` reports exceptions;
* `transaction`, `optimistic_batches`, `txn_view`: commands that read before they write, with
  `strings` and `scripts` as their functions; `expire` maps times to live to leases;
* `script_commands`: EVAL and SCRIPT; `lua_process` sends `lua_jobs` to the child process
  `lua_worker`, where `lua_sandbox` runs scripts with the globals of `sandbox.lua`;
* `multi`: MULTI, EXEC and WATCH; `scan`: SCAN, KEYS and DBSIZE; `keyspace_commands`: FLUSHDB and
  others for all keys; `key_pages` reads long lists of keys;
* `connection_commands`, `client_commands`, `command_info`, `info`: commands that access no keys;
* `leader_forwarder`: sends requests to the leader of the replica's own group and retries them;
  `request_buffers`, `in_flight_frame`: frames of requests before and after they are sent.

In a sharded store:

* `shard_forwarder`: sends requests to the groups that serve their shards and retries them, over the
  connections of `group_connections`;
* `divided_batch`, `divided_command`: commands whose keys are in several shards;
* `shard_leases`: expiry;
* `cluster_nodes`, `cluster_commands`: MOVED and CLUSTER, for clients of Redis Cluster.
"""
