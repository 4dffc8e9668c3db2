"""Running a job on a Spark cluster, with the same output as on one computer.

The program (`cluster_job`, `session`) starts a `driver` process, which submits `tasks` to Spark's
executors. They get the engine and the job from an `archive`.
"""
