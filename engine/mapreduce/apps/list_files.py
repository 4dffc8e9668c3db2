"""Reads the file of `--stop-words` or `--lemmas`, which may be compressed or UTF-16."""

from __future__ import annotations

import os
from functools import partial

from engine.bounded_input import over_limit, read_limited
from engine.errors import UsageError, unreadable_file
from engine.kernels.lines import is_utf8
from engine.mapreduce.inputs.blocks import Reading, RecordTooLong
from engine.mapreduce.inputs.decoding.unpacking import open_data
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.records.record_formats import LINES


def read_list_file(flag: str, path: str, bytes_max: int, content: str) -> bytes:
    """Return the UTF-8 text of the file that a flag names. Raises an EngineError.

    `content` describes the expected list, for the message about a missing file.
    """
    name = f"{flag} {path}"
    try:
        with open(path, "rb") as file:
            stored = read_limited(file, bytes_max, name)
    except OSError as error:
        missing = f"{name}: no such file; name a text file with {content}."
        raise unreadable_file(path, error, missing=missing) from error
    entry, data = InputFile(os.path.abspath(path), (len(stored), 0, 0)), bytearray()
    open_file = partial(open_data, entry.path, stored)
    too_large = UsageError(f"{over_limit(name, None, bytes_max)}.")
    try:
        for block in DocumentReader(Reading(LINES)).read(entry, "", open_file, bytes_max):
            data += block.data + b"\n"
            if len(data) > bytes_max + 1:
                raise too_large
    except RecordTooLong:
        raise too_large from None
    if not is_utf8(data):
        raise UsageError(f"{name}: is not UTF-8; save it as plain text (UTF-8).")
    return bytes(data)
