"""Phrases in italics are found wherever the input is cut."""

import gzip
import re
from random import Random

import pytest
from mapreduce.corpora import counts, cut_small, write

from engine.mapreduce import count

PIECES = ["_Moby Dick_", "_a long\nphrase in italics_,", "from_", "\n\n_private\n\n", "word"]
PLAIN = [piece.replace("_", "") if piece.count("_") == 2 else piece for piece in PIECES]


def coloured(text, rng):
    """Return a text with colour codes anywhere, which may take much more room than its words."""
    codes = ["", "", "", "\x1b[m", "\x1b[38;5;200m" * rng.choice([1, 9]), "\x1b]8;;a_b_\x07"]
    return re.sub(r"\b|_", lambda place: rng.choice(codes) + place[0], text)


@pytest.mark.parametrize("has_colours", [False, True])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("ngram", [1, "1-3"])
def test_count_is_that_of_the_text_without_the_marks(seed, ngram, has_colours, monkeypatch):
    rng = Random(seed)
    chosen = rng.choices(range(len(PIECES)), k=1000 if has_colours else 4000)
    text, plain = (" ".join(pieces[at] for at in chosen) for pieces in (PIECES, PLAIN))
    expected = count(write("plain.txt", plain), words="unicode", ngram=ngram)
    text = coloured(text, rng) if has_colours else text
    cut_small(monkeypatch, rng)
    for name in (write("a.txt", text), write("a.txt.gz", gzip.compress(text.encode()))):
        assert count(name, ngram=ngram, on="local", workers=2) == expected
    found = counts("a.txt", job="index", words="prose", ngram=ngram, extract=True)
    assert found.keys() == expected.keys()
