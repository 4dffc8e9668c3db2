"""Redis traffic, which the simulations of the plain and of the sharded store add to some seeds.

`workload` has the clients and the checks, `simulated_gateway` their access to the store, `scripts`
a stand-in for Lua, `model` the sequential model for the linearizability search, and `mutants` holds
known bugs. `consumer_groups`, `group_model` and `group_mutants` are the same for streams.
"""
