"""Inverted index: each word with the number of documents that contain it, and their names.

`map` gets lines instead of whole documents, so that many workers can share a large document and
none needs it in memory. The same word then comes from many lines of a document, and duplicates are
removed in three places: `map` yields each word of a line once, `combine` keeps each document's name
once per worker, and `reduce` does the same across workers. A compiled kernel does the work of
`map`: see `engine.mapreduce.execution.text_executors`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from engine.mapreduce.apps.text_job import NOT_SET, TEXT_OPTIONS, WORD_OPTIONS, text_option
from engine.mapreduce.apps.wordcount import RULES, WordJob, check_option, words
from engine.mapreduce.job import Pair

__all__ = ["Index"]


class Index(WordJob):
    """The built-in job `index`, which writes `word count document1,document2,...` for each word,
    with the documents sorted by name.

    The options that define words and n-grams are those of `engine.mapreduce.apps.wordcount`.
    """

    options: ClassVar[dict[str, Any]] = {
        "words": "marks",
        "fold_case": NOT_SET,
        **TEXT_OPTIONS,
        **WORD_OPTIONS,
    }

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        check_option("index", self.settings, "words", RULES)
        folds, has_ngrams = text_option(self, "fold_case"), text_option(self, "ngram") > 1
        has_stop_words = text_option(self, "stop_words") is not None
        self._engine_set_rule(fold_case=folds, is_needed=folds or has_ngrams or has_stop_words)
        self._engine_choose_records()

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield each distinct word of a line, with the document's name."""
        self._engine_check_text(record)
        rule = self._engine_rule
        for word in set(
            self._engine_find(rule, record) if rule else words(record, self.settings["words"])
        ):
            yield word, document

    def combine(self, key: str, values: Iterable[str]) -> Iterator[Pair]:
        """Yield (word, document) once for each distinct document that contains the word."""
        for document in sorted(set(values)):
            yield key, document

    def reduce(self, key: str, values: Iterable[str]) -> Iterator[Pair]:
        """Yield the word with the number and the names of the documents that contain it."""
        documents = sorted(set(values))
        yield key, f"{len(documents)} {','.join(documents)}"
