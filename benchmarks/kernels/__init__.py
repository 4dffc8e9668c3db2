"""Benchmark of the compiled code alone, to compare two builds."""
