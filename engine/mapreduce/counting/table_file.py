"""`TableFile`: chooses the format of the table of `engine count`, and writes it to a file, a URL or
standard output."""

from __future__ import annotations

import errno
import os
import sys
from io import BufferedWriter, FileIO

from engine.errors import JobFailed, UsageError
from engine.mapreduce.counting.table_formats import TableFormat
from engine.mapreduce.counting.table_storage import open_stored, remove_stored
from engine.mapreduce.counting.word_counts import WordCounts
from engine.mapreduce.counting.work_folder import WorkFolder
from engine.mapreduce.inputs.input_files import is_url, public_name
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_formats import COMPRESSIONS, OutputFormat
from engine.mapreduce.request import Request
from engine.mapreduce.result_paths import check_table_url, job_result_file
from engine.runtime.system import IS_LINUX, start_writeback
from engine.static_typing import Any, BinaryIO
from engine.storage.files import sync_file
from engine.storage.result_file import ResultFile
from engine.terminal import data_writer

FORMATS = ("csv", "tsv", "jsonl", "parquet")
_CHUNK_BYTES = 1 << 20
_SENT_BYTES = 8 << 20


class EagerFile(FileIO):
    """A new file that asks the operating system to start writing its data to disk at once, so that
    the final sync is short."""

    def __init__(self, path: str, mode: int) -> None:
        super().__init__(path, "wb", opener=lambda name, flags: os.open(name, flags, mode))
        self._submitted = 0

    def write(self, data: Any, /) -> int:
        count = super().write(data)
        self._submit()
        return count

    def append_in_kernel(self, source: BinaryIO) -> None:
        """Append the rest of `source` with `sendfile`, which avoids copying it through this
        process.

        Where the system cannot do that, it appends less or nothing, and the caller copies what
        remains.
        """
        try:
            while IS_LINUX and os.sendfile(self.fileno(), source.fileno(), None, _SENT_BYTES):
                self._submit()
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOSYS):
                raise

    def _submit(self) -> None:
        start, self._submitted = self._submitted, self.tell() // _CHUNK_BYTES * _CHUNK_BYTES
        if self._submitted > start:
            start_writeback(self.fileno(), start, self._submitted - start)


class TableFile:
    """The destination of the table of `engine count`: the file of `--out`, or standard output for
    "-".

    The constructor checks the flags. It raises UsageError, or RefusedError if the file exists
    already.
    """

    def __init__(self, counts: WordCounts, top: int | None) -> None:
        self._counts, self._top, request = counts, top, counts.requests[0]
        self.path = None if request.out == "-" else request.out
        self._local: ResultFile | None = None
        force = request.force or request.resume  # `WorkFolder.publish` checks a resume
        if self.path is not None and not is_url(self.path):
            self._local = job_result_file(
                "--out", self.path, None, counts.requests, force=force, makes_folder=True
            )
        self.is_stream = self.path is None or bool(self._local and self._local.is_stream)
        self.is_stdout = self.path is None or bool(self._local and self._local.descriptor == 1)
        names = _format_of(request, is_stream=self.is_stream)
        self._format = TableFormat(*names, request.spreadsheet, counts.columns)
        self._format.output_format.check(Job)
        if self.path is not None and self._local is None:
            check_table_url(self.path, counts.requests, force=force)
        if self.is_stdout and sys.stdout.isatty() and self._format.output_format != OutputFormat():
            raise UsageError("Standard output is a terminal: redirect it, or give --out FILE.")
        self.rows = 0
        self.first_rows: list[tuple[Any, ...]] = []

    def write(self, folder: WorkFolder) -> None:
        """Write the table; a file appears only when it is complete and on disk."""
        try:
            if self.path is None:
                output = _buffered(sys.stdout.buffer)
                self._write_to(output)
                output.flush()
                return
            if self._local and self._local.is_stream:
                with open(self._local.open_stream(), "wb") as stream:
                    self._write_to(stream)
                return
            mode = self._local.mode(0o666) if self._local else 0o600
            with BufferedWriter(EagerFile(folder.draft_path, mode)) as file:
                self._write_to(file)
                file.flush()
                sync_file(file.fileno())
            folder.publish()
        except BrokenPipeError:
            raise
        except OSError as error:
            where = error.filename or public_name(self.path or "Standard output")
            text = f"{where}: {error.strerror or error}"
            if not self.is_stream:
                folder.keep_counts()
                text += f"; correct that, and --resume uses the counts in {folder.path}"
            raise JobFailed(f"{text}.") from error

    def _write_to(self, file: BinaryIO) -> None:
        """Let tasks format the table in ranges of rows, and concatenate their files into `file`."""
        table = self._counts.table(self._top)
        self.rows = table.rows
        parquet = None
        if self._format.name == "parquet":
            from engine.mapreduce.counting.parquet_join import ParquetJoin

            parquet = ParquetJoin(file)
        written = table.write(self._format)
        try:
            for place, result in written:
                with open_stored(place) as pieces:
                    if parquet is None:
                        _copy(pieces, file)
                    else:
                        for size in result["sizes"]:
                            parquet.add(pieces.read(size))
                remove_stored(place)
                self.first_rows += map(tuple, result["first_rows"])
        finally:
            written.close()
        if parquet is not None:
            parquet.finish()


def _buffered(file: BinaryIO) -> BinaryIO:
    """Return a buffered version of a raw file. Under `python -u`, stdout is raw, and its `write`
    may write only some of the data."""
    return open(file.fileno(), "wb", closefd=False) if isinstance(file, FileIO) else file


def _copy(source: BinaryIO, target: BinaryIO) -> None:
    if isinstance(target, BufferedWriter) and isinstance(target.raw, EagerFile):
        target.flush()
        target.raw.append_in_kernel(source)
    put, is_terminal = data_writer(target), target.isatty()
    while chunk := source.read(_CHUNK_BYTES):
        put(chunk + source.readline() if is_terminal else chunk)  # a terminal needs whole lines


def _format_of(request: Request, *, is_stream: bool) -> tuple[str, str]:
    """Return the format and the compression, from the flags or else from the name of the file."""
    stem, suffix = os.path.splitext(request.out.lower())
    compression = next((name for name, (end, _) in COMPRESSIONS.items() if end == suffix), "")
    named = (os.path.splitext(stem)[1] if compression else suffix)[1:].replace("ndjson", "jsonl")
    is_csv = (is_stream or request.spreadsheet) and named not in FORMATS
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
        raise UsageError(
            f"--out {public_name(request.out)}: leave out {suffix}, and give only --compress."
        )
    return name, request.compress or compression
