"""File formats of the table of `engine count`.

The table is written in *pieces*: ranges of rows that are formatted and compressed on their own.
Pieces of text are simply concatenated, since gzip, bzip2, xz and zstd all allow several streams in
one file. A piece of Parquet is a whole file, from which `parquet_join` takes the row groups.
"""

from __future__ import annotations

from engine.json_text import json_text
from engine.kernels.frequencies import Batch, LineWriter
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.record import Record
from engine.static_typing import BinaryIO, Callable, Iterable, Sequence


class TableFormat(Record):
    """The file format, the compression and the column names of a table."""

    name: str
    compression: str
    is_spreadsheet: bool
    columns: Sequence[str]

    @property
    def output_format(self) -> OutputFormat:
        """Return the `OutputFormat` with the same compression, so that the table can use its checks
        and its compressor."""
        return OutputFormat("parquet" if self.name == "parquet" else "text", self.compression)


class PieceWriter:
    """Formats and compresses ranges of a table's rows."""

    def __init__(self, table_format: TableFormat) -> None:
        self.format = table_format

    def write(self, file: BinaryIO, batches: Iterable[Batch], has_header: bool) -> None:
        """Append these rows to a file, as one compressed stream or as one whole Parquet file."""
        if self.format.name == "parquet":
            from engine.mapreduce.counting.arrow_tables import parquet_bytes

            file.write(parquet_bytes(self.format.columns, batches, self.format.compression))
            return
        header, lines = self._line_writer()
        with self.format.output_format.stream(file, "wb") as stream:
            if has_header:
                stream.write(header)
            for batch in batches:
                stream.write(lines.text(batch))

    def _line_writer(self) -> tuple[bytes, LineWriter]:
        """Return the header line of the table as bytes, and the compiled writer that formats its
        rows as CSV, TSV or JSON lines."""
        columns = self.format.columns
        if self.format.name == "jsonl":
            first, *rest = (f"{json_text(name, ensure_ascii=False)}:" for name in columns)
            frame = [f"{{{first}", *(f",{key}" for key in rest), "}\n"]
            return b"", LineWriter([_encode(text) for text in frame], is_json=True)
        separator = "\t" if self.format.name == "tsv" else ","
        start, quoted, names = "", separator, list(columns)
        protect: Callable[[str], str] | None = None
        if self.format.is_spreadsheet:
            from engine.mapreduce.outputs.spreadsheet_cells import protect_text

            start, quoted, protect = "\ufeff", ",;", protect_text
            names = list(map(protect, columns))
        if self.format.name == "csv" or not all(map(str.isidentifier, names)):
            # If its first rows had no quotes, DuckDB would split a later word such as "1,000".
            names = ['"' + name.replace('"', '""') + '"' for name in names]
        cells = [b"", *[separator.encode()] * (len(columns) - 1), b"\n"]
        writer = LineWriter(cells, quoted=quoted.encode(), revise=protect)
        return _encode(f"{start}{separator.join(names)}\n"), writer


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "replace")
