"""Word count, and the rule that defines a word.

A word begins with a letter and continues through letters, marks (Mn, Mc) and the joiners U+200C and
U+200D; joiners at its end are not part of it. `--set words=letters` selects the rule of MIT's labs:
a word is a maximal run of letters. Both rules use the same versioned Unicode table, not that of the
Python version that runs the job. `word_finder` has the further rules and options.

Compiled kernels count the words (`native`). The functions here define the result, and tests compare
the kernels with them. Bytes that are not UTF-8 reach `map` as U+FFFD, which is not a letter, so
they separate words.
"""

from __future__ import annotations

from engine.errors import UsageError
from engine.mapreduce.apps.text_job import (
    BOUNDARY_RULES,
    COUNT_OPTIONS,
    RULE_OPTIONS,
    TEXT_OPTIONS,
    WORD_OPTIONS,
    TextJob,
    has_own_methods,
    ngram_sizes,
    text_option,
)
from engine.mapreduce.job import Job, Pair
from engine.static_typing import TYPE_CHECKING, Any, Callable, ClassVar, Iterable, Iterator

if TYPE_CHECKING:
    from engine.mapreduce.apps.word_finder import WordFinder, WordRule

__all__ = ["WordCount"]

Find = Callable[[str], list[str]]

RULES = ("marks", "letters", *BOUNDARY_RULES)
"""Values of the option `words`, the default first."""

_TEXT_RECORDS = ("lines", "files", "documents")

_finders: dict[str, Find] = {}


def words(text: str, rule: str = "marks") -> list[str]:
    """Return all words of a text by the rule "marks" or "letters", in order."""
    # Compiled on first use, since kernels need no patterns. Another thread may be halfway through.
    if "ascii" not in _finders:
        _make_finders()
    return _finders["ascii" if text.isascii() else rule](text)


def _make_finders() -> None:
    """Compile the regular expressions that find words: one for each word rule, and one for pure
    ASCII text, which is five times faster.

    For characters below U+10000, `re` looks in a bitmap, and if that has no match it goes through a
    list of 200 higher ranges. To avoid that list, a separate branch of the pattern handles the
    characters above U+FFFF.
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


def check_option(job: str, settings: dict[str, str], name: str, choices: tuple[str, ...]) -> None:
    """Raise UsageError unless the option `name` in `settings` is one of `choices`."""
    if settings[name] not in choices:
        others = '", "'.join(choices[:-1])
        raise UsageError(f'{job}: {name} is "{others}" or "{choices[-1]}", not {settings[name]!r}.')


class WordJob(TextJob):
    """Base class of `wordcount` and `index`: a job that finds words or n-grams."""

    _engine_rule: WordRule | None = None
    """The rule for the job's `WordFinder`. It is None if no option needs one, so that the simple
    function `words` is enough."""
    _engine_finder: WordFinder | None = None
    _engine_left_out: frozenset[str] | None = None
    _engine_lemmas: bytes | None = None

    def _engine_set_rule(self, *, fold_case: bool, is_needed: bool) -> None:
        """Decide whether the job needs a `WordFinder` instead of the simple function `words`: if
        `is_needed` is true, or if one of its options requires that. If so, validate its options for
        words, and store them as a `WordRule`."""
        shortest, longest = ngram_sizes(self)
        is_needed |= any(text_option(self, name) not in (None, False) for name in RULE_OPTIONS)
        if not is_needed and shortest == longest and self.settings["words"] not in BOUNDARY_RULES:
            return
        from engine.mapreduce.apps.word_finder import word_rule_of

        self._engine_rule = word_rule_of(self, fold_case)
        has_text = self.records in _TEXT_RECORDS or text_option(self, "field")
        if has_text and not has_own_methods(type(self)):
            # The executor applies this rule with its kernels, and never calls `map`.
            vars(self)["_engine_word_rule"] = self._engine_rule

    def _engine_choose_records(self) -> None:
        """Switch from lines to whole files as records if n-grams may span lines. This only matters
        to a `map` in Python, since the kernels cut documents themselves."""
        spans_lines = text_option(self, "ngram") > 1 and not text_option(self, "ngram_per_line")
        if spans_lines and self.records == "lines" and not text_option(self, "field"):
            vars(self)["records"] = "files"

    def _engine_find(self, rule: WordRule, text: str) -> list[str]:
        """Return the words or n-grams of a text, without stop words."""
        if self._engine_finder is None:
            self._engine_finder = make_finder(self, rule)
        left_out = self._engine_finder.stop_words
        self._engine_finder.path = self.input_path or self._engine_finder.path
        return [word for word in self._engine_finder.find(text) if word not in left_out]


class WordCount(WordJob):
    """The built-in job `wordcount`, which counts the occurrences of each word or n-gram.

    Its options are named like the flags for words and fields, with underscores: `run("wordcount",
    "texts", options={"min_count": 5, "no_numbers": True})`. To give several fields, separate them
    by newlines. The option `table` makes the job write the intermediate files from which `engine
    count` builds its table.

    A subclass may set `records`, and keywords of its class statement are defaults of the options.
    The same holds for the built-in `Index` and `Grep`.

        class Titles(WordCount, field="title"):
            records = "jsonl"

    A subclass with methods of its own runs in Python. Its `map` gets the text of the field, or
    whole documents for n-grams across lines. Only the inherited `map` forms n-grams, finds stems
    and leaves out stop words.

    A subclass adds options with `options = WordCount.options | {"least": 5}`. The name of a
    built-in option always means that option. Declaring it again in the `options` of a subclass, or
    of a pipeline or its steps, is refused, except to change these defaults:

    * `words`, the word count's `fold_case`, and grep's `pattern`;
    * if the subclass defines neither `map` nor `reduce`: `field`, `strip_gutenberg`, and the word
      count's `ngram`, `ngram_per_line`, `min_count` and `stop_words`.
    """

    native = "words"
    split_bytes = 8 << 20
    options: ClassVar[dict[str, Any]] = {  # noqa: RUF012
        "fold_case": "no",
        "words": "marks",
        **TEXT_OPTIONS,
        **WORD_OPTIONS,
        **COUNT_OPTIONS,
    }
    _engine_plain_options = (
        *TextJob._engine_plain_options, "ngram", "ngram_per_line", "min_count", "stop_words",
    )  # fmt: skip
    _engine_ngram_size = _engine_count_min = 1

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._folds: dict[int, int] = {}
        if str(fold_case := self.settings["fold_case"]) in ("True", "False"):  # from a program
            self.settings["fold_case"] = "yes" if str(fold_case) == "True" else "no"
        check_option("wordcount", self.settings, "fold_case", ("yes", "no"))
        check_option("wordcount", self.settings, "words", RULES)
        self._engine_ngram_size, self._engine_count_min = (
            text_option(self, "ngram"),
            text_option(self, "min_count"),
        )
        if not 1 <= self._engine_count_min < 1 << 63:
            raise UsageError(
                f"--min-count {self._engine_count_min}: give a number from 1 to 2^63 - 1."
            )
        if self.records not in _TEXT_RECORDS and not text_option(self, "field"):
            vars(self)["native"] = ""
        has_documents = text_option(self, "by") is not None or text_option(self, "table")
        self._engine_set_rule(
            fold_case=self.settings["fold_case"] == "yes", is_needed=has_documents
        )
        if has_documents:
            self._engine_check_groups()
        self._engine_choose_records()

    def _engine_check_groups(self) -> None:
        by = text_option(self, "by")
        if "_engine_word_rule" not in vars(self):
            raise UsageError(
                f"{type(self).__name__} runs in Python, which knows neither groups nor tables; "
                "leave out --by and the option table, or yield the group as part of the key."
            )
        if by == "":
            raise UsageError("--by is empty: perhaps a variable of the shell is not set.")
        if by not in (None, "document", "folder"):
            if not text_option(self, "field"):
                raise UsageError(
                    f"--by {by}: give document or folder, or to group records by their field "
                    f"{by!r}, name the one that has their text with --field."
                )
            vars(self)["_engine_group_field"] = by

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield each word or n-gram of a text as a key, with the count 1 as its value."""
        self._engine_check_text(record)
        if self._engine_rule is not None:
            yield from ((word, 1) for word in self._engine_find(self._engine_rule, record))
            return
        size, left_out = self._engine_ngram_size, stop_words_of(self)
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
        if (count := sum(values)) >= self._engine_count_min or self._engine_count_min == 1:
            yield key, count

    def native_pairs(self, path: str) -> Iterator[Pair]:
        """Yield (word, count) for each line of an output file that the compiled word count has
        written."""
        with open(path, "rb") as file:
            for line in file:
                word, _, count = line.rpartition(b" ")
                yield word.decode(), int(count)

    def folded(self, text: Any) -> Any:
        """Return the text after Unicode case folding if the option `fold_case` is "yes", and
        otherwise unchanged."""
        if self.settings["fold_case"] == "no":
            return text
        if not self._folds:
            from engine.mapreduce.apps.unicode_letters import folds

            self._folds = folds()
        return text.translate(self._folds)


def stop_words_of(job: Job) -> frozenset[str]:
    """Return the stop words of a job, lowercased or folded in the same way as the words that it
    counts. The first call reads their files."""
    if not isinstance(job, WordJob):
        return frozenset()
    if job._engine_left_out is None:
        job._engine_left_out = frozenset()
        if (names := text_option(job, "stop_words")) is not None:
            from engine.mapreduce.apps.stop_words import find_stop_words

            split, rule = _word_splitter(job), job.settings["words"]
            elisions = job._engine_rule.elisions if job._engine_rule else ()
            lists = [find_stop_words(one, split, rule, elisions) for one in str(names).split("\n")]
            job._engine_left_out = frozenset().union(*lists)
    return job._engine_left_out


def _word_splitter(job: WordJob) -> Find:
    """Return the function that splits a list of stop words into single words, in the same way as
    the job splits its text.

    With `--word-pattern`, the list is split at spaces instead, since the pattern may depend on the
    text around a word.
    """
    if (rule := job._engine_rule) is None:
        assert isinstance(job, WordCount)
        return lambda text: words(job.folded(text), job.settings["words"])
    from engine.mapreduce.apps.word_finder import WordFinder

    pattern = r"\S+" if rule.pattern else ""
    case = rule.case if rule.form_case == "keep" else rule.form_case
    finder = WordFinder(rule._replace(sizes=(1, 1), pattern=pattern, numbers=True, case=case))
    finder.path = "The list of --stop-words"
    return finder.find


def lemmas_of(job: Job) -> bytes:
    """Return a job's list of `--lemmas` in the compressed form that workers get, or b"" if it has
    none. The first call reads the file."""
    if not isinstance(job, WordJob) or (path := text_option(job, "lemmas")) is None:
        return b""
    if job._engine_lemmas is None:
        from engine.kernels.tokens import Tokenizer
        from engine.mapreduce.apps.lemmas import read_lemmas
        from engine.mapreduce.apps.word_forms import with_straight_apostrophes

        assert job._engine_rule is not None
        tokenizer = Tokenizer(case=job._engine_rule.case)
        job._engine_lemmas = read_lemmas(
            str(path), lambda text: with_straight_apostrophes(tokenizer.normalized(text.encode()))
        )
    return job._engine_lemmas


def check_lemmas_fit(job: Job, memory: int) -> None:
    """Raise UsageError if the lemmas of a job would take more than half of a worker's memory."""
    if packed := lemmas_of(job):
        from engine.mapreduce.apps.lemmas import lemmas_memory

        if (needed := 2 * lemmas_memory(packed)) > memory:
            raise UsageError(
                f"--lemmas {text_option(job, 'lemmas')}: the list does not fit into the memory of "
                f"a worker; add --memory {(needed >> 20) + 1}, or shorten it."
            )


def make_finder(job: Job, rule: WordRule, isa: str = "", memory: int = 64 << 20) -> WordFinder:
    """Create the `WordFinder` for a job, with its stop words and its stems or lemmas. `memory` is
    the worker's memory in bytes."""
    from engine.mapreduce.apps.word_finder import WordFinder

    stop_words, lemmas = stop_words_of(job), lemmas_of(job)
    if not rule.stem and not lemmas:
        return WordFinder(rule, stop_words, isa)
    from engine.mapreduce.apps.word_forms import STOP_WORD, WordForms

    forms = WordForms(rule.stem, lemmas, rule.form_case, rule.elisions, stop_words, memory)
    return WordFinder(rule, [STOP_WORD] if stop_words else [], isa, forms)


def set_lemmas(job: Job, packed: bytes) -> None:
    """Give a worker's job the compressed list of `--lemmas` that was read when the job was planned,
    so that the worker need not read the file."""
    if isinstance(job, WordJob):
        job._engine_lemmas = packed


def set_stop_words(job: Job, found: Iterable[str]) -> None:
    """Give a worker's job the stop words that were read when the job was planned, so that the
    worker need not read their files."""
    if isinstance(job, WordJob):
        job._engine_left_out = frozenset(found)
