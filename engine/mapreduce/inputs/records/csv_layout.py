"""The layout of a CSV file: its dialect and its header, from the job's settings and its text."""

from __future__ import annotations

import csv
import re
from collections import deque
from collections.abc import Sequence
from itertools import dropwhile
from typing import IO, Any

from engine.errors import JobFailed
from engine.kernels.lines import is_utf8
from engine.mapreduce.inputs.records.csv_advice import explain_row
from engine.mapreduce.inputs.records.csv_detection import (
    DELIMITERS,
    LowerTable,
    choose_dialect,
    comment_mark,
    filled_width,
    find_table,
    lacks_quoting,
    looks_like_data,
    sample_rows,
    shows_quoting,
)
from engine.mapreduce.inputs.records.csv_settings import NO_QUOTE, CsvSettings, setting_advice
from engine.mapreduce.inputs.records.csv_syntax import (
    Dialect,
    blank_comments,
    find_record_end,
    long_fields,
    parse_rows,
    read_line,
)
from engine.mapreduce.inputs.records.record_formats import format_suffix
from engine.record import Record

SAMPLE_BYTES = 16 << 10
_COMMENT_BYTES_MAX = 1 << 20
"""Maximum size of the leading comments that are read in addition to `SAMPLE_BYTES`, so that the
sample for detection reaches the header."""
_marks = re.compile(rb"(?:\xef\xbb\xbf)*")
_separator_line = re.compile(rb'"?sep=([^"\r\n])"?\1*\r?\n', re.IGNORECASE)
_possible_comment = re.compile(r"( *(?:#|//|--|%))\1*( ?)")
_job_output = re.compile(r"mr-out-\d+\.csv(\.\w+)?$")


class Layout(Record):
    """Dialect and header of a CSV file."""

    dialect: Dialect
    header: tuple[str, ...]
    """Fields of the header as they are written."""
    names: tuple[str, ...]
    """The keys of the dicts that `map` gets: the header's names, changed so that they are distinct
    and not empty."""
    required: int
    """Number of fields that every row must have. Unnamed columns at the end, which spreadsheets
    add, do not count."""
    start: int
    """Offset of the first byte after the header."""
    verbatim: bool = False
    """True if another job has written the file. Then every row is a record, even one that is empty
    or equals the header."""
    may_lack_quoting: bool = False
    """True if quotes may be ordinary characters in this file: neither a setting nor the first rows
    show that it uses quoting."""
    comment_mark: str = ""
    """The prefix, such as `#`, of the comments that were skipped above the header, or "". A later
    row with this prefix is ambiguous."""
    lines_above: int = 0
    """Number of lines above the header."""
    malformed_header: bytes = b""
    remark: str = ""
    """Why the header or the delimiter is ambiguous, and the settings that decide it, or ""."""


def layout_from(fields: tuple[Any, ...]) -> Layout:
    """Rebuild a `Layout` from the field `layout` of a `Document`. That field holds plain tuples if
    the block has come from another worker."""
    return Layout(Dialect(*fields[0]), *fields[1:])


def read_layout(
    path: str, file: IO[bytes], settings: CsvSettings, wanted: Sequence[str] = ()
) -> Layout:
    """Detect the dialect of a CSV file, and read its header. Raises JobFailed.

    `wanted` are the columns that the user has named. They decide which line is the header if the
    text leaves that open.
    """
    with long_fields():
        return _LayoutReader(path, file, settings, wanted).read()


class _LayoutReader:
    """Detects the `Layout` of one CSV file. It advances `start` past titles and comments to the
    header, and chooses among the possible dialects."""

    def __init__(
        self, path: str, file: IO[bytes], settings: CsvSettings, wanted: Sequence[str]
    ) -> None:
        self.path, self.file, self.verbatim = path, file, bool(_job_output.search(path))
        if self.verbatim:
            settings = CsvSettings(quote='"', skip_lines=0)
        self.settings, self.wanted = settings, set(wanted)
        self.start = self.lines_above = 0
        self.remark = self.comment_mark = ""
        self.left_out: deque[bytes] = deque(maxlen=100)
        """The last 100 of the lines that were skipped at the start of the file."""
        declared = self._skip_preamble()
        quote = "" if settings.quote == NO_QUOTE else settings.quote or '"'
        free = [mark for mark in declared + DELIMITERS if mark not in (quote, settings.escape)]
        delimiters = settings.delimiter or (declared if declared in free else free)
        self.candidates = [Dialect(d, quote, settings.escape, settings.comment) for d in delimiters]

    def read(self) -> Layout:
        """Detect the dialect, read the header, and return the file's `Layout`."""
        settings, sample = self.settings, self._read_sample()
        if sample.startswith('{"') and not settings.columns:
            raise JobFailed(
                f'{self.path} is JSON, not CSV; read JSON lines with records = "jsonl".'
            )
        suffix, width = format_suffix(self.path), len(settings.columns)
        dialect = choose_dialect(sample, self.candidates, suffix, width)
        if settings.skip_lines is None and not settings.columns:
            dialect, sample = self._skip_titles(dialect, sample)
        may_lack_quoting = not (
            settings.quote or settings.escape or shows_quoting(sample, dialect.delimiter)
        )
        if may_lack_quoting and dialect.delimiter == "\t" and lacks_quoting(sample):
            dialect, may_lack_quoting = dialect._replace(quote=""), False
        if settings.columns:
            self._check_first_row(sample, dialect)
            header, data = list(settings.columns), b""
        else:
            later = next(parse_rows(sample, dialect, strict=False), [])[1:]
            if later and all(name.startswith(" ") for name in later) and not self.verbatim:
                dialect = dialect._replace(spaces=True)
            header, data = self._read_header(dialect)
            if header and not self.verbatim and not self._has_wanted(header):
                self.remark = self.remark or self._doubt(header, dialect, sample)
        names = _column_names(header if self.verbatim else [name.strip() for name in header])
        required, end = filled_width(header) or len(header), self.start + len(data)
        malformed = b"" if is_utf8(data) else data
        doubts = (may_lack_quoting, self.comment_mark, self.lines_above, malformed, self.remark)
        return Layout(dialect, tuple(header), names, required, end, self.verbatim, *doubts)

    def _has_wanted(self, header: list[str]) -> bool:
        return not self.wanted.isdisjoint(map(str.strip, header))

    def _check_first_row(self, sample: str, dialect: Dialect) -> None:
        """Check whether a file may have a header although the job names the columns itself.

        Raises JobFailed if the first row has a name of the attribute `csv_columns`. With a keyword
        or a flag, the row is ambiguous if it has all names, in another order or among others.
        """
        settings = self.settings
        row = tuple(text.strip() for row in sample_rows(sample, dialect)[:1] for text in row)
        if row == settings.columns or settings.skip_lines is not None:
            return  # an equal row is left out like a repeated header
        if settings.columns_class and not set(row).isdisjoint(settings.columns):
            raise JobFailed(
                f"class {settings.columns_class}: csv_columns is the built-in setting for files "
                f"without a header, but the first row of {self.path} has some of its names; rename "
                f"an attribute of your own, or set csv_skip_lines to {self.lines_above + 1} to "
                "replace that row, or to 0 to read it as data."
            )
        if set(row).issuperset(settings.columns):
            self.remark = (
                "the first row has the given names of the columns; if it is a header, use "
                f"{setting_advice('skip_lines', self.lines_above + 1)}, and otherwise "
                f"--csv-skip-lines {self.lines_above}"
            )

    def _skip_preamble(self) -> str:
        """Move `start` past the lines at the top that are blank, or that the settings say to skip.
        Return the delimiter that Excel's line `sep=;` declares among them, or ""."""
        settings, declared = self.settings, ""
        blank = b"\r\n" if settings.columns else b" \r\n" + DELIMITERS.encode()
        self.file.seek(0)
        while line := read_line(self.path, self.file):
            line = _marks.sub(b"", line, 1)
            is_left_out = self.lines_above < (settings.skip_lines or 0) or (
                settings.comment and line.startswith(settings.comment.encode())
            )
            if not declared and line.isascii() and (found := _separator_line.fullmatch(line)):
                declared = found[1].decode()
            elif line.strip(blank) and not is_left_out:
                break
            self.lines_above += 1
            self.left_out.append(line)
        if 0 < self.lines_above < (settings.skip_lines or 0):
            raise JobFailed(
                f"{self.path} ends after line {self.lines_above}, but {settings.skip_lines} lines "
                "are to be skipped; check --csv-skip-lines, or csv_skip_lines of the job."
            )
        self.start = self.file.tell() - len(line)
        return declared

    def _read_sample(self) -> str:
        """Return a sample of whole lines from `start` on, for detection. It has all leading
        comments, and about `SAMPLE_BYTES` after them."""
        self.file.seek(self.start)
        while self.file.tell() - self.start < _COMMENT_BYTES_MAX:
            position = self.file.tell()
            if not read_line(self.path, self.file).startswith((b"#", b"//")):
                break
        self.file.seek(self.start)
        data = self.file.read(position - self.start + SAMPLE_BYTES)
        data = blank_comments(data + read_line(self.path, self.file), self.candidates[0])
        return data.decode("utf-8", "replace")

    def _skip_titles(self, dialect: Dialect, sample: str) -> tuple[Dialect, str]:
        """Skip the lines above a CSV file's header, by advancing `self.start`, if they certainly
        are titles or comments. Return the dialect, and a sample of the text from the header on.

        If that is not certain, the first line stays the header, and the doubt may be stored in
        `self.remark`. Raises JobFailed if that line clearly is not the header of the rows below it.
        """
        rows = sample_rows(sample, dialect)
        table = find_table(sample, self.candidates, rows)
        comment = _mark_of_first_line(sample, rows)
        if not table and not comment and not (rows and filled_width(rows[0]) == 1):
            return dialect, sample
        first = repr(sample.partition("\n")[0].rstrip())[:100]
        advice = setting_advice("skip_lines", self.lines_above + table.line if table else "N")
        if table and self._is_header(table, sample, rows):
            above = sample.split("\n")[: table.line]
            self.comment_mark = next(filter(None, map(comment_mark, reversed(above))), "")
            self.file.seek(self.start)
            self.start += sum(len(read_line(self.path, self.file)) for _ in above)
            self.lines_above += len(above)
            return table.dialect, self._read_sample()
        if comment:
            advice = setting_advice("comment", comment)
        if filled_width(rows[0]) == 1:
            is_padded = len(rows[0]) > 2 and any(all(row[1:3]) for row in rows if len(row) > 2)
            if is_padded or (table and len(rows[0]) == 1 and _are_most_wider(rows)):
                raise JobFailed(
                    f"{self.path} begins with {first}, which is a title or a comment and not the "
                    f"header of the rows below; leave out the lines above the header with "
                    f"{advice}, or read one column with --csv-delimiter tab."
                )
        is_named = self._has_wanted(rows[0]) and not (
            table and self._has_wanted(table.header(sample))
        )
        if (table or comment) and not is_named:
            self.remark = (
                f"{first} may be the header, or a title or comment above it; to leave it out, use "
                f"{advice}, and otherwise --csv-skip-lines {self.lines_above}"
            )
        return dialect, sample

    def _is_header(self, table: LowerTable, sample: str, rows: list[list[str]]) -> bool:
        """Return whether the header is certainly that of `table`, and not the first of `rows`."""
        if self._has_wanted(table.header(sample)) and not self._has_wanted(rows[0]):
            return True
        return table.is_certain and not _may_be_one_column(rows)

    def _read_header(self, dialect: Dialect) -> tuple[list[str], bytes]:
        end = find_record_end(self.path, self.file, dialect, self.start, self.start + 1)
        self.file.seek(self.start)
        data = self.file.read(end - self.start)
        text = data.decode("utf-8", "replace")
        try:
            return next(parse_rows(text, dialect), []), data
        except csv.Error as error:
            raise JobFailed(
                f"{self.path}: the header cannot be read: {explain_row(error, text, dialect)}; "
                "correct it, or leave out a title with --csv-skip-lines N."
            ) from error

    def _doubt(self, header: list[str], dialect: Dialect, sample: str) -> str:
        """Return why the delimiter may be wrong or the header may be a row of data, and the
        settings that decide it. Otherwise return ""."""
        text = dialect.delimiter.join(header)
        for data in self.left_out if dialect.comment and self.settings.skip_lines is None else ():
            line = data.decode("utf-8", "replace").rstrip()
            is_prose = (rest := line.lstrip(dialect.comment)).startswith(" ") and " " in rest[1:]
            fits = line.count(dialect.delimiter) + 1 == len(header) > 1 and line.count('"') % 2 == 0
            if fits and line.startswith(dialect.comment) and not is_prose:
                return (
                    f"the header may be {text!r:.100} or the comment {line!r:.100}; name the "
                    "columns with --csv-columns (in a job: csv_columns), or confirm the former "
                    "with --csv-skip-lines 0"
                )
        if dialect.delimiter == "," and ";" in text and len(self.candidates) > 1:
            rows = filter(None, sample_rows(sample, dialect._replace(delimiter=";")))
            if len(widths := set(map(len, rows))) == 1 and widths != {1}:
                return (
                    "both commas and semicolons fit as its delimiter; "
                    f"choose, for example with {setting_advice('delimiter', ';')}"
                )
        is_open = self.settings.skip_lines is None
        if is_open and looks_like_data([header, *sample_rows(sample, dialect)[1:]]):
            return (
                f"{text!r:.100} looks like a row, and not like a header; name the columns with "
                "--csv-columns (in a job: csv_columns), or confirm the header with "
                f"--csv-skip-lines {self.lines_above}"
            )
        return ""


def _mark_of_first_line(sample: str, rows: list[list[str]]) -> str:
    """Return the comment prefix, such as `#`, if the first line of a CSV sample seems to be a
    comment. Returns "" otherwise, also for a header such as `#id,name`."""
    if not (found := _possible_comment.match(sample)):
        return ""
    first, *lines = filter(str.strip, sample.split("\n"))
    mark, is_spaced, is_narrow = found[1], bool(found[2]), len(rows[0]) == 1
    below = list(dropwhile(lambda line: line.startswith(mark), lines))
    if any(line.startswith(mark) and (is_narrow or line != first) for line in below):
        return mark if is_spaced or is_narrow else ""
    has_columns = any(one in line for line in below[:1] for one in DELIMITERS)
    # Such a line may be the header, which the setting would leave out too.
    has_unspaced = any(line.startswith(mark) and not line.startswith(found[0]) for line in lines)
    return mark if is_spaced and is_narrow and has_columns and not has_unspaced else ""


def _may_be_one_column(rows: list[list[str]]) -> bool:
    """Return whether the first row may be the header of a table with one column, and not a title.
    That is so if it is a single word, the second row is not empty, and no row has more fields than
    the first."""
    is_name = filled_width(rows[0]) == 1 and re.fullmatch(r"#?[\w.-]+", rows[0][0].strip())
    fit = len(rows[0]) <= 2 and all(len(row) in (0, len(rows[0])) for row in rows)
    return bool(is_name) and fit and len(rows) > 1 and any(rows[1])


def _are_most_wider(rows: list[list[str]]) -> bool:
    filled = [row for row in rows[1:] if row]
    return 2 * sum(len(row) > 1 for row in filled) > len(filled)


def _column_names(header: list[str]) -> tuple[str, ...]:
    """Return distinct, non-empty names for the columns of a header. An empty third name becomes
    "column_3", and a second "a" becomes "a_2"."""
    names: dict[str, None] = {}
    last_numbers: dict[str, int] = {}
    taken = set(header)
    for position, written in enumerate(header, 1):
        name = base = written or f"column_{position}"
        while name in names or (name != written and name in taken):
            last_numbers[base] = number = last_numbers.get(base, 1) + 1
            name = f"{base}_{number}"
        names[name] = None
    return tuple(names)
