"""Word count, and the rule that defines a word.

A word begins with a letter and continues through letters, marks (Mn, Mc) and the joiners U+200C and
U+200D; joiners at its end are not part of it. `--set words=letters` selects the rule of MIT's labs:
a word is a maximal run of letters. Both rules use the same versioned Unicode table, not that of the
Python version that runs the job.

Compiled kernels count the words (`native`). The functions here define the result, and tests compare
the kernels with them. Bytes that are not UTF-8 reach `map` as U+FFFD, which is not a letter, so
they separate words.
"""

from __future__ import annotations

from engine.errors import UsageError
from engine.mapreduce.apps.text_job import COUNT_OPTIONS, TEXT_OPTIONS, TextJob, text_option
from engine.mapreduce.job import Job, Pair
from engine.static_typing import Any, Callable, ClassVar, Iterable, Iterator

__all__ = ["WordCount"]

Find = Callable[[str], list[str]]

RULES = ("marks", "letters")
"""Values of the option `words`, the default first."""

NGRAM_MAX = 8

_finders: dict[str, Find] = {}


def words(text: str, rule: str = "marks") -> list[str]:
    """Return all words of a text, in order."""
    # Compiled on first use, since kernels need no patterns. Another thread may be halfway through.
    if "ascii" not in _finders:
        _make_finders()
    return _finders["ascii" if text.isascii() else rule](text)


def _make_finders() -> None:
    """Compile the patterns: one for ASCII, which is five times faster, and one for each rule.

    For characters below U+10000, `re` uses a bitmap, followed by a list of 200 ranges if the bitmap
    has no match. To avoid that list, a separate pattern handles the characters above U+FFFF.
    """
    import re

    from engine.mapreduce.apps.unicode_letters import JOINERS, letters, marks

    def one_of(ranges: str, repeat: str = "") -> str:
        spans = re.findall(".(?:-.)?", ranges)
        low = "".join(span for span in spans if span[-1] <= "\uffff")
        high = "".join(span for span in spans if span[-1] > "\uffff")
        return f"(?:[{low}]{repeat}|(?![\0-\uffff])[{high}]{repeat})"

    letter, part = one_of(letters()), one_of(letters() + marks())
    parts = one_of(letters() + marks(), "+")
    _finders["letters"] = re.compile(f"{one_of(letters(), '+')}+").findall
    _finders["marks"] = re.compile(f"{letter}(?:{parts}|[{JOINERS}]+(?={part}))*").findall
    _finders["ascii"] = re.compile("[A-Za-z]+").findall


def check_option(job: str, settings: dict[str, str], name: str, choices: tuple[str, str]) -> None:
    """Raise UsageError unless an option has one of its two values."""
    if settings[name] not in choices:
        first, second = choices
        raise UsageError(f'{job}: {name} is "{first}" or "{second}", not {settings[name]!r}.')


class WordCount(TextJob):
    """word -> number of its occurrences.

    `fold_case`: "yes" counts upper and lower case as one word. Letters are folded one by one, and
    marks stay as they are. `words`: the rule, "marks" or "letters". `ngram`: count this many
    consecutive words, joined by a space; they end at a blank line, or with `ngram_per_line` at any
    line end. `stop_words`: path of a list of words; no n-gram with one of them is counted.
    `min_count`: leave out what is rarer.
    """

    native = "words"
    split_bytes = 8 << 20
    options: ClassVar[dict[str, Any]] = {  # noqa: RUF012
        "fold_case": "no",
        "words": "marks",
        **TEXT_OPTIONS,
        **COUNT_OPTIONS,
    }

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._folds: dict[int, int] = {}
        if str(fold_case := self.settings["fold_case"]) in ("True", "False"):  # from a program
            self.settings["fold_case"] = "yes" if str(fold_case) == "True" else "no"
        check_option("wordcount", self.settings, "fold_case", ("yes", "no"))
        check_option("wordcount", self.settings, "words", RULES)
        self._ngram_size, self._count_min = (
            text_option(self, "ngram"),
            text_option(self, "min_count"),
        )
        self._left_out: frozenset[str] | None = None
        if not 1 <= self._ngram_size <= NGRAM_MAX:
            raise UsageError(f"--ngram {self._ngram_size}: give a number from 1 to {NGRAM_MAX}.")
        if not 1 <= self._count_min < 1 << 63:
            raise UsageError(f"--min-count {self._count_min}: give a number from 1 to 2^63 - 1.")
        has_field = text_option(self, "field")
        if self.records not in ("lines", "files") and not has_field:
            vars(self)["native"] = ""
        spans_lines = self._ngram_size > 1 and not text_option(self, "ngram_per_line")
        if spans_lines and self.records == "lines" and not has_field:
            vars(self)["records"] = "files"  # for a `map` in Python; the kernel cuts them anyway

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield each word or n-gram of a text, with 1."""
        self._check_text(record)
        size, left_out = self._ngram_size, stop_words_of(self)
        if size == 1:
            for word in words(self.folded(record), self.settings["words"]):
                if word not in left_out:
                    yield word, 1
            return
        import re

        end = r"\n" if text_option(self, "ngram_per_line") else r"\n[ \t\r\f\v]*\n"
        for paragraph in re.split(end, self.folded(record)):
            found = words(paragraph, self.settings["words"])
            for ngram in zip(*(found[start:] for start in range(size)), strict=False):
                if left_out.isdisjoint(ngram):
                    yield " ".join(ngram), 1

    def combine(self, key: str, values: Iterable[int]) -> Iterator[Pair]:
        """Add up counts, as `reduce` does."""
        yield key, sum(values)

    def reduce(self, key: str, values: Iterable[int]) -> Iterator[Pair]:
        """Yield the word and its count."""
        if (count := sum(values)) >= self._count_min or self._count_min == 1:
            yield key, count

    def native_pairs(self, path: str) -> Iterator[Pair]:
        """Yield the words and counts in an output file of the kernel."""
        with open(path, "rb") as file:
            for line in file:
                word, _, count = line.rpartition(b" ")
                yield word.decode(), int(count)

    def folded(self, text: Any) -> Any:
        """Return the text with its letters folded if `fold_case` is "yes", else unchanged."""
        if self.settings["fold_case"] == "no":
            return text
        if not self._folds:
            from engine.mapreduce.apps.unicode_letters import folds

            self._folds = folds()
        return text.translate(self._folds)


def stop_words_of(job: Job) -> frozenset[str]:
    """Return the stop words of a job, folded like its text. The first call reads their file."""
    if not isinstance(job, WordCount):
        return frozenset()
    if job._left_out is None:
        found: list[str] = []
        if (path := text_option(job, "stop_words")) is not None:
            from engine.mapreduce.apps.stop_words import read_stop_words

            if not (found := words(job.folded(read_stop_words(path)), job.settings["words"])):
                raise UsageError(f"--stop-words {path}: has no words; write one in each line.")
        job._left_out = frozenset(found)
    return job._left_out


def set_stop_words(job: Job, found: Iterable[str]) -> None:
    """Give a job the stop words that its planner has read, so that workers need no file."""
    if isinstance(job, WordCount):
        job._left_out = frozenset(found)
