"""Simulated power loss for real processes: data that was not synced is lost.

`controller` records the writes of processes and injects disk errors. After a kill, `journal`
decides which changes are durable, `rollback` undoes others, and `sectors` does that for the
contents of a file. `engine.testing.crash` feeds `journal` and `sectors` from its own recording.
"""
