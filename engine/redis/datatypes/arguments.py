"""Numbers and ranges in the arguments of commands, read as Redis reads them."""

from __future__ import annotations

import math
import re
from collections.abc import Callable

from engine.redis.databases import DATABASES
from engine.redis.datatypes.command import Args
from engine.redis.datatypes.long_double import FLOAT, parse_long_double, round_long_double
from engine.redis.replies import NOT_AN_INTEGER, SYNTAX_ERROR, CommandError

INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
NOT_A_FLOAT = "ERR value is not a valid float"
_INTEGER = re.compile(rb"-?[1-9][0-9]{0,18}|0")


def syntax_error() -> CommandError:
    """Return the shared "ERR syntax error" exception, after clearing the traceback from the last
    time it was raised."""
    return SYNTAX_ERROR.with_traceback(None)


def parse_integer(text: bytes, error: str = "", minimum: int = INT64_MIN) -> int:
    """Parse a 64-bit integer that is at least `minimum`. Otherwise raise CommandError, with the
    text `error` if that is given."""
    if _INTEGER.fullmatch(text):
        number = int(text)
        if minimum <= number <= INT64_MAX:
            return number
    raise CommandError(error) if error else NOT_AN_INTEGER.with_traceback(None)


def parse_database(text: bytes) -> int:
    """Parse a database number, as in SELECT. Raises CommandError if there is no such database."""
    database, low, high = parse_integer(text), -(1 << 31), (1 << 31) - 1
    if not low <= database <= high:
        raise CommandError(f"ERR value is out of range, value must between {low} and {high}")
    if not 0 <= database < DATABASES:
        raise CommandError("ERR DB index is out of range")
    return database


def parse_count(text: bytes) -> int:
    """Parse the count argument of a command such as LPOP. Raises CommandError unless it is an
    integer of at least 0."""
    return parse_integer(text, "ERR value is out of range, must be positive", 0)


def parse_signed_count(text: bytes) -> int:
    """Parse a count that may be negative. Raises CommandError unless it is a 64-bit integer whose
    negation also fits in 64 bits."""
    number = parse_integer(text)
    if number == INT64_MIN:
        raise CommandError(
            f"ERR value is out of range, value must between {-INT64_MAX} and {INT64_MAX}"
        )
    return number


def parse_float(text: bytes, error: str = NOT_A_FLOAT) -> float:
    """Parse a double in any notation of C's `strtod`. Raises CommandError for NaN, and for a number
    that is too large or too small for a double."""
    if (match := FLOAT.fullmatch(text)) is None:
        raise CommandError(error)
    try:
        number = float.fromhex(text.decode()) if match["hex"] else float(text)
    except (OverflowError, ValueError):
        raise CommandError(error) from None
    digits = match["hex"] or match["decimal"]
    if digits and (math.isinf(number) or (not number and digits.strip(b"0."))):
        raise CommandError(error)
    return number


def parse_timeout(text: bytes) -> int:
    """Parse the timeout of a blocking command, given in seconds, and return it in milliseconds,
    rounded up. 0 means no limit. Raises CommandError."""
    if len(text) < 16 and text.replace(b".", b"", 1).isdigit():
        return math.ceil(float(text) * 1000)
    seconds = parse_long_double(text, "ERR timeout is not a float or out of range")
    if seconds is not None:
        milliseconds = math.ceil(round_long_double(seconds * 1000))
        if 0 <= milliseconds <= INT64_MAX:
            return milliseconds
    raise CommandError("ERR timeout is negative")  # which Redis also says if it is too large


def add_integers(old: int, by: int) -> int:
    """Return the sum. Raises CommandError if it needs more than 64 bits."""
    if not INT64_MIN <= old + by <= INT64_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    return old + by


def index_range(start: int, stop: int, length: int) -> tuple[int, int]:
    """Convert the inclusive indexes `start` and `stop` of a Redis command into a half-open range
    (first, last) within `length` elements. Negative indexes count from the end. An empty range is
    (0, 0)."""
    first = max(start + length, 0) if start < 0 else start
    last = min(stop + length if stop < 0 else stop, length - 1) + 1
    return (first, last) if first < last else (0, 0)


def timeout_at(position: int) -> Callable[[Args], int | None]:
    """Return a `Command.find_timeout` function that reads a timeout in seconds from argument number
    `position`. For an invalid timeout it returns None, so the command does not block, and reports
    the error when it runs."""

    def find_timeout(args: Args) -> int | None:
        try:
            return parse_timeout(args[position])
        except CommandError:
            return None

    return find_timeout


def parse_choice(text: bytes, choices: tuple[bytes, bytes]) -> bool:
    """Parse a keyword that must be one of two `choices`, ignoring case. Return False for the first
    and True for the second. Raises CommandError for any other word."""
    if (word := text.upper()) not in choices:
        raise syntax_error()
    return word == choices[1]


def parse_key_count(text: bytes) -> int:
    return parse_integer(text, "ERR numkeys should be greater than 0", 1)


def parse_multi_pop(args: Args, position: int, ends: tuple[bytes, bytes]) -> tuple[Args, bool, int]:
    """Parse the arguments of LMPOP, ZMPOP or a blocking variant, whose number of keys is at
    `position`. `ends` are the two keywords for the end to pop from, such as LEFT and RIGHT.

    Return the keys, whether the second keyword was given, and the COUNT. Raises CommandError.
    """
    after = position + 1 + parse_key_count(args[position])
    if after >= len(args):
        raise syntax_error()
    is_second, count, options = parse_choice(args[after], ends), 1, args[after + 1 :]
    if len(options) > 1 and options[0].upper() == b"COUNT":
        count = parse_integer(options[1], "ERR count should be greater than 0", 1)
        options = options[2:]
    if options:
        raise syntax_error()
    return args[position + 1 : after], is_second, count
