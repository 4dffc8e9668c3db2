"""Simulation of a MapReduce job, the counterpart of the MapReduce lab (`mr`) in MIT's 6.824.

* `simulation`: the cluster and its faults.
* `simulated_coordinator`: runs the production scheduler.
* `simulated_worker`: implements the worker's side of the protocol.
* `job_inputs`: generates the input: ranges, batches, streams and bad records.
* `job_files`: the job's files, on a simulated disk.
* `invariants`: checks that each record counts exactly once.
* `stream_invariants`: checks that the chunks of a stream are shared among the workers.
* `mutants`: known bugs that the simulation must find.
"""
