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
from engine.mapreduce.job import Job, Pair
from engine.static_typing import Any, Callable, ClassVar, Iterable, Iterator

Find = Callable[[str], list[str]]

RULES = ("marks", "letters")
"""Values of the option `words`, the default first."""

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

    from engine.mapreduce.unicode_letters import JOINERS, letters, marks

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


class WordCount(Job):
    """word -> number of its occurrences.

    `fold_case`: "yes" counts upper and lower case as one word. Letters are folded one by one, and
    marks stay as they are. `words`: the rule, "marks" or "letters".
    """

    native = "words"
    split_bytes = 8 << 20
    options: ClassVar[dict[str, str]] = {"fold_case": "no", "words": "marks"}  # noqa: RUF012

    def __init__(self, **settings: str) -> None:
        super().__init__(**settings)
        self._folds: dict[int, int] = {}
        check_option("wordcount", self.settings, "fold_case", ("yes", "no"))
        check_option("wordcount", self.settings, "words", RULES)

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield each word of a line, with 1."""
        for word in words(self.folded(record), self.settings["words"]):
            yield word, 1

    def combine(self, key: str, values: Iterable[int]) -> Iterator[Pair]:
        """Add up counts, as `reduce` does."""
        yield key, sum(values)

    def reduce(self, key: str, values: Iterable[int]) -> Iterator[Pair]:
        """Yield the word and its count."""
        yield key, sum(values)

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
            from engine.mapreduce.unicode_letters import folds

            self._folds = folds()
        return text.translate(self._folds)
