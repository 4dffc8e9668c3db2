"""Redis protocol (RESP2 and RESP3) gateway to the key/value store. Each replica runs one.

Any replica accepts Redis clients and forwards their commands to the leader. Files are named after
those in Redis' own source where there is a counterpart. In the order of reading:

* `gateway` accepts clients and dispatches their commands. `command_gateway` is the interface that
  commands use, and `orderly_stop` finishes pending work before the replica exits.
* `net` handles the connections.
* `commands` implements the gateway's side of each command.
* `store` forwards requests to the leader of the right shard.
* `executor` runs commands at the leader. `datatypes` implements them, and `lua` runs scripts.
* `databases` maps the numbered databases of SELECT to key prefixes.
* `acl` and `users` handle authentication, permissions and the users file.
* `replies` encodes replies, and `internal_errors` reports unexpected exceptions.
* `cluster_nodes` presents a sharded store to clients as a Redis Cluster.
* `transfer` imports keys from a Redis server, and exports keys as Redis commands.
"""
