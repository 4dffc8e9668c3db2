"""Reads the records of a finished output, in a local folder or at a URL."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from engine.mapreduce.inputs.input_files import is_url
from engine.mapreduce.outputs.output_reader import read_output


def read_anywhere(output: str) -> Iterator[Any]:
    """Yield the records of a finished job's output, which is a local folder or a URL. They have the
    same form as from `read_output`."""
    if not is_url(output):
        yield from read_output(output)
        return
    from engine.mapreduce.sinks.remote_sink import RemoteSink

    for _, records in RemoteSink(output).read_files():
        yield from records
