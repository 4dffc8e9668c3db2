"""Worker processes: `supervisor` starts them and reports their exits. `zygote` and
`process_starters` are the ways to start them, `zygote_process` is the process that forks them, and
`progress_pages` is shared memory with their progress."""
