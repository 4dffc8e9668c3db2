"""Explains why a row of CSV is unreadable, and finds rows that a stray quote may have merged."""

from __future__ import annotations

import csv
import re

from engine.mapreduce.inputs.records.csv_detection import comment_mark
from engine.mapreduce.inputs.records.csv_settings import NO_QUOTE, setting_advice
from engine.mapreduce.inputs.records.csv_syntax import Dialect


def explain_row(error: Exception, text: str, dialect: Dialect, first_name: str = "") -> str:
    """Return the text that says why a CSV row is unreadable and, if possible, which setting may
    make it readable."""
    reason = str(error)
    if isinstance(error, csv.Error):
        if "end of data" in reason:
            reason = "a quote is not closed" if dialect.quote else "its last line end is escaped"
        elif "expected after" in reason:
            doubled = 2 * dialect.quote
            reason = f"text follows a closing quote (a quote inside quotes is written {doubled})"
        elif "new-line" in reason:
            reason = "a field without quotes contains a carriage return"
    if (lines := text.rstrip("\n").count("\n") + 1) > 1:
        reason += f", and the record spans {lines} lines"
    advice = _suggest_setting(text, dialect, isinstance(error, csv.Error) or lines > 1)
    if (mark := comment_mark(text)) and not dialect.comment and first_name.startswith(mark):
        advice += " together with --csv-columns (csv_columns), since the header begins like them"
    return f"{reason}; {advice}" if advice else reason


def _suggest_setting(text: str, dialect: Dialect, has_wrong_quotes: bool) -> str:
    delimiter, quote = dialect.delimiter, dialect.quote
    if (comment := comment_mark(text)) and not dialect.comment:
        return f"if such lines are comments, use {setting_advice('comment', comment)}"
    escaped = [f"\\{mark}" for mark in (quote, delimiter) if mark and f"\\{mark}" in text]
    if escaped and not dialect.escape:
        return f"if {escaped[0]} is an escape, use " + setting_advice("escape", "\\")
    if quote and quote in text and (has_wrong_quotes or delimiter == "\t"):
        return f"if quotes are plain text in this file, use {setting_advice('quote', NO_QUOTE)}"
    if (
        quote == '"'
        and f"{delimiter}'" in delimiter + text
        and f"'{delimiter}" in text.rstrip() + delimiter
    ):
        return "if ' is the quote, use " + setting_advice("quote", "'")
    return ""


def find_merged_rows(data: bytes, dialect: Dialect, width: int) -> int:
    """Look for a stray quote that has merged several rows into one field. Return its offset, or -1.

    The sign is a quoted field that spans several lines, each of which has `width` fields like a
    normal row. Unless the delimiter is a tab, the field must contain it twice: a text of two lines
    often has one comma.
    """
    delimiters_min = 0 if dialect.delimiter == "\t" else 2
    delimiter = dialect.delimiter.encode()
    opening = rb'"(?<![^%b\n]")'  # a pattern that begins with the quote is found faster
    if dialect.spaces and delimiter != b" ":
        opening = rb'(?<![^%b\n]) *"'
    for field in re.finditer(opening % re.escape(delimiter) + rb'[^"]*(?:""[^"]*)*"', data):
        first, last = field.span()
        if (end := data.find(b"\n", first, last)) < 0 or field[0].count(delimiter) < delimiters_min:
            continue
        start = data.rfind(b"\n", 0, first) + 1
        while data.count(delimiter, start, end) == width - 1 or data[start:end] in (b"", b"\r"):
            if end >= last:
                return data.index(b'"', first)
            start = end + 1
            end = (data.find(b"\n", start) + 1 or len(data) + 1) - 1
    return -1
