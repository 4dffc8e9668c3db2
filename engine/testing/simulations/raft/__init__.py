"""Simulation of a Raft cluster, the counterpart of the `raft` lab in MIT's 6.824.

`simulation` has the clients and the liveness check, `cluster` starts and stops the nodes, `faults`
schedules the faults, `simulated_node` runs the production code on a simulated disk, `invariants`
checks Raft's safety properties after every event, and `mutants` holds known bugs.
"""
