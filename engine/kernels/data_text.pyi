"""The text of JSON and CSV without their syntax, for finding words (`ext/inputs/data_text.pyx`).

A blank line follows each string or cell, so that no n-gram spans two of them.
"""

def json_strings(data: bytes) -> tuple[bytes, int]:
    """Return the decoded strings of some lines of JSON, without the keys, and the offset of the
    first damage, or -1.

    Each line is read alone, so that it may be any part of an indented value, but `data` must not
    end between a key and its colon. A comment, and a line that is no JSON, are copied as they
    stand. A line is damaged if it stops being JSON within a string, after a key, or after beginning
    with a brace. It gives only the strings before that.
    """

def json_comma(data: bytes, least: int) -> int:
    """Return the first offset in some JSON that is at least `least` and follows a comma outside of
    strings, or 0 if there is none. `data` must begin outside of a string."""

def csv_cells(data: bytes, delimiter: int, has_quoting: bool) -> bytes:
    """Return the cells of some CSV rows, with their quotes. Rows may have any number of cells. A
    quote that does not begin a properly quoted cell is ordinary text."""
