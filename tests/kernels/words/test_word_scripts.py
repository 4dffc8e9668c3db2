"""Word count of text that is mostly beyond ASCII.

Its characters are looked up by windows of 128 code points (`ext/words/simd_window.h`), and many of
its words have more than 16 bytes.
"""

import os
import random
from collections.abc import Callable

import pytest
from words_reference import (
    SPECIMENS,
    fold_table,
    malformed_bytes,
    reference_counts,
    script_text,
    written_words,
)

from engine.kernels import words as kernel

FULL = os.environ.get("ENGINE_DOSE") == "full"
Check = Callable[..., None]


@pytest.fixture(scope="module")
def check(tmp_path_factory: pytest.TempPathFactory) -> Check:
    """Return a function that compares all levels with the reference."""
    scratch = tmp_path_factory.mktemp("scripts") / "run"

    def compare(text: bytes, *, fold: bool = False, rule: str = "marks") -> None:
        expected = reference_counts(text, fold=fold, rule=rule)
        for isa in kernel.isa_levels():
            table = kernel.WordTable(1, 64 << 20, isa=isa, fold_case=fold, rule=rule)
            table.add(text)
            assert table.malformed == bool(malformed_bytes(text)), (isa, text)
            assert written_words(table, 1, scratch) == expected, (isa, text)

    return compare


@pytest.mark.parametrize("fold", [False, True])
@pytest.mark.parametrize("rule", kernel.RULES)
def test_scripts_in_turn_with_other_bytes_between(check: Check, rule: str, fold: bool) -> None:
    rng = random.Random(f"scripts {rule} {fold}")
    for _ in range(2000 if FULL else 30):
        check(script_text(rng, rng.choice([1, 2, 20])), fold=fold, rule=rule)


def test_every_capital_is_folded_in_its_own_window(check: Check) -> None:
    windows = sorted({code & ~127 for code in fold_table()})
    lines = (" ".join(map(chr, range(first, first + 128))) for first in windows)
    check(" ".join(f"{line} {line}" for line in lines).encode(), fold=True)


@pytest.mark.parametrize("letter", ["ж", "न"])
def test_each_specimen_alone_among_letters_of_a_window(check: Check, letter: str) -> None:
    for number, specimen in enumerate(SPECIMENS):
        for offset in range(124, 129) if FULL else [124 + number % 5]:
            word = letter.encode() * 18
            check((word * 2).rjust(offset) + specimen + word)


@pytest.mark.parametrize("gap", [0, 1, 64])
def test_a_single_mark_before_a_word_is_dropped(check: Check, gap: int) -> None:
    """A mark that follows a letter needs no trimming, also if a block ends between them."""
    for offset in range(62, 67):
        check(("न" * 20).encode().rjust(offset) + b" " * gap + ("ि" + "न" * 30).encode())


def test_a_single_mark_is_dropped_from_a_word_across_two_batches(check: Check) -> None:
    for words in range(1020, 1026):
        check(b" " * 8 + b"ab " * words + ("ि" + "न" * 60 + " abc").encode())


def test_joiners_in_a_window_of_their_own_are_trimmed(check: Check) -> None:
    check(("’" * 40 + "ⁱ\u200d" + "’" * 40).encode())


def test_long_words_that_differ_in_one_byte_are_distinct(check: Check) -> None:
    for length in (9, 16, 17, 31, 32, 33, 47, 48, 49, 50, 65):
        words = [
            b"a" * at + bytes([letter]) + b"a" * (length - at - 1)
            for at in range(length)
            for letter in b"bcdefghijklmnopqrstuvwxyz"
        ]
        check(b" ".join(words + words[::3] * 3 + [b"a" * size for size in range(8, 70)]))
