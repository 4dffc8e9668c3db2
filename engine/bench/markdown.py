"""Markdown output for benchmark reports. Commands and names are escaped, so that they are not taken
for markup."""

from __future__ import annotations

import re

from engine.bench.results import Table, numeric_columns
from engine.terminal import printable


def escape_markdown(text: str) -> str:
    """Return a text as one line, escaped so that Markdown shows it literally and finds no markup,
    HTML or links in it."""
    markup = r"[\\`*_\[\]<>|&~$#@]|:(?=\S)|(?<=www)\.|^[-+](?= )"
    return re.sub(markup, r"\\\g<0>", printable(text))


def markdown_table(table: Table) -> list[str]:
    """Return a table as lines of Markdown. Its last column is dropped if it is empty."""
    numeric = numeric_columns(table)
    width = len(numeric) if any(row[-1] for row in table.rows) else len(numeric) - 1
    headings, *rows = ([escape_markdown(cell) for cell in row] for row in table.rows)
    rule = ["---:" if is_number else "---" for is_number in numeric]
    title = [f"{escape_markdown(table.title)}:", ""] if table.title else []
    return title + [f"| {' | '.join(row[:width])} |" for row in (headings, rule, *rows)]
