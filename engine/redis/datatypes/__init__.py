"""Commands on keys as Redis defines them: functions of a `keyspace` and the command's words, which
return the reply or raise CommandError. They do no I/O, and `engine.redis.executor` runs them.

`keys`, `strings`, `hashes`, `lists`, `sets`, `sorted_sets` and `streams` each list their
`COMMANDS`. `command` describes one, `arguments` parses numbers, and `patterns` matches globs.
"""
