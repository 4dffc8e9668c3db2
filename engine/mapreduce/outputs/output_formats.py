"""Output formats: how the pairs of `reduce` become the bytes of an output file.

A reduce task first writes an intermediate *plain file*, with one line for each pair. In that form,
the rows of a skipped key are easy to remove again. `convert` then turns the file into its final
format. The columns of CSV and Parquet may depend on the data, so before publishing, all files of a
job are given the same ones (`common_columns`).
"""

from __future__ import annotations

import os

from engine.errors import JobFailed, UsageError
from engine.kernels.checksum import crc32c
from engine.mapreduce.job import Job
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, BinaryIO, Callable, Iterator, Sequence
from engine.storage.files import unlink_if_exists

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

FORMATS = ("text", "csv", "jsonl", "parquet", "pairs")
SPREADSHEET = "spreadsheet"
"""Name of the format of `--spreadsheet`, a kind of CSV."""
_TABLES = ("csv", SPREADSHEET, "parquet")
COMPRESSIONS = {
    "gzip": (".gz", "gzip"),
    "bz2": (".bz2", "bz2"),
    "xz": (".xz", "lzma"),
    "zstd": (".zst", "compression.zstd"),
}
"""Suffix and module of each compression."""
PARQUET_COMPRESSIONS = ("", "gzip", "zstd")
GZIP_LEVEL = 6
"""Default level of the `gzip` program. Python's default, 9, is much slower for little gain."""
XZ_PRESET = 3
"""Compression level of xz. It needs 32 MB in each worker, where the default, 6, needs 94 MB."""
_CHUNK_BYTES = 1 << 20
_MEASURE_BYTES = 64 << 10
"""Size of the buffer for checksumming a file: small enough to stay in the processor's cache, and to
need no fresh memory pages."""

RowFunction = Callable[[Any, Any], str | bytes]


class TableLayout(Record):
    """The columns of one output file, and whether the file has rows."""

    columns: tuple[Any, ...]
    has_rows: bool
    is_final: bool = True
    """False if the file must be rewritten even if its columns stay. That is so for a Parquet file
    that is still followed by a temporary copy of its original rows; see `parquet_output`."""

    def fits(self, columns: tuple[Any, ...]) -> bool:
        """Return whether the file can be published unchanged if the job's files are to have these
        `columns`."""
        return self.is_final and self.columns == columns


def columns_agree(layouts: Sequence[TableLayout]) -> bool:
    """Return whether all files with rows have the same columns."""
    return len({one.columns for one in layouts if one.has_rows}) <= 1


class OutputFormat(Record):
    """Format and compression of a job's output files."""

    name: str = "text"
    compression: str = ""

    @property
    def suffix(self) -> str:
        """Return the end of the names of the files, after `mr-out-N`."""
        suffix = {"text": "", SPREADSHEET: ".csv"}.get(self.name, f".{self.name}")
        return suffix + (COMPRESSIONS[self.compression][0] if self._is_compressed_stream else "")

    @property
    def row_type(self) -> type[str] | type[bytes]:
        """Return the type of the lines that `row_function` makes: `str` for text, and otherwise
        `bytes`."""
        return str if self.name == "text" else bytes

    @property
    def _is_compressed_stream(self) -> bool:
        """Return whether the whole file is compressed; Parquet compresses its pages instead."""
        return bool(self.compression) and self.name != "parquet"

    def check(self, job: Job | type[Job]) -> None:
        """Raise UsageError if the job cannot be written in this format here."""
        if self.name not in (*FORMATS, SPREADSHEET):
            raise UsageError(f"--format {self.name}: give one of {', '.join(FORMATS)}.")
        if self.compression and self.compression not in COMPRESSIONS:
            known = ", ".join(COMPRESSIONS)
            raise UsageError(f"--compress {self.compression}: give one of {known}.")
        if self.name == "parquet":
            if self.compression not in PARQUET_COMPRESSIONS:
                raise UsageError(f"--compress {self.compression}: Parquet has gzip and zstd only.")
            require_parquet()
        elif self.compression:
            self._compression_module()
        if self.name not in ("text", "pairs"):
            self._column_row_function(job)  # checks `output_columns`

    def row_function(self, job: Job) -> RowFunction:
        """Return the function that formats a (key, value) pair as one line, without its line end.

        It raises TypeError or ValueError for a pair that does not fit the format.
        """
        if self.name == "text":
            return job.line
        if self.name == "pairs":
            from engine.mapreduce.outputs.pair_files import pair_encoder

            return pair_encoder()
        return self._column_row_function(job)

    def _column_row_function(self, job: Job | type[Job]) -> RowFunction:
        if self.name == "jsonl":
            from engine.mapreduce.outputs.output_rows import json_row_function

            return json_row_function(job)
        function: RowFunction = self.table().row_function(job)
        return function

    def convert(self, job: Job, path: str) -> tuple[int, int] | None:
        """Convert the file that a reduce task has written at `path` to this format and compression,
        in place.

        Returns the new (size, digest), or None if the file needed no conversion. A compiled job
        writes text, which `Job.native_pairs` reads back for other formats. After an error, no file
        but `path` is left, and the caller deletes that.
        """
        needs_rows = bool(job.native) and self.name != "text"
        is_table = self.name in _TABLES
        if needs_rows:
            with _Replacement(path) as file:
                self._write_native_rows(job, path, file)
        if is_table:
            with _Replacement(path) as file, self.stream(file, "wb") as stream:
                self.table().write_table(job, path, stream, self.compression)
        elif self.compression:
            with _Replacement(path) as file, self.stream(file, "wb") as stream:
                for chunk in _chunks(path):
                    stream.write(chunk)
        return measure_file(path) if needs_rows or is_table or self.compression else None

    @property
    def has_layout(self) -> bool:
        """Return whether this format has columns: CSV, JSON lines or Parquet. Before publishing,
        such files may be rewritten with common columns, or left out if they are empty."""
        return self.name in (*_TABLES, "jsonl")

    def read_layout(self, path: str) -> TableLayout:
        """Read which columns a converted output file has, and whether it has rows. The format must
        be one with columns (`has_layout`)."""
        if self.name == "parquet":
            return TableLayout(*self.table().read_layout(path))
        with open(path, "rb") as file, self.stream(file, "rb") as source:
            if self.name == "jsonl":
                return TableLayout((), bool(source.read(1)))
            return TableLayout(*self.table().read_layout(source))

    def without_surplus(self, layouts: Sequence[TableLayout]) -> list[int]:
        """Return the indexes of the output files to publish if empty ones are unwanted. `layouts`
        says for each file whether it has rows.

        CSV and JSON files without rows mislead other programs, and are left out. If all of them are
        empty, the first is kept. Parquet files are never left out.
        """
        kept = [at for at, one in enumerate(layouts) if one.has_rows or self.name == "parquet"]
        return kept or [0]

    def common_columns(
        self, layouts: Sequence[TableLayout], fetch: Callable[[int], str]
    ) -> tuple[Any, ...]:
        """Return the columns with which the files of a job can be read as one table.

        `fetch(index)` must return the local path of a file. It is only called if the files differ
        in their columns.
        """
        if columns_agree(layouts):
            known = [one for one in layouts if one.has_rows] or [
                one for one in layouts if self.table().has_schema(one.columns)
            ]
            return (known or layouts)[0].columns
        filled = {at: one.columns for at, one in enumerate(layouts) if one.has_rows}
        if self.name == "parquet":
            return tuple(self.table().common_columns(filled, fetch))
        return tuple(self.table().merge_columns(filled.values()))

    def rewrite(self, path: str, copy: str, columns: tuple[Any, ...]) -> None:
        """Write a copy of the output file at `path` that has these `columns` and is ready to be
        published."""
        if self.name == "parquet":
            self.table().rewrite(path, copy, columns, self.compression)
            return
        with (
            open(path, "rb") as old,
            self.stream(old, "rb") as source,
            open(copy, "wb") as new,
            self.stream(new, "wb") as target,
        ):
            self.table().copy_table(source, target, columns)

    def stream(self, file: BinaryIO, mode: str) -> AbstractContextManager[BinaryIO]:
        """Return a stream that compresses into an open file ("wb") or decompresses it ("rb").

        Equal data gives equal bytes: headers have neither a time nor a name.
        """
        from contextlib import closing, nullcontext

        if not self._is_compressed_stream:
            return nullcontext(file)
        module = self._compression_module()
        if self.compression == "gzip":
            stream: BinaryIO = module.GzipFile("", mode, GZIP_LEVEL, file, mtime=0)
        elif self.compression == "xz" and mode == "wb":
            stream = module.open(file, mode, preset=XZ_PRESET)
        else:
            stream = module.open(file, mode)
        if mode == "wb":
            stream.write(b"")  # or zstd leaves an empty file without a frame, which is invalid
        return closing(stream)

    def _compression_module(self) -> Any:
        from importlib import import_module

        name = COMPRESSIONS[self.compression][1]
        try:
            return import_module(name)
        except ImportError as error:
            raise UsageError(
                f"--compress {self.compression} needs {name}; use a Python that has it."
            ) from error

    def table(self) -> Any:
        """Return the writer and reader for this format: a `CsvTable` for CSV, or the module
        `parquet_output`, which has functions of the same names."""
        if self.name != "parquet":
            from engine.mapreduce.outputs.csv_output import CsvTable, SpreadsheetTable

            return SpreadsheetTable() if self.name == SPREADSHEET else CsvTable()
        from engine.mapreduce.outputs import parquet_output

        return parquet_output

    def _write_native_rows(self, job: Job, path: str, file: BinaryIO) -> None:
        make_row: Callable[[Any, Any], Any] = self.row_function(job)
        for key, value in job.native_pairs(path):
            try:
                row = make_row(key, value)
            except (TypeError, ValueError) as error:
                where = f"{type(job).__name__}, key {key!r:.200}"
                raise JobFailed(f"{where}: {error}.") from error
            file.write(row + b"\n")


def format_of_manifest(manifest: dict[str, Any]) -> OutputFormat:
    """Return the format of the files that a manifest lists."""
    return OutputFormat(**manifest.get("output", {}))


def require_parquet() -> None:
    """Raise UsageError if pyarrow is not installed. It is not imported here, since its threads
    would be in the way if workers are forked afterwards."""
    from importlib.util import find_spec

    if find_spec("pyarrow") is None:
        from engine.extras import install_advice

        raise UsageError(f"Parquet needs pyarrow; {install_advice('parquet')}")


def measure_file(path: str) -> tuple[int, int]:
    """Return the size and the CRC-32C of a file."""
    size = digest = 0
    buffer = memoryview(bytearray(_MEASURE_BYTES))
    with open(path, "rb", buffering=0) as file:
        while count := file.readinto(buffer):
            size, digest = size + count, crc32c(buffer[:count], digest)
    return size, digest


def _chunks(path: str) -> Iterator[bytes]:
    with open(path, "rb", buffering=0) as file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


class _Replacement:
    """Context that yields a new file. It replaces `path` if the block succeeds, and is deleted
    after an error."""

    def __init__(self, path: str) -> None:
        self._path, self._temporary = path, f"{path}.new"

    def __enter__(self) -> BinaryIO:
        self._file = open(self._temporary, "wb")
        return self._file

    def __exit__(self, error: type[BaseException] | None, *details: object) -> None:
        try:
            self._file.close()
            if error is None:
                os.rename(self._temporary, self._path)
        finally:
            unlink_if_exists(self._temporary)
