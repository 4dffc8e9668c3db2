"""The parser of history lines, compared with the one in Python."""

import json
import random
from collections import Counter

import pytest
from support import ci_or_full

from engine.errors import UsageError
from engine.kernels.history_parser import LineParser
from engine.verify.history import Operation, _parse_line

LINES = ci_or_full(ci=2500, full=300_000)
TEXTS = ["", "ok", "okay", "a b", "é€😀", 'a"b', "\\", "\\\\n", "\n\x00", "\ud800", "x" * 100]
NUMBERS = [0, 7, -7, 10, (1 << 63) - 1, -(1 << 63) + 1]
VALUES = [None, True, False, *TEXTS, *NUMBERS]
OTHERS = [1 << 63, -(1 << 63), 1 << 64, 10**19, 1.5, 1e100, {}, [[]], [1.0], "fail", [], [1]]
PIECES = [*(bytes([byte]) for byte in b'{}[]",:\\-+0 1.eE\t\r\n\x00\x0c\x1f\x7f\xc3\xffu'), b""]
PIECES += [b"null", b"true", b'"op": "again", ', b"\xef\xbb\xbf", b"\xed\xa0\x80", b"\\u0061"]


def random_row(rng):
    called, returned = sorted(rng.choices(NUMBERS, k=2))
    outcome = rng.choice(("ok", "ok", "unknown", "fail"))
    fields = [
        ("client", rng.choice([*TEXTS, *NUMBERS])),
        ("op", rng.choice(TEXTS)),
        ("key", rng.choice(TEXTS)),
        ("args", rng.choices(VALUES, k=rng.randrange(4))),
        ("call", called),
        ("outcome", outcome),
    ]
    if outcome == "ok" or rng.random() < 0.5:
        fields.append(("return", returned if outcome == "ok" or rng.random() < 0.5 else None))
    if rng.random() < 0.8:
        fields.append(("result", rng.choice([rng.choice(VALUES), rng.choices(VALUES, k=2), []])))
    rng.shuffle(fields)
    return dict(fields)


def encoded(rng, row):
    separators = rng.choice(((",", ":"), (", ", ": "), (" ,\t", " : ")))
    text = json.dumps(row, separators=separators, ensure_ascii=rng.random() < 0.5)
    return text.encode("utf-8", "backslashreplace") + rng.choice((b"", b"\n", b"\r\n"))


def reference(line):
    try:
        return _parse_line(line, "here")
    except UsageError:
        return NotImplemented


def test_valid_lines_are_parsed():
    rng, parser = random.Random(1), LineParser(Operation)
    for _ in range(LINES):
        line = encoded(rng, random_row(rng))
        expected = repr(_parse_line(line, "here"))  # unlike ==, it distinguishes True from 1
        assert repr(parser.parse(line)) == repr(parser.parse(line.decode())) == expected, line


def damaged_line(rng):
    row = random_row(rng)
    if rng.random() < 0.3:
        row[rng.choice([*row, "time"])] = rng.choice([*VALUES, *OTHERS])
        return encoded(rng, row)
    if rng.random() < 0.1:
        del row[rng.choice(list(row))]
        return encoded(rng, row)
    line = encoded(rng, row)
    at = rng.randrange(len(line) + 1)
    rest = b"" if rng.random() < 0.1 else line[at + rng.randrange(2) :]
    return line[:at] + rng.choice(PIECES) + rest


def test_damaged_line_is_parsed_correctly_or_left_to_python():
    rng, parser, is_parsed = random.Random(2), LineParser(Operation), Counter()
    for _ in range(8 * LINES):
        line = damaged_line(rng)
        found = parser.parse(line)
        if found is not NotImplemented:
            assert repr(found) == repr(reference(line)), line
        is_parsed[found is not NotImplemented] += 1
    assert min(is_parsed[True], is_parsed[False]) > LINES / 2, is_parsed


@pytest.mark.parametrize("line", [b"", "\ud800", bytearray(b"{}"), None, b'{"op": "\\'])
def test_other_input_is_left_to_python(line):
    assert LineParser(Operation).parse(line) is NotImplemented
