"""The tokenizer's rule "prose", its elisions, and the cache that replaces forms."""

import re
import unicodedata
from collections import Counter
from random import Random

import pytest
from support import ci_or_full

from engine.kernels.tokens import (
    CASES,
    ITALICS_REACH,
    PADDING,
    FormCache,
    NgramRule,
    Tokenizer,
    prose_cut,
)
from engine.mapreduce.apps.word_finder import elisions_of

PIECES = [
    *"aIl0.,'’‘ʼ´＇\u202f \né\u0301\xadאΣ\"-",
    *("word", "l’", "d'", "a_b", " __a__ ", "x" * 40, "\n\n"),
]


def listed(tokens):
    assert tokens.endswith(PADDING)
    return re.findall("[^\0-\x1f]+", tokens.decode())


def found(text, rule="prose", **options):
    return listed(Tokenizer(rule, **options).tokens(text.encode()))


def simplified(text):
    """Return a text whose words by the rule "unicode" are those of the rule "prose"."""
    text = unicodedata.normalize("NFC", text.replace("\xad", ""))
    return re.sub("[’‘ʼ´＇]", "'", text).replace("\u202f", "\xa0")


@pytest.mark.parametrize("lead", ["", "-  " * 20], ids=["short", "in vectors"])
@pytest.mark.parametrize(
    ("text", "language", "expected"),
    [
        ("don’t don‘t donʼt don´t don＇t ‘tis dogs’", "en", "don't " * 5 + "tis dogs"),
        ("_you_ _New York_, _I_’m _i.e._ ___ _émoi_", "en", "you New York I'm i.e émoi"),
        ("Quoi\u202f? «\u202foui\u202f» M.\u202fHomais", "en", "Quoi oui M Homais"),
        ("l'eau L’_Iliade_ qu'il Ç'a JUSQU'ICI", "fr", "l eau L Iliade qu il Ç a JUSQU ICI"),
        ("qu'aujourd’hui quelqu'un O'Brien", "fr-CA", "qu aujourd'hui quelqu'un O'Brien"),
        ("dell’acqua un'altra C'è O'Neill", "it", "dell acqua un altra C è O'Neill"),
        ("l'aigua porta'ls il·lús d'anar-se'n", "ca", "l aigua porta ls il·lús d anar se n"),
        ("l'eau d’eau", "en", "l'eau d'eau"),
    ],
)  # fmt: skip
def test_words_of_prose(lead, text, language, expected):
    assert found(f"{lead}{text}{lead}", elisions=elisions_of(language)) == expected.split()


@pytest.mark.parametrize("isa", ["none", "portable", ""])
@pytest.mark.parametrize("case", CASES)
def test_words_and_pairs_are_those_of_the_simplified_text(case, isa):
    rng, pairs = Random(case), NgramRule(2, 2, per_line=True)
    options = {"case": case, "for_ngrams": True, "sentences": True}
    prose, unicode = Tokenizer("prose", **options, isa=isa), Tokenizer(**options, isa="none")
    for _ in range(ci_or_full(1000, 50_000)):
        text = "".join(rng.choices(rng.sample(PIECES, rng.randint(2, 10)), k=rng.randrange(100)))
        tokens, expected = prose.tokens(text.encode()), unicode.tokens(simplified(text).encode())
        assert listed(tokens) == listed(expected), text
        assert [*map(listed, pairs.ngrams(tokens))] == [*map(listed, pairs.ngrams(expected))], text


ITALICS = [
    "_Moby\nDick_", "_Moby\r\n    Dick_,", "“_won't,_”", "[_Exit._]", "_tap, tap_", "a--_b_--c",
    "_Poems (1820)_[1]", '_"No," he said_', "gentle_men!_", "[Airily_._]", "«_да нет_»", "..._a_",
    f"_{'word ' * 199}word_",
]  # fmt: skip
NAMES = [
    "__init__", "_private", "_a_b", "snake_case", "from_", "_a_b_", "a_b_", "é_a_", "_a_é", "_ a_",
    "_a _", "_x = y_", "_a, b_ = f()", "_f(x, y_)", "f(_a) or b_", "_a[0], b_", "self._a, b_",
    '"_a", "b_"', "_, a_", "_a\n\nb_", "_a\r\n \r\nb_", "_a\fb_", "_a b_c d_", "_a b__",
    "f(_private, from_)", f"_{'word ' * 200}word_",
]  # fmt: skip


@pytest.mark.parametrize("isa", ["none", "portable", ""])
@pytest.mark.parametrize("lead", ["", "-  " * 20], ids=["short", "in vectors"])
def test_only_underscores_around_a_phrase_are_removed(lead, isa):
    for text in ITALICS + NAMES:
        expected = found(text.replace("_", "") if text in ITALICS else text, "unicode")
        assert found(f"{lead}{text} {lead}", isa=isa) == expected, text


def test_italics_end_with_their_document():
    assert listed(Tokenizer("prose").tokens(b"_a b_ _c_ ", [3, 6, 10])) == ["_a", "b_", "c"]


def test_words_do_not_depend_on_the_cuts():
    rng, tokenizer = Random(1), Tokenizer("prose")
    pieces = [*ITALICS, *NAMES, *"_ \n=é" * 5, "_a ", " a_", "word " * 100]
    assert prose_cut(b"_a b_ c" + bytes(ITALICS_REACH), 1) == 6
    for _ in range(ci_or_full(100, 5000)):
        text = "".join(rng.choices(rng.sample(pieces, 8), k=300)).encode() + b" " * ITALICS_REACH
        words, rest = [], text
        while cut := prose_cut(rest, rng.randrange(1, 300)):
            words, rest = words + listed(tokenizer.tokens(rest[:cut])), rest[cut:]
        assert words + listed(tokenizer.tokens(rest)) == listed(tokenizer.tokens(text)), text


@pytest.mark.parametrize("piece", ["a’", "a_", "_", "l'"])
def test_word_of_a_million_pieces_is_found(piece):
    words = found(piece * 1_000_000 + "z", elisions=["l'", "'s"])
    assert "".join(words).endswith("z")
    assert len(words) == (1_000_001 if piece == "l'" else 1)


# --- forms ---------------------------------------------------------------------------------------


def replacement(form):
    """Return a shorter word, a longer one, or nothing."""
    return [form[: len(form) // 2], form * 3, b""][sum(form) % 3]


def random_tokens(rng, forms):
    sizes = [*range(1, 40), 256, 257]
    words = [bytes(rng.choices(b"ab\xc3 ", k=rng.choice(sizes))) for _ in range(forms)]
    gaps = [b"\0"] * 20 + [b"\n\x01", b"\f", b"\0" * 16, b"\x02" * 17, b"\0" * 5000]
    chosen = rng.choices(words, k=3 * forms)
    return (
        b"".join(rng.choice(gaps[: rng.choice([22, 22, 25])]) + word for word in chosen) + PADDING
    )


@pytest.mark.parametrize("isa", ["portable", ""])
@pytest.mark.parametrize(
    ("forms", "memory"), [(1, 1 << 20), (200, 64 << 20), (12_000, 64 << 20), (12_000, 0)]
)
def test_each_form_is_replaced_and_looked_up_once_if_it_fits(forms, memory, isa):
    calls = Counter()

    def replace(form):
        calls[form] += 1
        return replacement(form)

    def expected(word):
        return word[0] if len(word[0]) > 256 else replacement(word[0]) or word[0]

    cache, tokens = FormCache(replace, memory, isa), random_tokens(Random(forms), forms)
    for text in (tokens, tokens.lstrip(bytes(range(32))), PADDING):
        assert cache.replaced(text) == re.sub(b"[^\0-\x1f]+", expected, text)
    assert (max(calls.values()) == 1) == (memory > 0)


def test_error_of_the_lookup_is_raised_and_the_cache_stays_usable():
    cache = FormCache({b"went": b"go"}.__getitem__, 1 << 20)
    with pytest.raises(KeyError):
        cache.replaced(b"went\0home" + PADDING)
    assert cache.replaced(b"went" + PADDING) == b"go" + PADDING
