"""Benchmarks of the store. `servers/` starts the compared stores; `peers/` has their clients."""
