"""Layout of help texts and tables within the width of a terminal."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import groupby

from engine.line_wrapping import display_width, wrap
from engine.terminal import DEFAULT_WIDTH, printable, terminal_width

GAP = "  "
REMARK_WIDTH_MIN = 30
"""Minimum number of columns for wrapping a table's remark beside its row. With less room, a remark
that is too long is printed below the row."""

Column = Sequence[str]


def fit_help(text: str) -> str:
    """Fit a help text into 80 columns.

    Paragraphs that are wider are refilled. Indented lines are examples, which stay as they are, or
    rows of a table, which wrap within their last column.
    """
    from textwrap import fill

    lines: list[str] = []
    for is_prose, group in groupby(text.split("\n"), lambda line: bool(line[:1].strip())):
        block = list(group)
        if max(map(len, block)) <= DEFAULT_WIDTH:
            lines += block
        elif is_prose:
            # textwrap does not break at NUL, which stands for the spaces of commands.
            parts = " ".join(block).split("`")
            parts[1::2] = [part.replace(" ", "\0") for part in parts[1::2]]
            filled = fill("`".join(parts), DEFAULT_WIDTH, break_on_hyphens=False)
            lines.append(filled.replace("\0", " "))
        else:
            for line in block:
                lines += wrap(line, DEFAULT_WIDTH) if GAP in line.strip() else [line]
    return "\n".join(lines)


def blank_line() -> list[str]:
    """Return [""] if stdout is a terminal, and [] otherwise, so that only people see the empty
    line."""
    return [""] if terminal_width(sys.stdout) else []


def table_lines(rows: Sequence[Sequence[str]], numeric: Sequence[bool]) -> list[str]:
    """Return a table as aligned lines for stdout.

    The first row has the headings. The first columns have names and the last has remarks; the
    columns marked in `numeric` are aligned on the right.

    If the terminal is too narrow, a table with one column of names and no remarks is transposed,
    provided that it then fits. Otherwise rows are grouped to shorten their names, and the columns
    that do not fit continue in further tables.
    """
    columns: list[Column] = [[*map(printable, column)] for column in zip(*rows, strict=True)]
    *padded, remarks = map(_pad, columns, numeric)
    width = terminal_width(sys.stdout)
    if width is None:
        return _join([*padded, remarks])
    names = [*numeric[:-1], True].index(True)
    if _width(padded) > width and names == 1 and not any(columns[-1]):
        headings, *others = zip(*columns[:-1], strict=True)
        turned = [_pad(headings, False), *(_pad(_align_spreads(one), True) for one in others)]
        if _width(turned) <= width:
            return _join(turned)
    if _width(padded) > width and all(", " in name for name in columns[0][1:]):
        *padded, remarks = map(_pad, _group_rows(columns), numeric)
    lines, shown = [], padded[: names + 1]
    for column in padded[names + 1 :]:
        if _width([*shown, column]) > width:
            lines += [*_join(shown), ""]
            shown = padded[:names]
        shown.append(column)
    indent = _width(shown) + len(GAP)
    for line, start, remark in zip(_join([*shown, remarks]), _join(shown), remarks, strict=True):
        if display_width(line) <= width or not remark.strip():
            lines.append(line)
        elif width - indent >= REMARK_WIDTH_MIN:
            lines += wrap(line, width, indent)
        else:
            lines += [start, GAP + remark.strip()]
    return lines


def _group_rows(columns: Sequence[Column]) -> list[Column]:
    """Shorten the names of a table's rows: rows whose names have the same text before a comma are
    indented below one heading with that text."""
    headings, *rows = zip(*columns, strict=True)
    grouped = [headings]
    for title, group in groupby(rows, lambda row: row[0].partition(", ")[0]):
        grouped.append((title, *[""] * (len(columns) - 1)))
        grouped += [(GAP + name.partition(", ")[2], *cells) for name, *cells in group]
    return [*zip(*grouped, strict=True)]


def _align_spreads(column: Column) -> Column:
    """Pad cells such as `412 ±3%`, so that the numbers before the ± line up in their column."""
    cells = [cell.partition(" ±") for cell in column[1:]]
    spreads = _pad([sign + spread for _, sign, spread in cells], True)
    return [column[0], *(cell[0] + spread for cell, spread in zip(cells, spreads, strict=True))]


def _pad(column: Column, is_right: bool) -> Column:
    width = max(map(display_width, column))
    cells = ((cell, " " * (width - display_width(cell))) for cell in column)
    return [spaces + cell if is_right else cell + spaces for cell, spaces in cells]


def _width(columns: Sequence[Column]) -> int:
    return display_width(GAP.join(column[0] for column in columns))


def _join(columns: Sequence[Column]) -> list[str]:
    return [GAP.join(row).rstrip() for row in zip(*columns, strict=True)]
