"""Starting and supervising worker processes.

* `supervisor`: starts the workers and reports their exits
* `fresh_process`: blocking interface to a supervisor, for a single process
* `process_starters`: starts each worker as a new interpreter
* `zygote`, `zygote_process`: start workers quickly, by forking them from a template process, the
  zygote
* `process_copy`: makes a zygote by forking the user's program; `threads` and `descriptors` check
  whether that is safe
* `progress_pages`: shared memory in which workers publish their progress
"""
