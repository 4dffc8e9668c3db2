"""Loading a user's job in another process: its code, and the values that its program has set.

`job_loader` finds a job by its name, and `worker_job` creates it in a worker. A worker has one of:

* a copy of the program: `program_copy`, with `reachable` and `random_states`;
* the state that the program has sent: `capture` collects a `program_state`, which `object_codec`
  encodes. Such a worker imports the user's modules under the `import_guard`.

`variable_digests` and `step_digest` show whether a resumed job has changed.
"""
