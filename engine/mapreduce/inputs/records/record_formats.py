"""The table of record formats. To add a format, add a row to `FORMATS`, and a `RecordReader` in a
file of this package."""

from __future__ import annotations

import os

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import COMPRESSED_SUFFIXES, HEAD_BYTES
from engine.mapreduce.job import Job
from engine.record import Record
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.inputs.records.csv_settings import CsvSettings

RECORD_BYTES_MAX = 64 << 20
"""Maximum size of one record. A longer one is an error, because several copies of it would have to
fit into memory."""
PARQUET_MAGIC = b"PAR1"

TEXT, BINARY, RAW = "text", "binary", "raw"
"""How the files of a format are prepared for its reader. `TEXT` is decompressed and converted to
UTF-8, `BINARY` is only decompressed, and `RAW` is read unchanged."""


class RecordFormat(Record):
    """A format of records. Its reader cuts files, and reads and locates their records."""

    reader: str
    """`module:Class` in this package; it is imported when a file of the format is read."""
    suffixes: tuple[str, ...] = ()
    """The file suffixes for which `records = "auto"` chooses this format."""
    content: str = TEXT
    has_lines: bool = False
    """True if the format is based on lines. If a file in such a format has carriage returns but no
    newlines, its carriage returns are converted to newlines."""
    has_fields: bool = False
    """True if the records have named fields, which `--field` can select."""


LINES, WORDS, AUTO, EXTRACTED = "lines", "words", "auto", "documents"
WHOLE_TEXTS = ("files", EXTRACTED)
TEXTS = (LINES, WORDS, *WHOLE_TEXTS)
"""The record formats that treat their input as running text. Only with these can a job read the
extracted text of documents such as HTML."""
JSON_TEXT, CSV_TEXT = DATA_TEXTS = "JSON", "CSV"
"""The formats in which a job that finds words cuts these files, to read them without their syntax.
The summary counts the documents under the same names."""
MEMORY_FORMATS = ("engine-list", "engine-table", "engine-texts")
MEMORY_LIST, MEMORY_TABLE, MEMORY_TEXTS = MEMORY_FORMATS
MEMORY_SUFFIXES = tuple(f".{name}" for name in MEMORY_FORMATS)
"""Suffixes of the files in which `run` saves in-memory inputs. The suffix decides the format of
such a file, whatever `Job.records` is."""
FORMATS = {
    LINES: RecordFormat("line_records:LineReader", has_lines=True),
    "files": RecordFormat("line_records:FileReader"),
    EXTRACTED: RecordFormat("line_records:FileReader"),  # with `extraction.kinds.KINDS`
    "csv": RecordFormat("csv_records:CsvReader", (".csv", ".tsv"), TEXT, True, True),
    "jsonl": RecordFormat("json_records:JsonReader", (".jsonl", ".ndjson"), TEXT, True, True),
    "json": RecordFormat("json_records:JsonDocumentReader", has_fields=True),
    "parquet": RecordFormat("parquet_records:ParquetReader", (".parquet",), BINARY, False, True),
    "fixed": RecordFormat("binary_records:FixedReader", content=RAW),
    "pairs": RecordFormat("binary_records:PairReader", (".pairs",), BINARY),
    WORDS: RecordFormat("word_records:WordReader"),  # only for the kernel of the word count
    JSON_TEXT: RecordFormat("data_records:JsonTextReader"),
    CSV_TEXT: RecordFormat("data_records:CsvTextReader", has_lines=True),
    MEMORY_LIST: RecordFormat("memory_records:ListReader", content=RAW),
    MEMORY_TABLE: RecordFormat("memory_records:TableReader", content=RAW),
    MEMORY_TEXTS: RecordFormat("memory_records:TextsReader", content=RAW, has_fields=True),
}
_INTERNAL = (WORDS, *DATA_TEXTS, *MEMORY_FORMATS)
RECORD_TYPES = (*(name for name in FORMATS if name not in _INTERNAL), AUTO)
"""Values of `Job.records`."""

_BY_SUFFIX = {suffix: name for name, row in FORMATS.items() for suffix in row.suffixes}


def format_suffix(path: str) -> str:
    """Return the suffix of a file in lower case, ignoring suffixes of compression: ".csv" for
    `a.CSV.gz`."""
    rest, suffix = os.path.splitext(path.lower())
    suffix = suffix.partition("#")[0]  # the number of a URL that differs only in its query
    while suffix in COMPRESSED_SUFFIXES:
        rest, suffix = os.path.splitext(rest)
    return suffix


def format_by_name(path: str) -> str:
    """Return the record format that a file's suffix indicates, or "lines" if it indicates none."""
    return _BY_SUFFIX.get(format_suffix(path), LINES)


def format_by_text(head: bytes, field: str, csv: CsvSettings | None = None) -> str:
    """Guess the record format of a file from its first bytes, for a job with `--field`.

    The result is "parquet" or "jsonl" if the bytes look like that, and "csv" if the job has CSV
    settings or the first line names `field`. Otherwise it is "lines".
    """
    import re

    if head.startswith(PARQUET_MAGIC):
        return "parquet"
    text = head[:HEAD_BYTES].decode("utf-8", "replace").lstrip("\ufeff \t\r\n")
    if re.match(r'(\[\s*)*\{|(\[\s*)+"', text):
        return "jsonl"
    if csv is not None and csv != type(csv)():  # the user expects CSV
        return "csv"
    header = re.sub(r"^sep=.\s+", "", text).splitlines()[:1]
    names = re.split(r'[ "]*(?:^|[,;|\t]|$)[ "]*', "".join(header).casefold())
    return "csv" if any(name in names for name in field.casefold().split("\n")) else LINES


def format_advice(path: str, name: str) -> str:
    """Return a hint for an error message if a file is read in the format `name` although its suffix
    suggests another one. Otherwise return ""."""
    named = format_by_name(path)
    return "" if named in (name, LINES) else f' (its name suggests records = "{named}")'


def check_record_type(job: Job, app: str) -> None:
    """Raise UsageError if the attributes that describe the records of a job are invalid."""
    if job.records not in RECORD_TYPES:
        known = ", ".join(f'"{name}"' for name in RECORD_TYPES)
        raise UsageError(f"{app}: records must be one of {known}, not {job.records!r}.")
    size = job.record_bytes
    if job.records == "fixed" and (type(size) is not int or not 0 < size <= RECORD_BYTES_MAX):
        raise UsageError(
            f'{app}: records = "fixed" needs record_bytes from 1 to {RECORD_BYTES_MAX}, '
            f"not {size!r}."
        )
