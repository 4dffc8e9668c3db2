"""Redis protocol (RESP2 and RESP3) gateway to the key/value store, one in each replica.

Any replica accepts Redis clients and forwards their commands to the leader. Files take the names of
Redis' own source where there is one. In the order of reading:

* `gateway`: `Gateway` connects clients to the store and dispatches their commands, which see it as
  a `command_gateway`; `orderly_stop` finishes its work before the replica exits;
* `net`: connections; `commands`: what the gateway does for each command; `store`: the way to
  the leader of a shard;
* `executor` runs the commands of `datatypes` at the leader; `lua`: the process that runs scripts;
  `databases`: where the keys of SELECT are;
* `acl`, `users`: authentication, permissions, and the users file;
* `replies` encodes the protocol, and `internal_errors` reports exceptions;
* `cluster_nodes`: a sharded store as clients of Redis Cluster see it;
* `transfer`: import from a Redis server, and export of commands for one.
"""
