"""Benchmarks of jobs and stores: `engine bench`."""
