"""Environments, which carry out the scheduler's I/O and run its tasks.

`coordinator` uses worker processes and sockets, `forked_environment` forked children, and
`inline_environment` the calling process. `job_environment` is their base class.
"""
