"""The parser of history lines and the cache of validations, compared with their Python versions.

`tests/verify/test_linearizable.py` compares the steps of the models with their `step` methods.
"""

import itertools
import json
import random
from collections import Counter

import pytest
from support import ci_or_full

from engine.errors import UsageError
from engine.kernels import histories
from engine.kernels.histories import LineParser, TypeCache
from engine.verify.history import Operation, _parse_line
from engine.verify.models import MODELS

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


@pytest.mark.parametrize("name", MODELS)
def test_validator_agrees_with_the_model(name):
    values = [None, True, 0, -1, 1, "", "ok", "a", 1.5, (), ("a",), (None,), ((),), ("a",) * 9]
    values += [("a", 1), ("a", 0), ("a", -1), (1, "a"), ("a", True), (None, None), ("a", 1, 1)]
    model = MODELS[name]
    validate = model.validator()
    for kind, argument, returned, result in itertools.product(
        [*model.signatures, "other"], values, (None, 1), values
    ):
        operation = Operation(1, kind, "k", argument, 0, returned, result)
        assert validate(operation) == model.problem(operation), operation


def test_valid_types_are_validated_once():
    validated = []
    cache = TypeCache(lambda operation: validated.append(operation.argument) or "")
    for argument in ("a", "b", 1, 2, "c"):
        assert cache.problem(Operation(1, "write", "k", argument, 0)) == ""
    assert validated == ["a", 1]


def test_groups_are_sorted_and_keep_the_order_of_their_operations():
    operations = [Operation(n, "read", "cab"[n % 3], (), n, n + 1) for n in range(90)]
    groups = histories.group_by_key(iter(operations))
    assert list(groups.items()) == [(key, operations["cab".index(key) :: 3]) for key in "abc"]
    assert histories.times(groups["c"]) == (list(range(0, 90, 3)), list(range(1, 90, 3)))


@pytest.mark.parametrize("other", [None, "1234567", (1, 2)])
@pytest.mark.parametrize(
    "function", [histories.group_by_key, histories.times, histories.register_steps]
)
def test_other_objects_than_operations_are_refused(function, other):
    with pytest.raises(TypeError, match="seven fields"):
        function([Operation(1, "read", "k", (), 0)] * 20 + [other] * 20)
