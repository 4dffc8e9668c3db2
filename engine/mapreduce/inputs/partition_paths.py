"""Reads the folders named like `day=1` in a path."""

from __future__ import annotations

from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.job import path_to_text

NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


def partitions_of(path: str) -> dict[str, str | None]:
    """Return the partition columns in a path, such as {"day": "1"} for `logs/day=1/a.csv`. If a
    name occurs twice, the inner folder wins."""
    if "=" not in path:
        return {}
    from urllib.parse import unquote

    folders = (part.partition("=") for part in path_to_text(public_name(path)).split("/")[:-1])
    return {
        unquote(name): None if value == NULL_PARTITION else unquote(value)
        for name, sign, value in folders
        if name and sign
    }


def are_other_partitions(path: str, other: str) -> bool:
    """Return whether a partition column has different values in two paths."""
    columns = partitions_of(path)
    return any(columns.get(name, value) != value for name, value in partitions_of(other).items())


def has_more_columns(path: str, other: str) -> bool:
    """Return whether a path to a file shows more partition columns than another path to it."""
    return len(partitions_of(path)) > len(partitions_of(other))
