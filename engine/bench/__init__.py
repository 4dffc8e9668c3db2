"""Benchmarks of commands, jobs and stores: `engine bench` (docs/instruments/measuring.md).

Every benchmark produces a `results.Report`. `page` and `markdown` display a report, `compare`
compares two reports with the statistics of `confidence`, `answers` words the result, and `machine`
describes the computer.

Two versions of a command or job are compared in two ways. In *turns* they run one after the other,
each on all cores. In a *duet* they run at the same time on one core, so that noise affects both
alike.

* Commands and jobs: `stopwatch` times processes, and `rounds` runs them in turns and duets.
  `footprint` traces what a warm-up uses, `conflicts` detects programs that cannot run at the same
  time, and `schedule` decides when to stop. `critical_path`, `growth` and `run_report` evaluate the
  runs. `revision` checks out a git revision, `revision_check` tests the files of its runs, and
  `revision_changes` finds changes that they miss.
* `command_runs` and `job_runs` define one run; `command_benchmark` and `job_benchmark` define the
  whole benchmark. `job_limits` divides a job's time among its stages, and `job_diagnosis` explains
  the result.
* Stores: `store_workload` defines the mixes of reads and writes, and `store_load` generates the
  load with `engine.kernels.load`. `store_engine` and `store_redis` connect to the two kinds of
  server. `store_benchmark` runs the rounds and the failover test, and `store_search` chooses
  request rates. `store_latencies`, `store_report` and `store_plots` evaluate the results.
  `store_cpu` reads a server's CPU time, and `store_lockstep` compares two servers by it.
"""
