"""Redis traffic, which the simulations of the plain and of the sharded store add to some seeds.

* `workload`: the clients, and the checks of what they observe.
* `simulated_gateway`: the process through which the clients reach the store.
* `scripts`: a replacement for the Lua interpreter.
* `model`: the sequential model for the linearizability search.
* `mutants`: known bugs that the simulations must find.
* `consumer_groups`, `group_model`, `group_mutants`: workload, model and mutants for Redis streams.
"""
