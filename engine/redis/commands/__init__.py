"""Commands that the gateway handles itself, or prepares for the executor. `command_table` lists
them together with those of `engine.redis.datatypes`.

* `multi`: MULTI, EXEC and WATCH; `script_commands`: EVAL and SCRIPT; `scripts` are those that need
  no Lua; `pubsub`: subscriptions and PUBLISH;
* `scan`: SCAN, KEYS and DBSIZE; `keyspace_commands`: FLUSHDB and others for all keys; `key_pages`
  reads long lists of keys, and `pending_command` collects the responses;
* `connection_commands`, `client_commands`, `cluster_commands`, `command_info`, `info`: commands
  that access no keys.
"""
