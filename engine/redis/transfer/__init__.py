"""Copies keys between a store and a Redis server, for `engine kv import` and `export`.

* `redis_import` copies a server's keys, which `source` and `source_rows` read on a `connection`;
* `command_export` turns the keys of a store into commands.
"""
