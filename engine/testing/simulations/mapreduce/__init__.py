"""Simulation of a MapReduce job.

`simulation` has the cluster and its faults, `simulated_coordinator` runs the production scheduler,
`simulated_worker` implements the worker's side of the protocol, `job_inputs` are ranges, batches,
streams and bad records, `job_files` are on a simulated disk, `invariants` checks that each record
counts exactly once and `stream_invariants` that chunks are shared, and `mutants` holds known bugs.
"""
