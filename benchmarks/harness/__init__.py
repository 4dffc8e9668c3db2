"""Parts that all benchmarks share: steps, rounds, targets and the description of the machine."""
