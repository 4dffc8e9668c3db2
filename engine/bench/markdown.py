"""Report of a benchmark as Markdown, in which commands and names stay text."""

from __future__ import annotations

import re

from engine.bench.results import Table, numeric_columns
from engine.terminal import printable


def escape_markdown(text: str) -> str:
    """Return a text as one line without markup, HTML or links."""
    markup = r"[\\`*_\[\]<>|&~$#@]|:(?=\S)|(?<=www)\.|^[-+](?= )"
    return re.sub(markup, r"\\\g<0>", printable(text))


def markdown_table(table: Table) -> list[str]:
    """Return the lines of a table, without a last column that is empty."""
    numeric = numeric_columns(table)
    width = len(numeric) if any(row[-1] for row in table.rows) else len(numeric) - 1
    headings, *rows = ([escape_markdown(cell) for cell in row] for row in table.rows)
    rule = ["---:" if is_number else "---" for is_number in numeric]
    title = [f"{escape_markdown(table.title)}:", ""] if table.title else []
    return title + [f"| {' | '.join(row[:width])} |" for row in (headings, rule, *rows)]
