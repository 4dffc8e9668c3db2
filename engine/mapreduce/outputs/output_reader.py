"""Reads the records of a finished output, whatever its format."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, BinaryIO

from engine.errors import NotFoundError
from engine.mapreduce.outputs.output_committer import read_manifest
from engine.mapreduce.outputs.output_formats import (
    OutputFormat,
    format_of_manifest,
    require_parquet,
)

__all__ = ["read_output"]

_CHUNK_BYTES = 1 << 20


def read_output(folder: str | os.PathLike[str]) -> Iterator[Any]:
    """Yield the records of a finished output folder, in the order of its manifest.

    They are lines without their ends for text, dicts for CSV, JSON lines and Parquet, and
    (key, value) for pairs. Raises NotFoundError if the output is not complete.
    """
    for _, records in read_files(os.fspath(folder)):
        yield from records


def read_files(folder: str) -> Iterator[tuple[str, Iterator[Any]]]:
    """Yield the path of each output file with an iterator over its records. That iterator is only
    valid until the next file is requested."""
    manifest = read_manifest(folder)
    if manifest is None:
        raise NotFoundError(f"{folder} holds no complete output of a job: it has no manifest.")
    form = format_of_manifest(manifest)
    for entry in manifest["files"]:
        path = os.path.join(folder, entry["name"])
        try:
            file = open(path, "rb")
        except FileNotFoundError:
            raise NotFoundError(f"{path} is in the manifest, but does not exist.") from None
        with file:
            yield path, read_records(form, file)


def read_records(form: OutputFormat, file: BinaryIO) -> Iterator[Any]:
    """Yield the records of an open output file."""
    with form.stream(file, "rb") as source:
        yield from _parse(form, source)


def _parse(form: OutputFormat, source: BinaryIO) -> Iterator[Any]:
    if form.name == "text":
        for lines in _whole_lines(source):
            yield from lines.decode("utf-8", "surrogateescape").removesuffix("\n").split("\n")
    elif form.name == "pairs":
        from engine.mapreduce.outputs.pair_files import decode_pairs

        for lines in _whole_lines(source):
            yield from decode_pairs(lines)
    elif form.name == "jsonl":
        import json

        yield from map(json.loads, source)
    else:
        if form.name == "parquet":
            require_parquet()
        yield from form.table().read_rows(source)


def _whole_lines(source: BinaryIO) -> Iterator[bytes]:
    while data := source.read(_CHUNK_BYTES):
        yield data if data.endswith(b"\n") else data + source.readline()
