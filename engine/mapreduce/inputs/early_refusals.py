"""Refuses, before any work begins, the inputs whose names and sizes show that they cannot be
read."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.file_types import UnreadableFile
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, is_url

_SHOWN_MAX = 5
_NOT_PLAIN = (
    *file_types.ZIPPED_DOCUMENTS, ".pdf", ".rtf", ".doc", ".xls", ".ppt", ".xlsm", ".pages",
    ".numbers", ".key", ".msg", ".7z", ".rar", ".parquet", ".orc", ".avro", ".arrow", ".feather",
    ".h5", ".hdf5", ".db", ".sqlite", ".sqlite3", ".duckdb", ".djvu", ".chm", ".wpd", ".pst",
    ".mobi", ".azw3",
)  # fmt: skip
"""Suffixes of the formats that `file_types` recognises as no plain text."""


def check_listed(
    inputs: Iterable[InputFile],
    with_advice: Callable[[UnreadableFile], UnreadableFile],
    *,
    extracts: bool,
) -> None:
    """Raise UnreadableFile if a job that reads text has files in unsupported formats, over a limit,
    or in need of a missing package. Only files with a telling suffix are opened."""
    if not (errors := list(_errors(inputs, extracts))):
        return
    first, others = with_advice(errors[0][1]), errors[1:]
    if others:
        names = ", ".join(path for path, _ in others[:_SHOWN_MAX])
        more = f" and {len(others) - _SHOWN_MAX:,} more" if len(others) > _SHOWN_MAX else ""
        first.add_note(f"engine: also unreadable: {names}{more}.")
    raise first


def _errors(inputs: Iterable[InputFile], extracts: bool) -> Iterator[tuple[str, UnreadableFile]]:
    for entry in inputs:
        if entry.path.endswith(".txt"):
            continue
        try:
            if extracts and _check_document(entry):
                continue
            if entry.path.lower().endswith(_NOT_PLAIN) and not is_url(entry.source):
                _check_format(entry, extracts)
        except UnreadableFile as error:
            yield entry.path, error


def _check_document(entry: InputFile) -> bool:
    """Check a file that is named like a document whose text is extracted. Returns False for any
    other file."""
    from engine.mapreduce.inputs.extraction import kinds

    if (kind := kinds.kind_by_name(entry.path)) not in kinds.KINDS:
        return False
    row = kinds.KINDS[kind]
    is_stream = row.cut or row.sections or kind == kinds.XML
    is_too_large = not is_stream and entry.size > row.bytes_max
    if not is_too_large and not kinds.is_unavailable(kind):
        return True
    if not is_url(entry.source):
        head = _head(entry)
        if not file_types.is_packed(entry.path, head) and kinds.kind_of(entry.path, head) != kind:
            return True
    kinds.check_installed(entry.path, kind)
    raise UnreadableFile(f"{entry.path} is {row.too_large}; divide it.")


def _check_format(entry: InputFile, extracts: bool) -> None:
    from engine.mapreduce.inputs.decoding.archives import ZipArchive
    from engine.mapreduce.inputs.decoding.source import DamagedInput

    try:
        file_types.check_supported(entry.path, head := _head(entry))
        if head.startswith(file_types.ZIP):
            with suppress(DamagedInput), open(entry.source or entry.path, "rb") as file:
                ZipArchive(entry.path, file, type(None), None)
    except UnreadableFile as error:
        if not (extracts and error.kind):  # else it is a document under another suffix
            raise


def _head(entry: InputFile) -> bytes:
    with open(entry.source or entry.path, "rb") as file:
        return file.read(HEAD_BYTES)
