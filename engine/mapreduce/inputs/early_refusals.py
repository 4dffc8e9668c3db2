"""Refuses, before any work begins, the inputs whose names show that they cannot be read."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.extraction import kinds
from engine.mapreduce.inputs.file_types import UnreadableFile
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, is_url
from engine.mapreduce.inputs.records.record_formats import format_suffix

_SHOWN_MAX = 5
_UNSUPPORTED_SUFFIXES = frozenset(
    """.rtf .doc .xls .ppt .xlsx .xlsm .odp .ods .pages .numbers .key .msg .7z .rar .parquet .orc
    .avro .arrow .feather .h5 .hdf5 .db .sqlite .sqlite3 .duckdb""".split()  # noqa: SIM905
)


def check_listed(
    inputs: Iterable[InputFile], with_advice: Callable[[UnreadableFile], UnreadableFile]
) -> None:
    """Raise UnreadableFile if a job that extracts text has local files in unsupported formats, or
    files that need a missing package. Only files with a telling suffix are opened."""
    errors = list(_errors(inputs))
    if not errors:
        return
    first, others = with_advice(errors[0][1]), errors[1:]
    if others:
        names = ", ".join(path for path, _ in others[:_SHOWN_MAX])
        more = f" and {len(others) - _SHOWN_MAX:,} more" if len(others) > _SHOWN_MAX else ""
        first.add_note(f"engine: also unreadable: {names}{more}.")
    raise first


def _errors(inputs: Iterable[InputFile]) -> Iterator[tuple[str, UnreadableFile]]:
    for entry in inputs:
        if entry.path.endswith(".txt"):
            continue
        named = kinds.kind_by_name(entry.path)
        is_unreadable = named in kinds.KINDS and kinds.is_unavailable(named)
        if is_unreadable or format_suffix(entry.path) in _UNSUPPORTED_SUFFIXES:
            try:
                _check(entry, named)
            except UnreadableFile as error:
                yield entry.path, error


def _check(entry: InputFile, named: str) -> None:
    if not is_url(entry.source):
        with open(entry.source or entry.path, "rb") as file:
            head = file.read(HEAD_BYTES)
        if not file_types.is_packed(entry.path, head):
            named = kinds.kind_of(entry.path, head)
        elif not named and head.startswith(file_types.ZIP):
            _check_zip(entry)
        if named not in kinds.KINDS:
            file_types.check_supported(entry.path, head)
    if named in kinds.KINDS:
        kinds.check_installed(entry.path, named)


def _check_zip(entry: InputFile) -> None:
    from contextlib import suppress

    from engine.mapreduce.inputs.decoding.archives import ZipArchive
    from engine.mapreduce.inputs.decoding.source import DamagedInput

    with suppress(DamagedInput), open(entry.source or entry.path, "rb") as file:
        try:
            ZipArchive(entry.path, file, type(None), None)
        except UnreadableFile as error:
            if not error.kind:  # else it is a document under another suffix
                raise
