"""Readers for the formats of records, such as lines, CSV, JSON and Parquet. `record_formats` lists
the formats, and each has a subclass of `RecordReader` in this package."""
