"""Benchmarks of the linearizability checker, with its histories, and of `engine crash`."""
