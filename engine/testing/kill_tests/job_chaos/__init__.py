"""Kill tests of a job: `engine mr chaos`.

The job runs once undisturbed, then under faults, then in experiments, and all outputs must be
equal. Every run is the production coordinator with its worker processes; this package wraps some of
their functions. In the order of reading:

* `runner`: the sequence of runs, and the verdict.
* `fault_plan`: the points of a job's progress, and the faults that a seed places there.
* `job_run`: one run. It starts the coordinator, sends the signals, and resumes a killed job.
* `hooks`: wrappers in coordinator and workers, which report each point and wait there.
* `accesses`, `native_accesses`: record the files that the job opens, and its connections.
* `side_files`: the files that the job writes beside its output, and whether it writes them twice.
  `file_contents` compares those that it updates in place, such as databases.
* `unseen_effects`: the servers and programs whose effects the test cannot see.
* `experiments`: runs that change one condition each, and the cause that a difference shows.
* `findings`: turns an experiment with a different output into evidence and advice.
* `variation`, `virtual_clock`: apply the conditions of an experiment inside a worker.
* `call_trace`, `differences`: find the first method call and output row in which two runs differ.
"""
