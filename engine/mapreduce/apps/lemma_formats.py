"""Parses the formats of a list of lemmas. Each parser yields *rows*: a lemma, followed by its
forms. A list that is invalid, or could be misread, raises ValueError with a reason and advice."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat

from engine.bounded_input import parse_json

_NAME_THE_COLUMNS = "name all columns in a first line, such as 'form,lemma' or 'lemma,form,tag'"
_ARROWS = ("->", "=>")
"""Separators between a lemma and its forms in the lists of the program AntConc, as in `go -> goes
went`."""
_SEPARATORS = (*_ARROWS, "\t", ": ", ";", ",")
"""Texts that may separate the columns in a line of a list of lemmas. Spaces can do so too."""
_SAMPLED_LINES, _HEADER_LINES = 1000, 5
_CHECKED_ROWS = 100_000
_FORMS_PER_LEMMA_MIN = 0.9
_LEMMA_TITLES = {"lemma", "lemmas", "headword"}
_FORM_TITLES = {"form", "forms", "token", "word", "wordform", "word form", "ortho"}
_line = re.compile(r"(?m)^(?![^\S\n]*[#;]).*\S.*")
"""Pattern of a line that is neither blank nor a comment."""
_frequency = re.compile(r"/\d+ *(?=[-=]>)|(?<=[^\s,;>])[ \t]+\d+\s*$")
"""Pattern of the frequency after a word, as in `go/1234 -> goes` or in a word family's `GO 0`."""
_INDENTS = (" ", "\t", ",", "\N{NO-BREAK SPACE}")

Row = list[str]


def parse_lemmas(text: str) -> Iterable[Row]:
    """Return the rows of a list of lemmas in any format."""
    if re.match(r"\s*\{", text):
        return _json_rows(text)
    rest = (found[0] for found in _line.finditer(text))
    sample = list(islice(rest, _SAMPLED_LINES))
    lines, is_named = chain(sample, rest), False
    for number, line in enumerate(sample[:_HEADER_LINES]):
        titles = [cell.lower() for cell in _cells(line, _separator_of([line]))]
        lemma_at = [at for at, title in enumerate(titles) if title in _LEMMA_TITLES]
        form_at = [at for at, title in enumerate(titles) if title in _FORM_TITLES]
        if is_named := bool(lemma_at and form_at):
            sample = sample[number + 1 :]
            lines = chain(sample, rest)
            if titles[form_at[0]] != "forms":
                cells = map(_cells, lines, repeat(_separator_of(sample)))
                return _column_rows(cells, len(titles), form_at[0], lemma_at[0])
            break
    if _has_families(sample):
        return _family_rows(lines)
    rows = _line_rows(lines, _separator_of(sample))
    if is_named:
        return rows
    _check_columns(first := list(islice(rows, _CHECKED_ROWS)))
    return chain(first, rows)


def _json_rows(text: str) -> Iterator[Row]:
    """Parse a JSON object of the form {form: lemma} or {lemma: [forms]}."""
    try:
        listed = parse_json(text.encode())
    except ValueError as error:
        raise ValueError(f"is not valid JSON ({error}); correct it") from error
    for key, value in listed.items():
        if isinstance(value, str):
            row = [value, key]
        elif isinstance(value, list) and all(isinstance(form, str) for form in value):
            row = [key, *value]
        else:
            raise ValueError(f"{key!r:.80} has neither a lemma nor a list of forms; correct it")
        yield [" ".join(cell.split()) for cell in row]


def _separator_of(lines: list[str]) -> str:
    """Return the first of `_SEPARATORS` that at least half of the lines have, or else a space."""
    for separator in _SEPARATORS:
        if 2 * sum(separator in line.strip() for line in lines) >= len(lines):
            return separator
    return " "


def _cells(line: str, separator: str) -> list[str]:
    if separator == " ":
        return line.split()
    if separator != "\t":
        line = line.replace("\t", " ")
    if '"' in line and len(separator) == 1:
        cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
        return [" ".join(cell.split()) for cell in cells]
    return list(map(str.strip, line.split(separator)))


def _column_rows(
    rows: Iterable[list[str]], columns: int, form_at: int, lemma_at: int
) -> Iterator[Row]:
    """Parse a table whose header names the columns of the form and the lemma."""
    last = max(form_at, lemma_at)
    for row in rows:
        if len(row) > columns and any(row[columns:]):
            raise ValueError(
                f"the line of {row[0]!r:.80} has {len(row)} columns, but the header has {columns}; "
                "name all of them, as in 'form,tag,lemma'"
            )
        if len(row) > last:
            yield [row[lemma_at], row[form_at]]


def _has_families(lines: list[str]) -> bool:
    """Return whether a list has lemmas that stand alone, and their forms in indented lines."""
    heads = [line for line in lines if not line.startswith(_INDENTS)]
    return 0 < len(heads) < len(lines) and 2 * sum(map(_stands_alone, heads)) > len(heads)


def _stands_alone(line: str) -> bool:
    return len(_family_words(line)) == 1


def _family_words(line: str) -> list[str]:
    return re.findall(r"[^\s,;:]+", re.sub(r"[-=]>", " ", _frequency.sub("", line)))


def _family_rows(lines: Iterable[str]) -> Iterator[Row]:
    """Parse a list of word families, in which the forms follow their lemma in indented lines."""
    row: Row = []
    for line in lines:
        words = _family_words(line)
        if not words:
            continue
        if row and line.startswith(_INDENTS):
            row += words
            continue
        if line.startswith(_INDENTS) or len(words) > 1:
            advice = "write each lemma alone in a line, and indent only its forms"
            raise ValueError(f"the line {line!r:.80} does not fit the others; {advice}")
        yield row
        row = words
    yield row


def _line_rows(lines: Iterable[str], usual: str) -> Iterator[Row]:
    """Parse lines that each have a lemma and its forms. Most have the separator `usual`."""
    is_indented = None
    for line in lines:
        separator = usual
        if usual == " " or usual not in line:
            separator = next((one for one in _SEPARATORS if one in line.strip()), usual)
        if line.startswith(_INDENTS) != is_indented and separator not in _ARROWS:
            if not line.strip(" \t,"):
                continue
            if is_indented is not None:
                advice = "write all forms of a lemma in its line, and indent no line"
                raise ValueError(f"it is unclear whether {line!r:.80} begins a lemma; {advice}")
            is_indented = line.startswith(_INDENTS)
        if separator in _ARROWS:
            lemma, _, forms = _frequency.sub("", line, count=1).partition(separator)
            yield [" ".join(lemma.split()), *forms.replace(",", " ").split()]
            continue
        row = _cells(line.lstrip(" \t,"), separator)
        if "," in line:  # a cell may hold several forms
            row[1:] = map(str.strip, ",".join(row[1:]).split(","))
        if " " in row[0] and separator not in line:
            advice = f"write {separator!r} after its lemma, or begin it with # as a comment"
            raise ValueError(f"the line {line!r:.80} does not fit the others; {advice}")
        yield row


def _check_columns(rows: list[Row]) -> None:
    """Raise ValueError if the first rows of a list without a header evidently have something else
    than a lemma and its forms."""
    rows = [row for row in ([*filter(None, row)] for row in rows) if len(row) > 1]
    if 2 * sum(row[0].isdigit() for row in rows) > len(rows):
        raise ValueError(f"its first column has numbers instead of lemmas; {_NAME_THE_COLUMNS}")
    if 2 * sum(any(map(str.isdigit, row[1:])) for row in rows) > len(rows):
        raise ValueError(f"has a column of numbers; {_NAME_THE_COLUMNS}")
    if 2 * sum(" " in row[1] for row in rows) > len(rows):
        raise ValueError("has spaces in most forms; separate the forms by commas or tabs")
    forms, lemmas = {form for row in rows for form in row[1:]}, {row[0] for row in rows}
    if len(forms) < len(lemmas) * _FORMS_PER_LEMMA_MIN:
        raise ValueError(f"its first column seems to have the forms; {_NAME_THE_COLUMNS}")
    if len(set(map(len, rows))) == 1 and len(rows[0]) > 2:
        for number, column in enumerate(islice(zip(*rows, strict=True), 1, None), 2):
            has_tags = all(map(str.isupper, column)) and not "".join(lemmas).isupper()
            if has_tags or 2 * len(set(column)) <= len(rows):
                problem = f"its column {number} seems to have tags or lemmas"
                raise ValueError(f"{problem}; {_NAME_THE_COLUMNS}")
