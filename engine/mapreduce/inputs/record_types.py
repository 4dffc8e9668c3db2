"""Types of records: the values of `Job.records`, and the type that the name of a file shows."""

from __future__ import annotations

import os

from engine.mapreduce.job import Job

RECORD_TYPES = ("lines", "files", "csv", "jsonl", "parquet", "fixed", "pairs", "auto")
"""Values of `Job.records`."""
BINARY_TYPES = ("parquet", "fixed", "pairs")
"""Types whose files are never decoded as text."""
RECORD_BYTES_MAX = 64 << 20
"""A longer line is an error, because several copies of it would have to fit into memory."""
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".lzma", ".zst", ".zip")

_BY_SUFFIX = {
    ".csv": "csv",
    ".tsv": "csv",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".parquet": "parquet",
    ".pairs": "pairs",
}


def format_suffix(path: str) -> str:
    """Return the suffix of a file in lower case, without those of compression: ".csv"."""
    rest, suffix = os.path.splitext(path.lower())
    suffix = suffix.partition("#")[0]  # the number of a URL that differs only in its query
    while suffix in COMPRESSED_SUFFIXES:
        rest, suffix = os.path.splitext(rest)
    return suffix


def type_by_name(path: str) -> str:
    """Return the type of records that the name of a file shows, or "lines"."""
    return _BY_SUFFIX.get(format_suffix(path), "lines")


def record_type(job: Job, path: str) -> str:
    """Return the type of the records that a job reads from an input or its decoded copy."""
    return type_by_name(path) if job.records == "auto" else job.records


def needs_line_ends(job: Job, path: str) -> bool:
    """Return whether a job reads an input as lines of text, and not as words or as a whole."""
    return record_type(job, path) in ("lines", "csv", "jsonl") and job.native != "words"


def type_advice(path: str, kind: str) -> str:
    """Return a remark for messages if a file that is read as `kind` is named like another type."""
    named = type_by_name(path)
    return "" if named in (kind, "lines") else f' (its name suggests records = "{named}")'
