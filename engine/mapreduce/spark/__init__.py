"""Running a job on a Spark cluster, with the same output as on one computer.

`cluster_job` divides a job into `tasks`, and `task_sender` passes these to a Spark `session`. That
is the caller's own session, or one in a separate `driver` process. In either, `submitter` runs the
tasks as Spark jobs. Executors get engine and the job's code from an `archive` in the
`shared_folder`, which is on a network file system or in `object_storage`.
"""
