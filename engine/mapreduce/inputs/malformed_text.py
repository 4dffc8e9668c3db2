"""Malformed text: counts the bytes of inputs that are not UTF-8, and suggests an encoding.

Jobs read malformed bytes as U+FFFD, which is not a letter. A job only counts that it found some, so
the files are read again here to name them.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from itertools import chain

from engine.errors import EngineError
from engine.kernels.words import bad_bytes
from engine.mapreduce.inputs.decoding import (
    Decoding,
    decode_to_utf8,
    detect_decoding,
    open_input_texts,
)
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, is_url
from engine.mapreduce.inputs.record_types import BINARY_TYPES, record_type
from engine.mapreduce.inputs.text_encodings import detect_encoding, is_text
from engine.mapreduce.job import Job
from engine.mapreduce.request import limit_warnings
from engine.mapreduce.store_url import is_store_url
from engine.record import Record

_CHUNK_BYTES = 1 << 20
_ASCII = bytes(range(128))
_NO_LATIN_LETTERS = bytes(byte for byte in range(256) if not chr(byte).isalpha() or byte > 127)
_inside_words = re.compile(rb"(?<=[A-Za-z])[\x80-\xff](?=[A-Za-z])")
_PUNCTUATION = bytes([0x92, *range(0xA0, 0x100)])
"""Bytes inside words of cp1252: the apostrophe and letters. Others are letters on macOS and DOS."""


class _Utf8Statistics(Record):
    """Statistics of a text that was read as UTF-8."""

    malformed_bytes: int
    """Bytes that are not part of well-formed UTF-8."""
    characters: int
    """Well-formed characters beyond ASCII."""
    sample: bytes
    """A chunk of the text with malformed bytes."""


def describe_malformed(inputs: Iterable[InputFile], job: Job, encoding: str = "") -> list[str]:
    """Return a sentence for each input with malformed text, for at most ten of them.

    It reads all inputs again, so call it only after a job that found malformed text. `encoding` is
    the option of the job.
    """
    lines: list[str] = []
    remote: list[str] = []
    for entry in inputs:
        source = entry.source or entry.path
        if record_type(job, source if entry.is_stream else entry.path) in BINARY_TYPES:
            continue
        if is_url(source):
            remote.append(entry.path)  # its copy is deleted, and not worth a second download
            continue
        try:
            decoding = None if is_store_url(entry.path) else detect_decoding(entry, job, encoding)
            if decoding is None and not bad_bytes(source, 0, entry.size):
                continue
            chunks = decode_to_utf8(decoding) if decoding else _read_chunks(source, entry.size)
            statistics = _measure(chunks)
            if statistics.malformed_bytes:
                lines.append(f"{entry.path}: {_describe_input(entry, decoding, statistics)}.")
        except (OSError, EngineError):
            continue  # removed or changed after the job had read it
    if remote and not lines:
        which = remote[0] + (" or another input at a URL" if len(remote) > 1 else "")
        lines.append(f"{which} has malformed text; name its encoding with --encoding.")
    return limit_warnings(lines, "with malformed text")


def _read_chunks(path: str, size: int) -> Iterator[bytes]:
    with open(path, "rb") as file:
        for start in range(0, size, _CHUNK_BYTES):
            yield file.read(min(_CHUNK_BYTES, size - start))


def _measure(chunks: Iterable[bytes]) -> _Utf8Statistics:
    decoder = codecs.getincrementaldecoder("utf-8")("ignore")
    read = valid = characters = 0
    sample = last = b""
    for chunk in chain(chunks, (b"",)):
        text = decoder.decode(chunk, not chunk)
        read += len(chunk)
        if text.isascii():
            valid += len(text)
        else:
            valid += len(text.encode())
            characters += len(text) - len(text.encode("ascii", "ignore"))
        last = chunk or last
        if not sample and read - valid > len(decoder.getstate()[0]):
            sample = last
    return _Utf8Statistics(read - valid, characters, sample)


# --- descriptions --------------------------------------------------------------------------------


def _describe_input(
    entry: InputFile, decoding: Decoding | None, statistics: _Utf8Statistics
) -> str:
    """Return the description of malformed text in an input, with advice."""
    head, read_as = _read_beginning(entry, decoding)
    count = statistics.malformed_bytes
    if read_as == "utf-8":
        wrong = "1 byte is" if count == 1 else f"{count:,} bytes are"
        if is_store_url(entry.path):
            return f'{wrong} not UTF-8; a job with records = "pairs" gets such values as bytes'
        return f"{wrong} not UTF-8; {_advice(head, statistics)}"
    wrong = f"{count:,} {'place' if count == 1 else 'places'} cannot be decoded as {read_as}"
    if decoding is not None and decoding.encoding == read_as:
        return f"{wrong}; check --encoding"
    return f"{wrong}; the file is damaged or mixes encodings"


def _read_beginning(entry: InputFile, decoding: Decoding | None) -> tuple[bytes, str]:
    """Return the first bytes of an input's first text, and the encoding in which it was read."""
    if decoding is None:
        return next(_read_chunks(entry.source or entry.path, HEAD_BYTES), b""), "utf-8"
    for file, head in open_input_texts(decoding):
        return head, detect_encoding(file, head, decoding.encoding)
    return b"", "utf-8"


def _advice(head: bytes, statistics: _Utf8Statistics) -> str:
    """Return which option decodes a text that is not UTF-8, as far as its bytes show it."""
    for encoding in ("utf-16-le", "utf-16-be"):
        if b"\0" in statistics.sample and is_text(head, encoding):
            return f"--encoding {encoding} decodes the file"
    if b"\0" in statistics.sample:
        return "it looks like a binary file; leave it out of the inputs"
    if statistics.characters > statistics.malformed_bytes:
        return "the rest is, so the file is damaged or mixes encodings; correct it"
    if declared := _declared_encoding(head):
        return f"--encoding {declared}, which the file declares, decodes it"
    beyond_ascii = len(statistics.sample.translate(None, _ASCII))
    if beyond_ascii > len(statistics.sample.translate(None, _NO_LATIN_LETTERS)):
        return "name its encoding, for example --encoding cp1251, shift_jis or gbk"
    inside = b"".join(_inside_words.findall(statistics.sample))
    if len(inside.translate(None, _PUNCTUATION)) * 2 > len(inside):
        return "name its encoding, for example --encoding mac-roman or cp850 (DOS)"
    return "--encoding cp1252 decodes it if it is a Western European text from Windows"


def _declared_encoding(head: bytes) -> str:
    """Return the encoding that an XML or HTML text declares, or "" if it is UTF-8 or unknown."""
    found = re.search(rb"""(?:encoding|charset)\s*=\s*["']?([\w.:-]+)""", head)
    try:
        name = codecs.lookup(found[1].decode()).name if found else "utf-8"
    except LookupError:
        return ""
    return "" if name.startswith(("utf-", "ascii")) else name
