"""Reads the file of `--stop-words` or `--lemmas`, which may be compressed."""

from __future__ import annotations

from engine.bounded_input import over_limit, read_limited
from engine.errors import UsageError, unreadable_file
from engine.mapreduce.inputs.decoding.decompression import DamagedInput
from engine.mapreduce.inputs.decoding.unpacking import Unpacker, open_data
from engine.mapreduce.inputs.file_types import check_supported
from engine.text_decoding import decode_text


def read_list_file(flag: str, path: str, bytes_max: int, content: str) -> str:
    """Return the text of the file that a flag names, with newlines as line ends. Raises an
    EngineError.

    `content` describes the expected list, for messages.
    """
    name = f"{flag} {path}"
    try:
        with open(path, "rb") as file:
            stored = read_limited(file, bytes_max, name)
    except OSError as error:
        missing = f"{name}: no such file; name a text file with {content}."
        raise unreadable_file(path, error, missing=missing) from error
    texts, left = [], bytes_max
    try:
        for found in Unpacker(None, type(None)).unpack(open_data(path, stored)):
            data = found.source.read(left + 1)
            if (left := left - len(data)) < 0:
                raise UsageError(f"{over_limit(name, None, bytes_max)}.")
            check_supported(path, data)
            texts.append(decode_text(data, name))
    except DamagedInput as error:
        raise UsageError(f"{name}: is damaged ({error}); copy the file again.") from error
    text = "\n".join(texts)
    if "\0" in text:
        raise UsageError(f"{name}: is not text; name a text file with {content}.")
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\N{BYTE ORDER MARK}", "")
