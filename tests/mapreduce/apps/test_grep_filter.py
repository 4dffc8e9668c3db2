"""The literals that `grep` derives from a pattern never lose a line in which `re` finds a match."""

import io
import re
import sys
from random import Random

import pytest
from support import ci_or_full

from engine.mapreduce.apps.grep_filter import line_filter, required_literals

ALPHABETS = [
    "ab",
    "abcAB ",
    "kKsSiI\u212a\u017f\u0130\u0131",
    "aдД\u1c81ßẞσςΣ𐐀𐐨",
    "ab\ufffd\ufeff\ré",
]
MALFORMED = [b"\xff", b"\xc3", b"\x80", b"\xe2\x84", b"\xed\xa0\x80", b"\xf0\x90"]
GROUPS = ["(", "(?:", "(?:", "(?i:", "(?-i:", "(?a:", "(?>", "(?=", "(?!", "(?<=", "(?<!", "(?(1)"]
REPEATS = ["?", "*", "+", "+?", "++", "??", "{0}", "{2}", "{1,2}", "{2,}", "{0,2}", "{40}"]
OTHERS = [".", r"\w", r"\W", r"\b", r"\B", "^", "$", r"\Z", r"\1", "(?!)", r"\n", r"\ud800"]


def random_pattern(rng, alphabet, depth):
    """Return a pattern, which may be invalid, and a text that often matches it."""
    branches = []
    for _ in range(rng.choice([1, 1, 2, 3])):
        atoms = [
            random_atom(rng, alphabet, depth) for _ in range(rng.choice([0, 1, 2, 3, 3, 4, 8]))
        ]
        branches.append(["".join(atom[side] for atom in atoms) for side in (0, 1)])
    return "|".join(pattern for pattern, _ in branches), rng.choice(branches)[1]


def random_atom(rng, alphabet, depth):
    pattern = text = rng.choice(alphabet)
    kind = rng.random()
    if kind < 0.2 and depth:
        pattern, text = random_pattern(rng, alphabet, depth - 1)
        pattern = f"{rng.choice(GROUPS)}{pattern})"
    elif 0.2 <= kind < 0.35:
        more = rng.choice([rng.choice(alphabet), "-" + chr(ord(text) + rng.randrange(20)), r"\d"])
        pattern = f"[{rng.choice(['', '', '', '^'])}{text}{more}]"
    elif 0.35 <= kind < 0.42:
        pattern = rng.choice(OTHERS)
    if rng.random() < 0.2:
        repeat = rng.choice(REPEATS if len(pattern) == 1 else REPEATS[:-1])
        return pattern + repeat, text * (40 if repeat == "{40}" else rng.randrange(4))
    return pattern, text


def random_line(rng, alphabet, text):
    """Return the text with a few changes, which may be malformed bytes."""
    parts = [rng.choice(MALFORMED) if each == "\ufffd" else each.encode() for each in text]
    for _ in range(rng.randrange(4)):
        at = rng.randrange(len(parts) + 1)
        other = rng.choice([b"", rng.choice(MALFORMED), *map(str.encode, alphabet)])
        parts[at : at + rng.randrange(2)] = [other]
    return b"".join(parts) + rng.choice([b"\n", b"\r\n"])


def decoded(line):
    return re.sub(rb"\r?\n", b"", line).decode(errors="replace").lstrip("\ufeff")


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("alphabet", ALPHABETS, ids=range(len(ALPHABETS)))
def test_random_patterns_lose_no_line(alphabet):
    rng, matched, skipped = Random(alphabet), 0, 0
    for _ in range(ci_or_full(600, 10_000)):
        pattern, text = random_pattern(rng, alphabet, rng.randrange(3))
        pattern = rng.choice(["", "", "(?i)", "(?ai)", "(?x)"]) + pattern
        try:
            search = re.compile(pattern).search
        except re.error:
            continue
        if len(text) > 50 or not (found := line_filter(pattern)):  # `re` may backtrack for long
            continue
        lines = [random_line(rng, alphabet, each) for each in [text, text.swapcase(), ""] * 10]
        selected = set(io.BytesIO(found.select(b"".join(lines))))
        for line in lines:
            matches = bool(search(decoded(line)))
            assert line in selected or not matches, (pattern, line)
            matched += matches
            skipped += line not in selected
    assert matched > 1000
    assert skipped > 1000


def test_every_case_variant_is_selected():
    characters = map(chr, range(sys.maxunicode + 1))
    cased = "".join(each for each in characters if each.lower() != each or each.upper() != each)
    for character in cased:
        for pattern in (f"(?i){character}", f"(?i)[{character}-{character}0]"):
            lines = "\n".join(re.findall(pattern, cased)).encode()
            assert line_filter(pattern).select(lines) == lines, pattern


@pytest.mark.parametrize(
    ("pattern", "literals"),
    [
        ("whale", "whale"),
        (r"^\bwhale\b$", "whale"),
        ("a|b", "a b"),
        ("whale|wharf|ship", "ship whale wharf"),
        (r"whale\w+s|wharf\d", "whale wharf"),
        (r"\w+ing\b.*harpoon", "harpoon"),
        (r"(\w+ship|\w+boat)s", "boats ships"),
        ("colou?r", "color colour"),
        ("gr[ae]y", "gray grey"),
        ("x(ab){2,}", "xabab"),
        ("(?>ab)c++", "abc"),
        ("(?=.*whale)(?!.*harpoon)", "whale"),
        (r"(?<=whale)\d", "whale"),
        ("(?x) w h a l e", "whale"),
        ("a\ufffdbc", "bc"),
        ("(?i)WHALE", "whale"),
        ("(?i)ask", "ask \u017f \u212a"),
        ("(?i)in", "in \u0130n \u0131n"),
        ("(?i)юг", "ЮГ Юг юГ юг"),
        ("(?i)ю(?-i:г)", "Юг юг"),
    ],
)
def test_most_selective_literals_are_chosen(pattern, literals):
    assert required_literals(pattern) == (literals.encode().split(), "(?i)" in pattern)


@pytest.mark.parametrize("middle", ["a" * 40, "[ab]" * 10], ids=["long", "many"])
def test_alternative_beyond_the_limits_is_not_joined_to_its_neighbours(middle):
    line = f"{middle.replace('[ab]', 'a')}zEND".encode()
    assert line_filter(f"(x|{middle}z)END").select(line) == line


def test_long_word_in_any_case_has_a_selective_filter():
    select = line_filter("(?i)достопримечательность").select
    wanted = "ДостоПримечательность\n".encode()
    assert select("достать\nмечта\nтело\n".encode() + wanted) == wanted


@pytest.mark.parametrize(
    "pattern",
    ["", "a*", "a?", "a|", r"a|\d", "[^a]", "[a-z]+", "(?!a)", "\ufffd", "[a\ufffd]", "^$"],
)
def test_pattern_without_required_literal_has_no_filter(pattern):
    assert line_filter(pattern) is None


@pytest.mark.parametrize(
    "pattern",
    ["[ab]" * 500, "(" * 30 + "ab" + "){9}" * 30, "(a|b" * 40 + ")+c" * 40, "(ab|cd)" * 40],
    ids=range(4),
)
def test_literals_do_not_grow_exponentially(pattern):
    literals, _ = required_literals(pattern)
    assert sum(map(len, literals)) < 100_000


def test_missing_parser_gives_no_filter(monkeypatch):
    monkeypatch.delattr(re, "_parser")
    assert line_filter("whale") is None


@pytest.mark.parametrize("node", [(re._constants.JUMP, 1), (re._constants.BRANCH, 1), None])
def test_unknown_node_gives_no_filter(monkeypatch, node):
    tree = re._parser.parse("whale")
    tree.append(node)
    with monkeypatch.context() as patch:
        patch.setattr(re._parser, "parse", lambda _: tree)
        found = line_filter("whale")
    assert found is None
