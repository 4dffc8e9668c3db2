"""Simulation of the primary/backup store, the counterpart of the `pbservice` lab in MIT's 6.824.

`simulation` has the cluster, and `mutants` has known bugs that it must find.
"""
