"""The worker's side of a job: map, spill, shuffle and reduce.

`worker` receives tasks, and `task_runner` passes them to an `executor`. There is one executor for
each kind of job: Python, native word count, sort and streaming.
"""
