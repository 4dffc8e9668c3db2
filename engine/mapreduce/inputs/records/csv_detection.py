"""Detects the delimiter and the quoting of a CSV file from its first lines, and whether titles or
comments precede its header."""

from __future__ import annotations

import re
from itertools import filterfalse, islice, pairwise

from engine.mapreduce.inputs.records.csv_syntax import (
    BETWEEN_RECORDS,
    Dialect,
    parse_rows,
    state_after,
)
from engine.record import Record

DELIMITERS = "\t;,|"
"""The delimiters that can be detected, in order of preference if several fit equally well. The
semicolon comes before the comma, because a file with semicolons may have decimal commas."""
_SAMPLE_ROWS = 20
_TITLE_LINES_MAX = 30
_comment = re.compile(" *(?:#|//)")
"""Matches the start of a line that counts as a comment if it is above the header: `#` or `//`."""
_number = re.compile(r"[-+(]?[$€£]?\.?\d[\d.,:/ +TZe-]*[%)]?")
"""Matches amounts, dates and times, which are rarely the names of columns."""
_date = re.compile(r".*\d[-/:]\d.*|\d\d?\.\d\d?\.\d+( .*)?")
"""Matches the dates and times among the texts that `_number` matches."""
_year = re.compile(r"(1[6-9]|2[01])\d\d")
_NO_VALUES = ("", "-", "?", "na", "n/a", "nan", "null", "none", "\\n")


def sample_rows(sample: str, dialect: Dialect) -> list[list[str]]:
    """Parse the first rows of a CSV sample, and return them. Malformed rows are accepted, and cause
    no error."""
    rows = parse_rows(sample, dialect, strict=False)
    return list(islice(filter(None, rows) if dialect.comment else rows, _SAMPLE_ROWS))


def choose_dialect(sample: str, candidates: list[Dialect], suffix: str, width: int = 0) -> Dialect:
    """Choose the CSV dialect that fits a sample best: the candidate with which the most rows have
    `width` fields. If `width` is 0, the width of the first row is used."""
    if len(candidates) == 1:
        return candidates[0]
    by_delimiter = {dialect.delimiter: dialect for dialect in candidates}
    usual = by_delimiter.get("\t" if suffix == ".tsv" else ",", candidates[0])
    if usual.delimiter == "\t" and "\t" in sample.partition("\n")[0]:
        return usual
    scores = {}
    for dialect in candidates:
        if dialect.delimiter not in sample:
            continue
        widths = [len(row) for row in sample_rows(sample, dialect)]
        wanted = width or (widths[0] if widths else 0)
        if wanted > 1 and wanted in widths:
            scores[dialect] = (widths.count(wanted), wanted)
    return max(scores, key=scores.__getitem__, default=usual)


def is_regular_table(sample: str) -> bool:
    """Return whether some whole lines are a header and rows, all of the same width."""
    dialect = choose_dialect(sample, [Dialect(mark) for mark in DELIMITERS], "")
    rows = _filled(sample_rows(sample, dialect))
    if len(rows) < 2 or filled_width(rows[0]) < 2 or len(set(map(len, rows))) > 1:
        return False
    return _are_names(rows[0]) and not any(name.startswith(" ") for name in rows[0])


# --- quoting -------------------------------------------------------------------------------------


def shows_quoting(sample: str, delimiter: str) -> bool:
    """Return whether a CSV sample was clearly written with quoting: it begins with a quoted name,
    has a doubled quote inside a quoted field, or has a line that is no row if its quotes are plain
    text."""
    if '"' not in sample:
        return False
    header, *lines = sample.split("\n")
    count = header.count(delimiter)
    if '"' not in header and any('"' in line and line.count(delimiter) != count for line in lines):
        return True
    mark = re.escape(delimiter)
    doubled = rf'"(?<![^{mark}\n]")(?:[^"]*[^"\\{mark}\n])?""'
    return bool(re.match(rf'"[^"\n]*"[{mark}\r\n]', sample) or re.search(doubled, sample))


def lacks_quoting(sample: str) -> bool:
    """Return whether the quotes in a tab-separated sample are ordinary characters: its lines all
    have the same number of tabs, but would be malformed if quotes were syntax."""
    if '"' not in sample or '\\"' in sample:
        return False
    lines = [line for line in sample.split("\n") if line.strip("\r")]
    if len({line.count("\t") for line in lines}) > 1:
        return False
    # The end of the sample may be inside of a field, so a quote that is not closed proves nothing.
    fields = re.findall(r'"(?<![^\t\n]")[^"]*(?:""[^"]*)*(?:" *([^ \t\r\n])?|\Z)', sample)
    malformed = sum(map(bool, fields))
    return 0 < len(fields) <= 3 * malformed  # otherwise it has quoting, and some damaged rows


# --- titles and comments -------------------------------------------------------------------------


class LowerTable(Record):
    """A table in a CSV file whose header is not in the first line, because titles or comments
    precede it."""

    line: int
    """Number of lines before the table's header."""
    dialect: Dialect
    is_certain: bool
    """True if the lines before the header are certainly titles or comments, and cannot be the real
    header and the first rows."""

    def header(self, sample: str) -> list[str]:
        """Return the fields of the table's header, given the sample in which it was found."""
        return _cells(sample.split("\n")[self.line], self.dialect)


def is_comment(line: str) -> bool:
    """Return whether a line looks like a comment; a spreadsheet may have put it into quotes."""
    return bool(comment_mark(line.removeprefix('"')))


def comment_mark(line: str) -> str:
    """Return the comment prefix with which a line begins (`#` or `//`, including any spaces before
    it), or ""."""
    return found[0] if (found := _comment.match(line)) else ""


def find_table(sample: str, candidates: list[Dialect], rows: list[list[str]]) -> LowerTable | None:
    """Find a CSV header that is preceded by titles or comments. Returns None if the first line
    seems to be the header.

    `rows` are the first rows of `sample`, parsed in the dialect that fits its first line best.
    """
    if not (rows := _filled(rows)):
        return None
    width = filled_width(rows[0])
    second_fits = all(filled_width(row) <= width <= len(row) for row in rows[:2])
    has_header = width > 1 and second_fits and _is_table(rows)
    lines = sample.split("\n")
    if has_header and not (sample.startswith("# ") and _are_names(rows[1])):
        return _below_empty_line(lines, candidates)
    used = [number for number, line in enumerate(lines) if not _is_empty(line)]
    others = [number for number in used if not is_comment(lines[number])][:_TITLE_LINES_MAX]
    if not others and sample.startswith("##") and not lines[used[-1]].startswith("##"):
        return LowerTable(used[-1], choose_dialect(lines[used[-1]], candidates, ""), True)
    if others and others[0] and (table := _below_comments(lines, used, others[0], candidates)):
        return table._replace(is_certain=False) if has_header else table
    for number in [] if has_header else others:
        if number and (table := _below_titles(lines, others, number, candidates)):
            return table
    return None


def _is_empty(line: str) -> bool:
    return not line.strip(' \r"' + DELIMITERS)


def _below_empty_line(lines: list[str], candidates: list[Dialect]) -> LowerTable | None:
    """Check whether the header of a CSV file comes after the first empty line, and return its
    position and dialect if so, or else None. That is the case if the rows after that line clearly
    begin with a header, and the lines above do not."""
    first = range(1, min(len(lines), _TITLE_LINES_MAX + 1))
    number = next((n for n in first if _is_empty(lines[n - 1]) and not _is_empty(lines[n])), 0)
    if not number or lines[number].lstrip("\ufeff") == lines[0]:
        return None
    above, text = "\n".join(lines[:number]), "\n".join(lines[number:])
    dialect = choose_dialect(text, candidates, "")
    tables = (_filled(sample_rows(one, dialect)) for one in (above, text))
    is_typed = [bool(rows) and _has_typed_header(rows) for rows in tables]
    if is_typed != [False, True] or _ends_in_quotes(above, dialect):
        return None
    return LowerTable(number, dialect, False)


def _ends_in_quotes(text: str, dialect: Dialect) -> bool:
    return bool(state_after(f"{text}\n".encode(), dialect, BETWEEN_RECORDS))


def _table_at(
    lines: list[str], number: int, candidates: list[Dialect]
) -> tuple[str, Dialect, list[list[str]]]:
    """Parse `lines` as a table whose header is line `number`. Return its text without comments, its
    dialect and its first rows.

    A line such as `#1,Ada` counts as a row, and not as a comment, if it has as many fields as the
    header.
    """
    lines = lines[number:]
    dialect = choose_dialect("\n".join(filterfalse(comment_mark, lines)), candidates, "")
    width = len(_cells(lines[0], dialect))

    def is_row(line: str) -> bool:
        mark = comment_mark(line)
        return not mark or (not line.startswith(f"{mark} ") and len(_cells(line, dialect)) == width)

    text = "\n".join(filter(is_row, lines))
    return text, dialect, _filled(sample_rows(text, dialect))


def _below_comments(
    lines: list[str], used: list[int], number: int, candidates: list[Dialect]
) -> LowerTable | None:
    """Find the header of a CSV file that begins with comments, or return None if there seems to be
    none. `used` has the numbers of the `lines` that are not empty, and `number` is the first of
    these that is no comment.

    The header is either that line, or one of the comment lines, like `#CHROM …` in the VCF format.
    """
    text, dialect, rows = _table_at(lines, number, candidates)
    above = [one for one in used if one < number]
    if not rows or not above or (len(rows) > 1 and not _is_table(rows)):
        return None
    if filled_width(rows[0]) == 1 and any(mark in text for mark in DELIMITERS):
        return None  # a title may follow
    last = _cells(lines[above[-1]], dialect)
    is_wide = len(last) == len(rows[0])
    if _has_typed_header(rows) and (not is_wide or lines[above[-1]].startswith(("# ", "// "))):
        return LowerTable(number, dialect, True)
    if is_wide and len(_cells(lines[0], dialect)) < len(last):  # such as #CHROM in the format VCF
        wide = {n: cells for n in above if len(cells := _cells(lines[n], dialect)) == len(last)}
        first = next((n for n in wide if not lines[n].startswith(("# ", "##"))), above[-1])
        rows = [cells for n, cells in wide.items() if n >= first] + rows  # rows may begin with #
        return LowerTable(first, dialect, _has_typed_header(rows))
    return LowerTable(number, dialect, not is_wide and _are_names(rows[0]))


def _below_titles(
    lines: list[str], others: list[int], number: int, candidates: list[Dialect]
) -> LowerTable | None:
    """Return the table whose header is line `number`, if the lines above it look like titles
    because they have fewer filled fields. Otherwise return None."""
    titles = "\n".join(lines[one] for one in others if one < number)
    if any(_ends_in_quotes(titles, one) for one in candidates):
        return None
    if not (candidates := [one for one in candidates if one.delimiter in lines[number]]):
        return None
    _, dialect, rows = _table_at(lines, number, candidates)
    above = [_cells(lines[one], dialect) for one in others if one < number]
    if not rows or not _is_table(rows) or _count(rows[0]) <= max([1, *map(_count, above)]):
        return None
    is_apart = not lines[number - 1].strip(" \r" + DELIMITERS)
    is_title = all(_count(cells) <= 1 for cells in above)
    if not (is_apart or is_title or _are_names(rows[0])) and len(above[0]) == len(rows[0]):
        return None  # a row with values in columns that have no name
    if is_title:
        is_regular = all(len(row) == len(rows[0]) and row != rows[0] for row in rows[1:])
        is_certain = _has_typed_header(rows) or (is_apart and is_regular and _are_names(rows[0]))
    else:  # such as "Account;1234", unless these lines are a table too
        is_certain = is_apart and _has_typed_header(rows) and not _has_typed_header(above)
    return LowerTable(number, dialect, is_certain)


def filled_width(row: list[str]) -> int:
    """Return the number of fields in a CSV row, not counting the blank ones at its end."""
    return max((number for number, field in enumerate(row, 1) if field.strip()), default=0)


def _filled(rows: list[list[str]]) -> list[list[str]]:
    return [row for row in rows if any(row)]


def _count(row: list[str]) -> int:
    return sum(bool(field.strip()) for field in row)


def _cells(line: str, dialect: Dialect) -> list[str]:
    return next(parse_rows(line, dialect, strict=False), [])


def _is_table(rows: list[list[str]]) -> bool:
    """Return whether the first row can be a header for the others: more than half of the other rows
    have as many fields as the first, not counting empty fields at the end."""
    least, most = filled_width(rows[0]), len(rows[0])
    fitting = sum(len(row) >= least and not any(row[most:]) for row in rows[1:])
    return 2 * fitting > len(rows) - 1


def _are_names(row: list[str]) -> bool:
    """Return whether a row looks like a header: its fields are distinct, are not numbers, and are
    not empty, except perhaps the first."""
    names = [field.strip() for field in row[: filled_width(row)]]
    return all(names[1:]) and len(set(names)) == len(names) and not any(map(_is_number, names))


def _has_typed_header(rows: list[list[str]]) -> bool:
    """Return whether the first row is clearly a header: it consists of names, and some column below
    it has only numbers."""
    body = [row for row in rows[1:] if len(row) == len(rows[0])]
    columns = ([field for field in column if field.strip()] for column in zip(*body, strict=True))
    return _are_names(rows[0]) and any(one and all(map(_is_number, one)) for one in columns)


def looks_like_data(rows: list[list[str]]) -> bool:
    """Return whether the first row may be data: it has a number above a column of numbers, or a
    date above a column of dates, and nothing else shows that it is a header."""
    header = [cell.strip() for cell in rows[0]]
    numbers = list(filter(_is_number, header))
    if not numbers:
        return False
    body = [[cell.strip() for cell in row] for row in rows[1:] if len(row) == len(header)]
    if not header[0] and body and all(row[0] for row in body):  # the corner of a cross table
        return False
    steps = {first < second for first, second in pairwise(numbers)}
    are_years = len(steps) == 1 and all(map(_year.fullmatch, numbers))
    fits = False
    for position, name in enumerate(header):
        cells = [row[position] for row in body if row[position].lower() not in _NO_VALUES]
        if name.lower() in _NO_VALUES or not all(map(_is_number, cells)):
            continue
        if not _is_number(name):
            if cells:
                return False
        elif are_years:
            fits |= bool(cells) and all(map(_year.fullmatch, cells))
        else:
            fits |= all(
                bool(_date.fullmatch(cell)) == bool(_date.fullmatch(name)) for cell in cells
            )
    return fits


def _is_number(field: str) -> bool:
    return bool(_number.fullmatch(field.strip()))
