"""Benchmark of the linearizability checker, with its histories."""
