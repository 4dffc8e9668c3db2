"""Statistical model of generated prose: alphabets, word lengths, frequencies, growth, punctuation.

The model is turned into integer tables for `engine.kernels.text_generator`, so that a text depends
only on its arguments: neither on the platform's `pow` (Python's `decimal` computes the powers) nor
on a random module.

*Frequencies* follow Zipf–Mandelbrot: the word of rank r (from 1) is drawn with weight 1 / (r +
shift) ** exponent. The first 256 ranks have a slot of their own in an alias table (Walker 1977,
Vose 1991); beyond, ranks share one slot per 1/32 octave, within which they are equally likely. So
each weight is accurate to about exponent * 1.1 %, and the table fits in the cache even for millions
of words.

*Growth* follows Heaps' law: D(n) = K * n ** beta different words among the first n. Sampling from a
finite vocabulary would obey that law only for medium n, so the generator enforces it. Words are
introduced in the order of their ranks, on a schedule by position in the text, and a draw of a word
that is not introduced yet is repeated. The counts therefore follow Zipf–Mandelbrot among the words
introduced so far, and the number of different words is exact.
"""

from __future__ import annotations

from typing import NamedTuple

EXACT_RANKS = 256
SLOTS_PER_OCTAVE = 32
OCTAVES = 33
KNOTS = 128
WORD_BYTES_MAX = 18
TOKEN_BYTES_MAX = 32
"""Upper bound of the bytes of a word and its separator."""

Slot = tuple[int, int, int, int]


class Preset(NamedTuple):
    """Statistical parameters of one kind of generated text.

    `heaps` is the constant K of Heaps' law, from which the default size of the vocabulary follows.
    If it is None, the vocabulary is proportional to the size of the text, up to a limit.
    """

    exponent: str
    shift: str
    beta: str
    heaps: str | None
    capitals: bool
    lengths: tuple[tuple[int, int], ...]


class Script(NamedTuple):
    """An alphabet. `weighted_letters` repeats each letter according to its frequency."""

    letters: str
    weighted_letters: str
    accents: str
    capitals: bool
    separators: tuple[tuple[str, int, bool], ...]
    line: int


def _length_bounds(low: str, high: str) -> tuple[tuple[int, int], ...]:
    """Return the (shortest, longest) word length for each octave of word ranks, that is, for each
    doubling of the rank.

    `low` and `high` have one base-36 digit for each octave. Their last digits apply to all later
    octaves.
    """
    bounds = [(int(a, 36), int(b, 36)) for a, b in zip(low, high, strict=True)]
    return tuple(bounds + [bounds[-1]] * (OCTAVES - len(bounds)))


PRESETS = {
    # K and beta are those of 26 real books (2.76 M words: 55 624 different, capitals included).
    "natural": Preset(
        exponent="1.1",
        shift="2.7",
        beta="0.6",
        heaps="6.5",
        capitals=True,
        lengths=_length_bounds("11111222222333334455", "23344456778899abbcdd"),
    ),
    "cardinal": Preset(
        exponent="1",
        shift="2.7",
        beta="0.75",
        heaps=None,
        capitals=False,
        lengths=_length_bounds("11222233333344455555", "3344556777888999aaaa"),
    ),
}

CARDINAL_WORDS = 5_000_000
CARDINAL_BYTES_PER_WORD = 40
"""Bytes of text for each different word in the preset `cardinal`. Its vocabulary thus reaches the
maximum, `CARDINAL_WORDS`, at 200 MB."""
BYTES_PER_TOKEN = 6
"""Estimated bytes per word with its separator, for converting a text's size into its number of
words. The real mean differs a little."""

_SPACES = ((" ", 212, False), (", ", 20, False))
_ENDINGS = ((". ", 12, True), (".\n\n", 1, True), ("? ", 1, True), ("! ", 1, True))
_MARKS = (("; ", 2, False), (": ", 1, False), ("-", 2, False), ("--", 1, False))
_OTHERS = ((" “", 1, False), ("” ", 1, False), (" 1837 ", 1, False))
_PROSE = _SPACES + _ENDINGS + _MARKS + _OTHERS
_HAN = (("，", 150, False), ("、", 40, False), ("。", 50, True), ("！", 8, True), ("。\n", 8, True))

_ENGLISH = (
    "e" * 31 + "t" * 23 + "a" * 21 + "o" * 19 + "i" * 18 + "n" * 17 + "s" * 16 + "h" * 15
    + "r" * 15 + "d" * 11 + "l" * 10 + "u" * 7 + "c" * 7 + "m" * 6 + "w" * 6 + "f" * 6 + "g" * 5
    + "y" * 5 + "p" * 5 + "b" * 4 + "v" * 3 + "k" * 2 + "jxqz"
)  # fmt: skip

_CYRILLIC = "абвгдежзийклмнопрстуфхцчшщъыьэюя"
_GREEK = "αβγδεζηθικλμνξοπρστυφχψω"
_IDEOGRAPHS = "".join(map(chr, range(0x4E00, 0x4F00)))

SCRIPTS = {
    "latin": Script("abcdefghijklmnopqrstuvwxyz", _ENGLISH, "éèêàâäöüñçåø", True, _PROSE, 68),
    "cyrillic": Script(
        _CYRILLIC, _CYRILLIC + "аеинорст" * 20 + "влкмдпу" * 9, "", True, _PROSE, 120
    ),
    "greek": Script(_GREEK, _GREEK + "αεηιοστν" * 20 + "ρκλμπυγ" * 10, "", True, _PROSE, 120),
    # No spaces: what a counter of letters sees as a word is a run between punctuation marks.
    "han": Script(_IDEOGRAPHS, _IDEOGRAPHS, "", False, _HAN, 1 << 30),
}


def vocabulary_size(preset: Preset, size: int) -> int:
    """Return the default number of different words (ignoring case) in a text of `size` bytes."""
    from decimal import Decimal

    if preset.heaps is None:
        return max(1, min(CARDINAL_WORDS, size // CARDINAL_BYTES_PER_WORD))
    tokens = Decimal(max(1, size // BYTES_PER_TOKEN))
    return max(1, int(Decimal(preset.heaps) * tokens ** Decimal(preset.beta)))


def rank_table(words: int, exponent: str, shift: str) -> list[Slot]:
    """Return the alias table for drawing word ranks from the Zipf–Mandelbrot distribution.

    Each slot is (first rank, counted from 0; number of ranks; threshold out of 2^32; index of the
    alternative slot).
    """
    from decimal import Context, Decimal

    context = Context(prec=20)
    power, offset = Decimal(exponent), Decimal(shift)
    spans: list[tuple[int, int]] = []
    weights: list[int] = []
    for first, width in _rank_spans(words):
        middle = Decimal(first) + 1 + offset + Decimal(width - 1) / 2
        weight = context.divide(Decimal(width), context.power(middle, power))
        spans.append((first, width))
        weights.append(max(1, int(weight * (1 << 60))))
    return [
        (first, width, threshold, other)
        for (first, width), (threshold, other) in zip(spans, alias_table(weights), strict=True)
    ]


def _rank_spans(words: int) -> list[tuple[int, int]]:
    """Return (first rank, number of ranks) for each group of word ranks that shares one slot of the
    alias table."""
    spans = [(rank, 1) for rank in range(min(words, EXACT_RANKS))]
    first = EXACT_RANKS
    while first < words:
        width = max(1, (1 << first.bit_length() - 1) // SLOTS_PER_OCTAVE)
        spans.append((first, min(width, words - first)))
        first += width
    return spans


def alias_table(weights: list[int]) -> list[tuple[int, int]]:
    """Return Vose's alias table: (threshold out of 2^32, other index) for each weight."""
    total, count = sum(weights), len(weights)
    scaled = [weight * count for weight in weights]
    table = [((1 << 32) - 1, index) for index in range(count)]
    small = [index for index in range(count) if scaled[index] < total]
    large = [index for index in range(count) if scaled[index] >= total]
    while small and large:
        underfull, overfull = small.pop(), large.pop()
        table[underfull] = ((scaled[underfull] << 32) // total, overfull)
        scaled[overfull] -= total - scaled[underfull]
        (small if scaled[overfull] < total else large).append(overfull)
    return table


def vocabulary_growth(words: int, size: int, beta: str) -> list[tuple[int, int]]:
    """Return the schedule on which new words enter the text, following Heaps' law, as points (byte
    position, words introduced by then).

    All words are introduced by 63/64 of `size`. The points lie on a cubic scale, so that they are
    dense where the curve is steep. The generator interpolates linearly between them.
    """
    from decimal import Context, Decimal

    context = Context(prec=20)
    end = max(KNOTS, size - size // 64)
    knots = [(0, 0)]
    for knot in range(1, KNOTS + 1):
        position = max(knots[-1][0] + 1, end * knot**3 // KNOTS**3)
        share = context.power(Decimal(min(position, end)) / end, Decimal(beta))
        knots.append((position, int(words * share)))
    knots[-1] = (max(end, knots[-2][0] + 1), words)
    return knots


def separators(script: Script) -> list[tuple[bytes, bool]]:
    """Return a table of 256 separators from which the text between two words is drawn uniformly.
    Each is (bytes, whether it ends a sentence)."""
    texts = [(text.encode(), ends) for text, times, ends in script.separators for _ in range(times)]
    assert len(texts) == 256, f"{len(texts)} separators, 256 wanted"
    return texts


def word_lengths(preset: Preset, script: Script) -> list[tuple[int, int]]:
    """Return the preset's (shortest, longest) word lengths in letters, capped so that a word in
    this script fits in `WORD_BYTES_MAX` bytes."""
    letter_bytes = max(len(letter.encode()) for letter in script.letters + script.accents)
    letters_max = WORD_BYTES_MAX // letter_bytes
    letters_max = letters_max if len(script.letters[0].encode()) > 1 else WORD_BYTES_MAX - 1
    return [(min(low, letters_max), min(high, letters_max)) for low, high in preset.lengths]


def letter_table(script: Script) -> bytes:
    """Return a table of 256 indexes into the script's letters, from which letters are drawn. Each
    letter occurs about as often as in `weighted_letters`."""
    common = script.weighted_letters
    return bytes(script.letters.index(common[i * len(common) // 256]) for i in range(256))
