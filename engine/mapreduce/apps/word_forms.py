"""`WordForms`, which replaces the words of a text by their stems or lemmas."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.errors import UsageError
from engine.kernels.tokens import FormCache, Tokenizer
from engine.static_typing import Any

STOP_WORD = "\N{SOFT HYPHEN}"
"""Placeholder that replaces every stop word when words are stemmed or lemmatized.

Dropping the stop word's stem instead would also drop other words with that stem. The placeholder is
a soft hyphen, which no word rule accepts as a word.
"""
_CACHE_SHARE = 4
"""Divisor that limits the cache of stems and lemmas: with 4, the cache may use a quarter of a
worker's memory."""


class WordForms:
    """Replaces words by their stems from the Snowball algorithm `stem`, or else by their lemmas
    from the packed list `lemmas`.

    `case` is the `form_case` of the job's `WordRule`. `offered` is the memory of the worker, and
    the attribute `memory` says how much of it this object uses. The constructor raises UsageError.
    """

    def __init__(
        self,
        stem: str,
        lemmas: bytes,
        case: str,
        elisions: Iterable[str],
        stop_words: Iterable[str],
        offered: int,
    ) -> None:
        self._stop_words = frozenset(word.encode() for word in stop_words)
        self._case, self._tokenizer = case, Tokenizer(case=case)
        self.memory = offered // _CACHE_SHARE
        self.replaced = FormCache(self._stem if stem else self._lemma, self.memory).replaced
        if stem:
            self._stem_word: Callable[[bytes], bytes] = _load_stemmer(stem).stemWord
            return
        from engine.mapreduce.apps.lemmas import lemmas_memory, unpack_lemmas

        self._lemmas = unpack_lemmas(lemmas, elisions)
        self.memory += lemmas_memory(lemmas)

    def _lower(self, word: bytes) -> bytes:
        """Return a word in lower case, unless an option of the job has decided its case."""
        if self._case == "keep":
            return word
        if self._case == "lower" and word.isascii():
            return word.lower()
        return self._tokenizer.normalized(word).encode()

    def _stem(self, form: bytes) -> bytes:
        if (word := _straightened(self._lower(form))) in self._stop_words:
            return STOP_WORD.encode()
        return self._stem_word(word) or word

    def _lemma(self, form: bytes) -> bytes:
        word = self._lower(form)
        lemma = self._lemmas.get(_straightened(form))
        if lemma is None and self._case != "keep":
            text = _straightened(word).decode()
            spellings = (one.encode() for one in (text, text.capitalize(), text.upper()))
            lemma = next(filter(None, map(self._lemmas.get, spellings)), None)
        if _straightened(word) in self._stop_words:
            return STOP_WORD.encode()
        if lemma and self._lower(lemma) in self._stop_words:
            return STOP_WORD.encode()
        return lemma or word


def with_straight_apostrophes(text: str) -> str:
    """Replace all apostrophes by that of ASCII, as the rule "prose" does."""
    for apostrophe in "’‘ʼ´＇":
        text = text.replace(apostrophe, "'")
    return text


def _straightened(word: bytes) -> bytes:
    return word if word.isascii() else with_straight_apostrophes(word.decode()).encode()


def stemmer_name(algorithm: str) -> str:
    """Return the name of a stemming algorithm, followed by the version of the stemming library.
    Another version may give other stems."""
    _load_stemmer(algorithm)
    return f"{algorithm} {_library().version()}"


def _load_stemmer(algorithm: str) -> Any:
    library = _library()
    try:
        return library.Stemmer(algorithm, 0)  # without a cache of its own
    except KeyError, ValueError:
        known = ", ".join(library.algorithms())
        raise UsageError(f"--stem {algorithm!r}: no such language; give one of {known}.") from None


def _library() -> Any:
    try:
        import Stemmer
    except ImportError as error:
        from engine.extras import install_advice

        raise UsageError(f"--stem needs the package PyStemmer; {install_advice('text')}") from error
    return Stemmer
