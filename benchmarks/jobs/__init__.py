"""Benchmarks of jobs, with their inputs and reports. `peers/` has the compared programs."""
