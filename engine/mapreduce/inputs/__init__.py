"""Inputs of a job: finding the files, decoding them, cutting splits, and reading their records.

`splits` runs when a job is planned, and `record_reader` in each map task. An input that cannot be
read in place is read through a local copy (`input_copies`).
"""
