"""Redis commands that the gateway handles itself, or prepares for the executor at the leader.
`command_table` lists them together with those of `engine.redis.datatypes`.

* `multi`: MULTI, EXEC and WATCH.
* `script_commands`: EVAL and SCRIPT. `scripts` has Python versions of well-known Lua scripts.
* `pubsub`: subscriptions and PUBLISH.
* `scan`: SCAN, KEYS and DBSIZE. `keyspace_commands`: FLUSHDB and other commands on all keys.
* `key_pages` reads long lists of keys, and `pending_command` collects the store's responses.
* `connection_commands`, `client_commands`, `cluster_commands`, `command_info` and `info`: commands
  that access no keys.
"""
