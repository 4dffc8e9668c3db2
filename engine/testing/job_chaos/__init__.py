"""Kill tests of a job: `engine mr chaos`."""
