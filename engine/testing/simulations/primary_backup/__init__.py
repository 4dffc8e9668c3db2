"""Simulation of the primary/backup store: `simulation` has the cluster, `mutants` known bugs."""
