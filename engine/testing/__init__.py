"""Tools for testing: the simulator, the model checker, and faults for real processes.

Production code never imports this package. Only the commands `engine sim`, `engine chaos` and
`engine playground`, the tests and the benchmarks do; `tests/test_architecture.py` checks that.

* `simulator`: virtual time, a simulated network and simulated disks, all drawn from a seed.
* `simulations`: one simulation per service, which runs the production code in the simulator, checks
  its invariants, and has mutants: known bugs that the simulation must detect.
* `model_checker`: visits all states of a small Raft group.
* `chaos`: real processes with real disks and sockets, and the same kinds of faults.
* `playground` and its parts `playground_*`: a store and a job with faults from a web page.
"""
