"""Redis commands. `command_table` has the arity, flags, keys and function of each.

* `simple_commands`: commands that do not read before they write; `pending_command` collects the
  responses;
* `strings` and `scripts`: commands that read before they write, as functions of a `txn_view`, which
  run in a `transaction`;
* `multi`: MULTI, EXEC and WATCH; `script_commands`: EVAL and SCRIPT;
* `scan`: SCAN, KEYS and DBSIZE; `keyspace_commands`: FLUSHDB and others for all keys; `key_pages`
  reads long lists of keys;
* `connection_commands`, `client_commands`, `cluster_commands`, `command_info`, `info`: commands
  that access no keys.
"""
