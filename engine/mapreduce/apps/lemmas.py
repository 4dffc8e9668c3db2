"""Reads the file of `--lemmas`, and packs it for workers as compressed lines `form TAB lemma`."""

from __future__ import annotations

import csv
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from itertools import islice

from engine.bounded_input import parse_json
from engine.errors import UsageError
from engine.mapreduce.apps.list_files import read_list_file

BYTES_MAX = 32 << 20
_PACKED_BYTES_MAX = 10 << 20
"""Limit for the compressed list of lemmas. It must fit into one message to a worker, together with
the stop words."""
_ARROWS = ("->", "=>")
"""Separators between a lemma and its forms in the lists of the program AntConc, as in `go -> goes
went`."""
_SEPARATORS = (*_ARROWS, "\t", ": ", ";", ",")
"""Texts that may separate the columns in a line of a list of lemmas. Spaces can do so too."""
_SAMPLED_LINES, _HEADER_LINES = 100, 5
_LEMMA_TITLES = {"lemma", "lemmas", "headword"}
_FORM_TITLES = {"form", "forms", "token", "word", "wordform", "word form", "ortho"}
_FORMS_PER_LEMMA_MIN = 0.9
_NAME_THE_COLUMNS = "name all columns in a first line, such as 'form,lemma' or 'lemma,form'"
_frequency = re.compile(r"/\d+ *(?=[-=]>)")
"""Pattern of the frequency that some lists put after each lemma, as in `go/1234 -> goes`."""
_control = re.compile("[\0-\x08\x0b-\x1f]")

Pair = tuple[str, str]
"""A form and its lemma."""


def read_lemmas(path: str, normalize: Callable[[str], str]) -> bytes:
    """Read the file of `--lemmas`, and return it as compressed lines `form TAB lemma`. Raises an
    EngineError.

    `normalize` converts a text to the case and the spelling that the job's words have.
    """
    data = read_list_file("--lemmas", path, BYTES_MAX, "a lemma and its forms in each line")
    text = data.decode().replace("\ufeff", "")
    try:
        pairs = _json_pairs(text) if text.lstrip().startswith("{") else _table_pairs(text)
        lines = "".join(map(_line, pairs))
    except (ValueError, csv.Error) as error:
        raise UsageError(f"--lemmas {path}: {error}.") from error
    if not lines:
        advice = "write a lemma and its forms in each line, such as 'go, goes, went'"
        raise UsageError(f"--lemmas {path}: has no forms; {advice}.")
    packed = zlib.compress(normalize(lines).encode(), 1)
    if len(packed) > _PACKED_BYTES_MAX:
        limit = f"{_PACKED_BYTES_MAX >> 20} MiB"
        raise UsageError(f"--lemmas {path}: exceeds {limit} even when compressed; shorten it.")
    return packed


def _line(pair: Pair) -> str:
    """Return the line `form TAB lemma`, or "" if either is empty.

    Spaces inside them become no-break spaces, since an ordinary space would make a lemma look like
    an n-gram.
    """
    form, lemma = ("\N{NO-BREAK SPACE}".join(cell.split()) for cell in pair)
    return _control.sub("", f"{form}\t{lemma}\n") if form and lemma else ""


def unpack_lemmas(packed: bytes, elisions: Iterable[str]) -> dict[bytes, bytes]:
    """Turn the result of `read_lemmas` into a dict from each form to its lemma.

    If a form has several lemmas, the first wins. Curly apostrophes in forms become straight. A form
    that is one of the `elisions`, such as `l'`, is also entered without its apostrophe, since the
    job's words lose it.
    """
    lemmas: dict[bytes, bytes] = {}
    previous = b""
    for line in BytesIO(zlib.decompress(packed)):
        form, _, lemma = line[:-1].partition(b"\t")
        if lemma != previous:  # otherwise the forms of one lemma share an object
            previous = lemma
        lemmas.setdefault(with_straight_apostrophes(form), previous)
    for elision in elisions:
        for form in {elision.encode(), elision.capitalize().encode()} & lemmas.keys():
            lemmas[form.strip(b"'")] = lemmas[form]
    return lemmas


def with_straight_apostrophes(form: bytes) -> bytes:
    """Replace each curly apostrophe (’) in a word by a straight one, so that one list serves texts
    with either."""
    return form.replace(b"\xe2\x80\x99", b"'")


def lemmas_memory(packed: bytes) -> int:
    """Return about how many bytes the result of `unpack_lemmas` takes."""
    text = zlib.decompress(packed)
    return len(text) + 120 * text.count(b"\n")


# --- formats -------------------------------------------------------------------------------------


def _json_pairs(text: str) -> Iterator[Pair]:
    """Parse a JSON object of the form {form: lemma} or {lemma: [forms]}, and yield (form, lemma)
    pairs."""
    try:
        listed = parse_json(text.encode())
    except ValueError as error:
        raise ValueError(f"is not valid JSON ({error}); correct it") from error
    for key, value in listed.items():
        if isinstance(value, str):
            yield key, value
        elif isinstance(value, list) and all(isinstance(form, str) for form in value):
            yield from ((form, key) for form in value)
        else:
            raise ValueError(f"{key!r:.80} has neither a lemma nor a list of forms; correct it")


def _table_pairs(text: str) -> Iterable[Pair]:
    """Parse a list of lemmas in text form, and return (form, lemma) pairs.

    If a header names the columns, those are used. Otherwise each line is a lemma followed by its
    forms.
    """
    lines = [line for line in text.splitlines() if line.strip()[:1] not in ("", "#", ";")]
    separator = _separator_of(lines[:_SAMPLED_LINES])
    if separator in _ARROWS:
        lines = [_frequency.sub("", line, count=1) for line in lines]
    rows: Iterator[list[str]] = (_cells(line, separator) for line in lines)
    for number, line in enumerate(lines[:_HEADER_LINES]):
        titles = [cell.lower() for cell in _cells(line, _separator_of([line]))]
        lemma_at = [at for at, title in enumerate(titles) if title in _LEMMA_TITLES]
        form_at = [at for at, title in enumerate(titles) if title in _FORM_TITLES]
        if lemma_at and form_at:
            rows = islice(rows, number + 1, None)
            if titles[form_at[0]] != "forms":
                return _column_pairs(rows, len(titles), form_at[0], lemma_at[0])
            break
    pairs = [(form, lemma) for lemma, *cells in rows for form in _forms(cells, separator)]
    _check_order(pairs)
    return pairs


def _separator_of(lines: list[str]) -> str:
    """Return the first of `_SEPARATORS` that at least half of the lines have."""
    for separator in _SEPARATORS:
        if 2 * sum(separator in line.strip() for line in lines) >= len(lines):
            return separator
    return " "


def _cells(line: str, separator: str) -> list[str]:
    if separator == " ":
        return line.split()
    if '"' in line and len(separator) == 1:
        cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    else:
        cells = line.split(separator)
    return [cell.strip() for cell in cells]


def _forms(cells: list[str], separator: str) -> Iterator[str]:
    """Yield the word forms in the cells that follow a lemma. Commas separate them, and in a list
    with arrows (`->`) spaces do too."""
    for cell in cells:
        parts = cell.replace(",", " ").split() if separator in _ARROWS else cell.split(",")
        yield from filter(None, map(str.strip, parts))


def _column_pairs(
    rows: Iterable[list[str]], columns: int, form_at: int, lemma_at: int
) -> Iterator[Pair]:
    for row in rows:
        if any(row[columns:]):
            raise ValueError(
                f"the line of {row[0]!r:.80} has {len(row)} columns, but the header has {columns}; "
                "name all of them, as in 'form,tag,lemma'"
            )
        if len(row) > max(form_at, lemma_at):
            yield row[form_at], row[lemma_at]


def _check_order(pairs: list[Pair]) -> None:
    """Raise ValueError if the first column of a list of lemmas evidently holds numbers or word
    forms instead of the lemmas."""
    if 2 * sum(lemma.isdigit() for _, lemma in pairs) > len(pairs):
        raise ValueError(f"its first column has numbers instead of lemmas; {_NAME_THE_COLUMNS}")
    forms, lemmas = {form for form, _ in pairs}, {lemma for _, lemma in pairs}
    if len(forms) < len(lemmas) * _FORMS_PER_LEMMA_MIN:
        raise ValueError(f"its first column seems to have the forms; {_NAME_THE_COLUMNS}")
