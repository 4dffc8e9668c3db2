"""Simulated power loss for real processes: data that was not synced is lost.

`controller` records the writes of processes and injects disk errors. After a kill, `journal`
decides which changes are durable, and `rollback` undoes some or all of the others. `sectors` works
out which sectors of a file keep their new contents. `engine.testing.crash` feeds `journal` and
`sectors` from its own recording.
"""
