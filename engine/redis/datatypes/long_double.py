"""Emulation of the `long double` of x86, which has a mantissa of 64 bits, with exact fractions.
Redis computes INCRBYFLOAT in that type; with ordinary doubles, 0.1 + 0.2 would not print as 0.3."""

from __future__ import annotations

import re
from decimal import Decimal
from fractions import Fraction

from engine.redis.replies import CommandError

FLOAT = re.compile(
    rb"[+-]?(?:inf(?:inity)?"
    rb"|0x(?P<hex>[0-9a-f]++(?:\.[0-9a-f]*+)?|\.[0-9a-f]++)(?:p(?P<twos>[+-]?[0-9]++))?"
    rb"|(?P<decimal>[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:e(?P<tens>[+-]?[0-9]++))?)",
    re.IGNORECASE,
)
"""Regular expression for the numbers that C's `strtod` accepts, except NaN."""
_TEXT_BYTES_MAX = 5119
_MANTISSA_BITS, _LEAST_BIT = 64, -16445
_OVERFLOW = 1 << 16384
_TENS_MAX, _TWOS_MAX = 11_000, 40_000
"""Largest decimal and binary exponents that are parsed. Beyond them, no number of the allowed
length is within the range of a `long double`."""
_DECIMALS = 17


def parse_long_double(text: bytes, error: str) -> Fraction | None:
    """Parse a number and round it to a `long double`. Return None for infinity. Raises CommandError
    with the text `error` if it is invalid or out of range."""
    if len(text) > _TEXT_BYTES_MAX or (match := FLOAT.fullmatch(text)) is None:
        raise CommandError(error)
    digits = match["hex"] or match["decimal"]
    if digits is None:
        return None
    if not digits.strip(b"0."):
        return Fraction(0)
    # Decimal has no limit on the number of digits, as int has.
    exponent = int(Decimal((match["twos"] or match["tens"] or b"0").decode()))
    if abs(exponent) > (_TWOS_MAX if match["hex"] else _TENS_MAX):
        raise CommandError(error)
    if match["hex"]:
        whole, _, part = digits.partition(b".")
        exact = int(whole + part, 16) * Fraction(2) ** (exponent - 4 * len(part))
    else:
        exact = Fraction(Decimal(digits.decode())) * Fraction(10) ** exponent
    number = round_long_double(exact)
    if not 0 < number < _OVERFLOW:
        raise CommandError(error)
    return -number if text.startswith(b"-") else number


def round_long_double(number: Fraction) -> Fraction:
    """Round a number to the nearest `long double`. A tie goes to the one with an even mantissa."""
    numerator, denominator = abs(number.numerator), number.denominator
    bits = numerator.bit_length() - denominator.bit_length()
    if numerator << max(-bits, 0) >= denominator << max(bits, 0):  # abs(number) >= 2**bits
        bits += 1
    unit = Fraction(2) ** max(bits - _MANTISSA_BITS, _LEAST_BIT)
    return round(number / unit) * unit


def add_long_doubles(old: Fraction | None, by: Fraction | None) -> bytes:
    """Add two `long double` numbers, and return the sum as text with at most 17 decimals and no
    exponent. None stands for infinity. Raises CommandError if an operand or the sum is infinite."""
    if old is None or by is None or abs(total := round_long_double(old + by)) >= _OVERFLOW:
        raise CommandError("ERR increment would produce NaN or Infinity")
    scaled = round(total * 10**_DECIMALS)
    whole, part = divmod(abs(scaled), 10**_DECIMALS)
    sign = "-" if scaled < 0 else ""
    text = f"{sign}{Decimal(whole)}.{part:0{_DECIMALS}}"
    return text.rstrip("0").rstrip(".").encode()
