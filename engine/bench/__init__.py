"""Benchmarks of jobs and stores: `engine bench` (docs/instruments/measuring.md).

* Both produce a `results.Report`, which `page` draws and `compare` compares with another.
  `machine` describes the computer.
* Jobs: `stopwatch` times whole commands, `job_runs` makes the rounds, `job_limits` divides the time
  that `engine.mapreduce.execution.probes` records in the workers, and `job_report` concludes.
* Stores: `store_workload` has the mixes, `store_load` the loop around `engine.kernels.load`,
  `store_engine` and `store_redis` the two servers, `store_benchmark` rounds and failover, and
  `store_report` rows and plots.
"""
