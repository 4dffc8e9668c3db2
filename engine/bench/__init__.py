"""Benchmarks of commands, jobs and stores: `engine bench` (docs/instruments/measuring.md).

* All produce a `results.Report`, which `page` and `markdown` show, and `compare` compares with
  another. `machine` describes the computer.
* Commands and jobs: `stopwatch` times processes, `rounds` runs them in turns and in duets unless
  `conflicts` forbids that, and `schedule` decides when to stop. `critical_path`, `growth` and
  `run_report` evaluate the runs.
* `command_runs` and `job_runs` define one run, and `command_benchmark` and `job_benchmark` the
  whole. `job_limits` divides the time that probes record in a job, and `job_diagnosis` explains it.
* Stores: `store_workload` has the mixes, `store_load` the loop around `engine.kernels.load`,
  `store_engine` and `store_redis` the two servers, `store_benchmark` rounds and failover, and
  `store_search` the choice of rates. `store_latencies`, `store_report` and `store_plots` conclude.
"""
