"""Reads the file of `--stop-words`."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from functools import partial

from engine.bounded_input import over_limit, parse_json, read_limited
from engine.errors import UsageError, unreadable_file
from engine.kernels.lines import is_utf8
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.decoding.unpacking import open_data
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.records.record_formats import LINES

BYTES_MAX = 4 << 20


def read_stop_words(path: str) -> str:
    """Return the text of a list of words, without the comments that begin with # or |.

    The file may be a JSON list, and compressed or UTF-16 like an input. Raises an EngineError.
    """
    name = f"--stop-words {path}"
    try:
        with open(path, "rb") as file:
            stored = read_limited(file, BYTES_MAX, name)
    except OSError as error:
        missing = (
            f"--stop-words {path}: no such file; name a text file with the words to leave out."
        )
        raise unreadable_file(path, error, missing=missing) from error
    entry, data = InputFile(os.path.abspath(path), (len(stored), 0, 0)), bytearray()
    open_file = partial(open_data, entry.path, stored)
    for block in DocumentReader(Reading(LINES)).read(entry, "", open_file, BYTES_MAX):
        data += block.data + b"\n"
        if len(data) > BYTES_MAX + 1:
            raise UsageError(f"{over_limit(name, None, BYTES_MAX)}.")
    if not is_utf8(data):
        raise UsageError(f"--stop-words {path}: is not UTF-8; save it as plain text (UTF-8).")
    if data.lstrip().startswith(b"["):
        with suppress(ValueError, TypeError):
            return "\n".join(parse_json(bytes(data)))
    return re.sub(r"[#|].*", "", data.decode())
