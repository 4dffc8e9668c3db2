"""Implementations of the Redis commands that access keys.

Each is a function of a `Keyspace` and the command's arguments, which returns the reply or raises
CommandError. They do no I/O, and `engine.redis.executor` runs them.

`keys`, `strings`, `hashes`, `lists`, `sets`, `sorted_sets` and `streams` each list their
`COMMANDS`. `command` defines the entries of these lists, `arguments` parses numbers, and `patterns`
matches globs.

A hash, list, set, sorted set or stream is called a *container*. It is stored as ordered *rows*,
each of which is a byte string with a value. The *rank* of a row is its position in that order.
"""
