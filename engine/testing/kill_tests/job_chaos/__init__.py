"""Kill tests of a job: `engine mr chaos`.

The job runs once undisturbed, then under faults, then in experiments, and all outputs must be
equal. Every run is the production coordinator with its worker processes; this package wraps some of
their functions. In the order of reading:

* `runner`: the sequence of runs, and the verdict.
* `fault_plan`: the points of a job's progress, and the faults that a seed places there.
* `job_run`: one run. It starts the coordinator, sends the signals, and resumes a killed job.
* `hooks`: the other side, in coordinator and workers, which stop at each point.
* `side_files`: the files that the job writes beside its output, and whether it writes them twice.
* `experiments`: runs that change one condition each, and the cause that a difference shows.
* `findings`: the evidence and the advice for such a cause.
* `variation`, `virtual_clock`: these changes, in a worker.
* `call_trace`, `differences`: the call of a method and the row of the output that differ first.
"""
