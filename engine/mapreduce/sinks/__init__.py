"""Outputs that are not a local directory: a store, or a URL of fsspec.

`staging` runs the job into a local directory, and then passes its files to a `sink`.
"""
