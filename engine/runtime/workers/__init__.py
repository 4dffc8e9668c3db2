"""Worker processes. `supervisor` starts all of them and reports their exits, and `fresh_process` is
its blocking interface for one process.

`zygote` and `process_starters` are the ways to start them, and `zygote_process` is the process that
forks them. `process_copy` makes a zygote that is a copy of a user's program; `threads` and
`descriptors` find out whether that is safe. `progress_pages` is shared memory with their progress.
"""
