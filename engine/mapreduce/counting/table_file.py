"""`TableFile`: the format and the place of a table, and its writing."""

from __future__ import annotations

import os
import sys
from io import BufferedWriter

from engine.errors import JobFailed, UsageError
from engine.json_text import json_text
from engine.kernels.frequencies import Batch, LineWriter
from engine.mapreduce.counting.result_paths import check_result_path
from engine.mapreduce.counting.word_counts import BATCH_ROWS, WordCounts
from engine.mapreduce.counting.work_folder import WorkFolder, existing_file
from engine.mapreduce.counting.write_behind import EagerFile, write_behind
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_formats import COMPRESSIONS, OutputFormat
from engine.mapreduce.request import Request
from engine.static_typing import Any, BinaryIO, Callable, Iterator
from engine.storage.files import sync_file
from engine.terminal import data_writer

FORMATS = ("csv", "tsv", "jsonl", "parquet")
FIRST_ROWS = 10


class TableFile:
    """The file `request.out`, or standard output for "-". The constructor raises UsageError, and
    RefusedError for an existing file."""

    def __init__(self, counts: WordCounts, top: int | None) -> None:
        self._counts, self._top, request = counts, top, counts.requests[0]
        self.path = None if request.out == "-" else request.out
        self._is_spreadsheet = request.spreadsheet
        self._format, compression = _format_of(request)
        self._files = OutputFormat("parquet" if self._format == "parquet" else "text", compression)
        self._files.check(Job)
        if self.path is not None:
            check_result_path("--out", self.path, counts.requests)
            if os.path.exists(self.path) and not request.force and not request.resume:
                raise existing_file(self.path)
        elif sys.stdout.isatty() and self._files != OutputFormat():
            raise UsageError("Standard output is a terminal: redirect it, or give --out FILE.")
        self.rows = 0
        self.first_rows: list[tuple[Any, ...]] = []
        self.warnings: list[str] = []

    def write(self, folder: WorkFolder) -> None:
        """Write the table; a file appears only when it is complete and on disk."""
        try:
            if self.path is None:
                self._write_to(sys.stdout.buffer)
                sys.stdout.buffer.flush()
                return
            with BufferedWriter(EagerFile(folder.draft_path)) as file:
                self._write_to(file)
                file.flush()
                sync_file(file.fileno())
            folder.publish()
        except BrokenPipeError:
            raise
        except OSError as error:
            where = error.filename or self.path or "Standard output"
            raise JobFailed(f"{where}: {error.strerror or error}.") from error

    def _write_to(self, file: BinaryIO) -> None:
        if self._format == "parquet":
            from engine.mapreduce.counting.arrow_tables import ROW_GROUP_ROWS, parquet_writer

            with parquet_writer(self._counts.columns, file, self._files.compression) as write:
                self._write_rows(write, ROW_GROUP_ROWS)
            return
        header, writer = self._line_writer()
        with self._files.stream(file, "wb") as stream:
            put = data_writer(file) if file.isatty() else stream.write
            put(header)
            self._write_rows(lambda batch: put(writer.text(batch)), BATCH_ROWS)

    def _write_rows(self, write: Callable[[Batch], object], rows_max: int) -> None:
        if self.path is not None:
            write_behind(write, self._batches(rows_max))
            return
        for batch in self._batches(rows_max):  # Ctrl-C could not end a thread's wait for a pipe
            write(batch)

    def _batches(self, rows_max: int) -> Iterator[Batch]:
        for batch in self._counts.batches(self._top, rows_max):
            self.first_rows += map(batch.row, range(min(len(batch), FIRST_ROWS - self.rows)))
            self.rows += len(batch)
            yield batch

    def _line_writer(self) -> tuple[bytes, LineWriter]:
        """Return the header, and the writer of the rows."""
        columns = self._counts.columns
        if self._format == "jsonl":
            first, *rest = (f"{json_text(name, ensure_ascii=False)}:" for name in columns)
            frame = [f"{{{first}", *(f",{key}" for key in rest), "}\n"]
            return b"", LineWriter([_encode(text) for text in frame], is_json=True)
        separator = "\t" if self._format == "tsv" else ","
        start, quoted, revised, revise = "", separator, b"=+-@ ", self._warn_of_formula
        if self._is_spreadsheet:
            from engine.mapreduce.outputs.spreadsheet_cells import protect_text

            start, quoted, revised, revise = "\ufeff", ",;", bytes(range(256)), protect_text
        names = list(map(revise, columns))
        if self._format == "csv" or not all(map(str.isidentifier, names)):
            # If its first rows had no quotes, DuckDB would split a later word such as "1,000".
            names = ['"' + name.replace('"', '""') + '"' for name in names]
        cells = [b"", *[separator.encode()] * (len(columns) - 1), b"\n"]
        writer = LineWriter(cells, quoted=quoted.encode(), revised=revised, revise=revise)
        return _encode(f"{start}{separator.join(names)}\n"), writer

    def _warn_of_formula(self, text: str) -> str:
        if not self.warnings and text[:1] in "=+-@ ":
            from engine.mapreduce.outputs.csv_output import _is_formula

            if _is_formula(text):
                self.warnings.append(
                    f"a spreadsheet would take {text!r:.80} for a formula; to open the table in "
                    "one, write it as CSV with --spreadsheet."
                )
        return text


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "replace")


def _format_of(request: Request) -> tuple[str, str]:
    """Return the format and the compression, from the flags or else from the name of the file."""
    stem, suffix = os.path.splitext(request.out.lower())
    compression = next((name for name, (end, _) in COMPRESSIONS.items() if end == suffix), "")
    named = (os.path.splitext(stem)[1] if compression else suffix)[1:].replace("ndjson", "jsonl")
    is_csv = request.out == "-" or (request.spreadsheet and named not in FORMATS)
    name, known = request.output_format or ("csv" if is_csv else named), ", ".join(FORMATS)
    if request.output_format and name not in FORMATS:
        raise UsageError(f"--format {name}: give one of {known}.")
    if name not in FORMATS:
        raise UsageError(
            f"--out {public_name(request.out)}: name a file that ends in .csv, .tsv, .jsonl or "
            ".parquet, or give --format."
        )
    if request.spreadsheet and name != "csv":
        raise UsageError(f"--spreadsheet writes CSV, not {name}; name a file that ends in .csv.")
    if compression and (name == "parquet" or request.compress not in ("", compression)):
        raise UsageError(f"--out {request.out}: leave out {suffix}, and give only --compress.")
    return name, request.compress or compression
