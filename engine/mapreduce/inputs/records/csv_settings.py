"""Settings for CSV inputs: the attributes `csv_…` of a job, and the flags that replace them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.job import Job, class_settings, input_setting
from engine.record import Record

NO_QUOTE = "none"
_CHARACTER = "one ASCII character other than"
_VALID = {
    "delimiter": f"{_CHARACTER} a quote or a line end",
    "quote": f'{_CHARACTER} a space or a line end, or "{NO_QUOTE}"',
    "escape": f"{_CHARACTER} a space or a line end",
    "skip_lines": "a number of lines",
    "comment": "the text with which a comment begins",
    "columns": "a list of distinct names",
}


class CsvSettings(Record):
    """A job's settings for CSV, from its `csv_…` attributes and the `--csv-…` flags. Whatever is
    not set is detected in each file."""

    delimiter: str = ""
    quote: str = ""
    escape: str = ""
    skip_lines: int | None = None
    comment: str = ""
    columns: tuple[str, ...] = ()
    flags: tuple[str, ...] = ()
    """Names of the settings that were given as command-line flags, such as "csv-quote"."""
    columns_class: str = ""
    """Name of the job's class if `columns` come from its attribute, and not from a keyword or a
    flag. A first row that may be a header is then refused."""


def csv_settings(job: Job, flags: Mapping[str, str], app: str) -> CsvSettings:
    """Return a job's CSV settings, from its attributes and from `flags`, which override them.
    `flags` maps names such as "csv-quote" to their text.

    Raises UsageError for an invalid value.
    """
    values: dict[str, Any] = {}
    for name, valid in _VALID.items():
        flag = f"csv-{name.replace('_', '-')}"
        if flag in flags:
            value, where = _parse_flag(name, flags[flag]), f"--{flag}"
        elif (value := input_setting(job, f"csv_{name}")) != getattr(Job, f"csv_{name}"):
            where = f"{app}: csv_{name}"
        else:
            continue
        if not _is_valid(name, value):
            raise UsageError(f"{where} must be {valid}, not {flags.get(flag, value)!r:.80}.")
        values[name] = tuple(value) if name == "columns" else value
    settings = CsvSettings(**values, flags=tuple(flags))
    is_explicit = "csv-columns" in flags or "csv_columns" in class_settings(type(job))
    if settings.columns and not is_explicit:
        settings = settings._replace(columns_class=type(job).__name__)
    quote = settings.quote or '"'
    if settings.escape == quote:  # the usual way to say that quotes are doubled
        settings = settings._replace(escape="")
    if settings.delimiter and settings.delimiter in (quote, settings.escape):
        raise UsageError(
            f"{app}: {settings.delimiter!r} cannot be the delimiter of CSV and also its quote or "
            "escape character."
        )
    return settings


def _parse_flag(name: str, text: str) -> Any:
    if name == "delimiter" and text in ("tab", r"\t"):
        return "\t"
    if name == "skip_lines" and text.isdecimal() and len(text) < 20:
        return int(text)
    if name == "columns" and not text.startswith(("['", "('")):  # not the text of a Python list
        return [column.strip() for column in text.split(",")]
    return text


def _is_valid(name: str, value: Any) -> bool:
    if name == "skip_lines":
        return type(value) is int and value >= 0
    if name == "columns":
        are_names = isinstance(value, list | tuple) and all(isinstance(n, str) for n in value)
        return are_names and all(value) and len(set(value)) == len(value)
    if not isinstance(value, str):
        return False
    if name == "comment":
        return bool(value.strip()) and value.isprintable()
    is_character = len(value) == 1 and value.isascii()
    refused = '"\r\n' if name == "delimiter" else " \0\r\n"
    return (is_character and value not in refused) or (name, value) == ("quote", NO_QUOTE)


def setting_advice(name: str, value: str | int) -> str:
    """Return how to give a CSV setting, for messages, such as `--csv-skip-lines 2 (in a job:
    csv_skip_lines = 2)`."""
    text = str(value)
    if text.isalnum():
        argument = text
    elif text == "'":
        argument = f'"{text}"'
    else:
        argument = f"'{text}'"
    return f"--csv-{name.replace('_', '-')} {argument} (in a job: csv_{name} = {value!r})"
