"""Simulation of the replicated key/value store, on top of the simulated Raft cluster.

The store is the counterpart of the `kvraft` lab in MIT's 6.824.

`simulation` has the cluster, `workload` the clients and watchers, `simulated_replica` the replicas,
`invariants` the checks against a reference state, `model` the sequential model for the
linearizability search, and `mutants` holds known bugs.
"""
