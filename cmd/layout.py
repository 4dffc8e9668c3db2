"""Layout of help texts and tables within the width of a terminal."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import groupby

from engine.line_wrapping import display_width, wrap
from engine.terminal import DEFAULT_WIDTH, printable, terminal_width

GAP = "  "
REMARK_WIDTH_MIN = 30
"""With less room beside its row, a remark that does not fit stands below the row."""

Column = Sequence[str]


def fit_help(text: str) -> str:
    """Return a help text for 80 columns. Paragraphs are filled anew if they are wider. Indented
    lines are examples, which stay as they are, or the rows of a table."""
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
    """Return an empty line for a terminal, and none for a script that reads stdout."""
    return [""] if terminal_width(sys.stdout) else []


def table_lines(rows: Sequence[Sequence[str]], numeric: Sequence[bool]) -> list[str]:
    """Return a table for stdout. Its first row has the headings, its first columns have names, and
    its last column has remarks. Those between are `numeric`, and aligned on the right.

    On a terminal that is too narrow, rows and columns are exchanged if that fits. Otherwise rows
    are grouped to shorten their names, and columns without room continue in further tables.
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
    """Return a table in which the part of the names before a comma heads a group of rows."""
    headings, *rows = zip(*columns, strict=True)
    grouped = [headings]
    for title, group in groupby(rows, lambda row: row[0].partition(", ")[0]):
        grouped.append((title, *[""] * (len(columns) - 1)))
        grouped += [(GAP + name.partition(", ")[2], *cells) for name, *cells in group]
    return [*zip(*grouped, strict=True)]


def _align_spreads(column: Column) -> Column:
    """Return a column with cells such as `412 ±3%` so that their numbers end in one place."""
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
