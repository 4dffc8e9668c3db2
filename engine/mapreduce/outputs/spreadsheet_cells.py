"""Cells of `--spreadsheet`, whose text Excel and LibreOffice must not convert or evaluate.

Quotes do not prevent that, and an apostrophe stays visible. So text is written as a formula that
only returns it, such as `="007"`. The apostrophe is for text that does not fit into a formula.
"""

from __future__ import annotations

import re
from datetime import date, time
from decimal import Decimal
from typing import Any

from engine.kernels.numpy_values import python_scalar
from engine.mapreduce.outputs.output_rows import cell_text, to_json

DIGITS_MAX = 15
"""Significant digits that a spreadsheet keeps."""
FORMULA_TEXT_MAX = 3500
"""Longest text that is protected by writing it as a formula. Excel allows a formula 8,192
characters, where quotes and emoji count twice."""
_LITERAL_MAX = 120
"""Length of each string literal in a formula; longer text is split and joined with `&`. Excel
allows 255 characters."""
_DATE_MAX = 64
"""Length above which a text that begins with a letter cannot be a date in any language, and so
needs no protection."""
_is_boolean = re.compile(
    "(true|false|wahr|falsch|vrai|faux|verdadei?ro|vero|falso|(on)?waar|san[td]|falskt?|u?sann"
    r"|(epä)?tosi|prawda|fałsz|(ne)?pravda|igaz|hamis|doğru|yanliş|истина|ложь)\s*$",
    re.IGNORECASE,
).match
_has_digit = re.compile(r"\d").search
_needs_apostrophe = re.compile(r"\s*[-=+@']|[-+\d\s.,eE]+$").match
_literals = re.compile(r'"((?:[^"]|"")*)"').findall


def spreadsheet_cell(value: Any) -> str:
    """Return the CSV cell for a value with `--spreadsheet`. Text is protected from conversion.
    Numbers, booleans and dates are written plainly, so that the spreadsheet parses them."""
    if type(value) is str:
        return protect_text(value)
    plain, text = to_json(value), cell_text(value)
    if isinstance(value, Decimal) or type(plain) is int:
        number = Decimal(text)
        digits = "".join(map(str, number.as_tuple().digits))
        fits = len(digits.rstrip("0")) <= DIGITS_MAX and -300 < number.adjusted() < DIGITS_MAX
        return text if number.is_finite() and fits else protect_text(text)
    is_parsed = type(plain) in (bool, float) or isinstance(python_scalar(value), date | time)
    return text if is_parsed else protect_text(text)


def protect_text(text: str) -> str:
    """Return a CSV cell that a spreadsheet shows as exactly this text. Text that it might convert
    or evaluate is wrapped, so `007` becomes `="007"`."""
    if not text or (text[0].isalpha() and not _may_be_value(text)):
        return text
    if len(text) > FORMULA_TEXT_MAX or "\n" in text or "\r" in text:
        return f"'{text}" if _needs_apostrophe(text) else text
    pieces = (text[at : at + _LITERAL_MAX] for at in range(0, len(text), _LITERAL_MAX))
    return "=" + "&".join('"' + piece.replace('"', '""') + '"' for piece in pieces)


def _may_be_value(text: str) -> bool:
    """Return whether a spreadsheet might convert a text that begins with a letter to a date or a
    boolean, as it does with `SEPT2` or `TRUE`."""
    return len(text) <= _DATE_MAX and bool(_has_digit(text) or _is_boolean(text))


def restore_text(cell: str) -> str:
    """Undo `protect_text`: return the original text of a cell such as `="007"`."""
    if cell.startswith("="):
        return "".join(piece.replace('""', '"') for piece in _literals(cell))
    return cell.removeprefix("'")
