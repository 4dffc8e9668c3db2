"""The worker's side of a job: map, spill, shuffle and reduce.

This is the worker of the lab `mr` of MIT's 6.824.

`worker` receives tasks, and `task_runner` passes them to an `executor`. Each kind of job has an
executor of its own: Python, Arrow batches, streaming, and the built-in jobs that use compiled
kernels. The executors of Python jobs leave storing and writing the pairs to a `task_output`.
"""
