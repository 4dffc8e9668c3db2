"""Copying of keys between a store and a Redis server, for `engine kv import` and `engine kv
export`.

* `redis_import` copies a server's keys into a store. `source` and `source_rows` read them from
  the server, through `connection`.
* `command_export` turns the keys of a store into Redis commands.
"""
