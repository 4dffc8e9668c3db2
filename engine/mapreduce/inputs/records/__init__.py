"""Formats of records: `record_formats` has their table, and each has a `RecordReader` here."""
