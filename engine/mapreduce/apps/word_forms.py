"""`WordForms`, which replaces the words of a text by their stems or lemmas."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.errors import UsageError
from engine.kernels.tokens import FormCache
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

    `offered` is the memory of the worker, and the attribute `memory` says how much of it this
    object uses. The constructor raises UsageError.
    """

    def __init__(
        self,
        stem: str,
        lemmas: bytes,
        elisions: Iterable[str],
        stop_words: Iterable[str],
        offered: int,
    ) -> None:
        self._stop_words = frozenset(word.encode() for word in stop_words)
        self.has_found_lemma = False
        self.memory = offered // _CACHE_SHARE
        self._base_of: Callable[[bytes], bytes]
        if stem:
            self._base_of = _load_stemmer(stem).stemWord
        else:
            self._base_of = self._lemmatizer(lemmas, elisions)
        replace = self._unless_stop_word if self._stop_words else self._base_of
        self.replaced = FormCache(replace, self.memory).replaced
        if lemmas:
            from engine.mapreduce.apps.lemmas import lemmas_memory

            self.memory += lemmas_memory(lemmas)

    def _unless_stop_word(self, form: bytes) -> bytes:
        base = self._base_of(form)  # also for a stop word, since it may set `has_found_lemma`
        return STOP_WORD.encode() if form in self._stop_words else base

    def _lemmatizer(self, packed: bytes, elisions: Iterable[str]) -> Callable[[bytes], bytes]:
        from engine.mapreduce.apps.lemmas import unpack_lemmas, with_straight_apostrophes

        lemmas = unpack_lemmas(packed, elisions)

        def lemma_of(form: bytes) -> bytes:
            lemma = lemmas.get(with_straight_apostrophes(form), b"")
            if lemma:
                self.has_found_lemma = True
            return STOP_WORD.encode() if lemma in self._stop_words else lemma

        return lemma_of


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
