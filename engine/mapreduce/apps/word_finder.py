"""The options that define words and n-grams, and `WordFinder`, which applies them to a text."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import islice, pairwise

from engine.errors import UsageError
from engine.kernels.tokens import PADDING, NgramRule, Tokenizer
from engine.mapreduce.apps.text_job import is_switched_off, ngram_sizes, text_option
from engine.mapreduce.document_names import PARTLY_READ
from engine.mapreduce.inputs.file_types import UnreadableFile
from engine.mapreduce.job import Job
from engine.mapreduce.messages import InputNote
from engine.record import Record
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.apps.word_forms import WordForms

DOCUMENT_END = b"\f"
_VISIBLE, _BREAK = "\x01", "\x02"
"""Marker bytes in the tokenizer's output, for punctuation between two words and for a point that no
n-gram may cross. `ext/words/token_text.h` defines them."""
_TURKIC = ("tr", "tur", "turkish", "az", "aze", "azerbaijani")
_ELISIONS = {
    ("fr", "fra", "fre", "french"): """
        c' ç' d' j' l' m' n' s' t' qu' jusqu' lorsqu' puisqu' quoiqu'
    """,
    ("it", "ita", "italian"): """
        l' gl' un' d' c' m' n' s' t' v' ch' all' coll' dall' dell' nell' pell' sull' agl' cogl'
        dagl' degl' negl' sugl' gliel' quest' quell' alcun' ciascun' nessun' qualcun' qualcos'
        quant' tutt' anch' neanch' senz' com' cos' dov' quand' ond'
    """,
    ("ca", "cat", "catalan"): "l' d' m' n' s' t' 'l 'ls 'm 'n 'ns 's 't",
}
"""The elided words, such as French `l'`, that the rule "prose" separates from their neighbour. The
keys are the codes and the name of each language."""
_FIRST_LINE = "\u4e00\u4e00\n"
"""Chinese text that is put before each text for ICU, to make it load its dictionary of Chinese and
Japanese. Without that, it splits some Kana differently."""
_LEFT_OUT = "\u4e00"
"""Stands for text that is left out for lack of a dictionary. It would need one itself, so it is no
part of any other word."""


class WordRule(Record):
    """The validated options that define a job's words and n-grams, such as the rule, the case and
    the stemmer."""

    words: str
    case: str
    """How the case of words is changed: one of `engine.kernels.tokens.CASES`, such as "keep" or
    "lower"."""
    pattern: str
    numbers: bool
    dictionary: bool
    sizes: tuple[int, int]
    """Number of words in the shortest and in the longest n-grams."""
    per_line: bool
    per_sentence: bool
    elisions: tuple[str, ...] = ()
    stem: str = ""
    """Name of a Snowball algorithm, or ""."""
    form_case: str = "keep"
    """The lower case that `--stem` and `--lemmas` apply themselves, if no option sets the case."""


def elisions_of(language: str) -> tuple[str, ...]:
    """Return the elided words, such as French `l'`, of the language that `--language` names. Most
    languages have none."""
    name = _language_name(language)
    return next((tuple(words.split()) for names, words in _ELISIONS.items() if name in names), ())


def _language_name(language: str) -> str:
    """Return a language code in lower case and without its region: "fr" for "fr-CA"."""
    return re.split("[-_]", language.lower())[0]


def word_rule_of(job: Job, fold_case: bool) -> WordRule:
    """Validate a job's options for words and n-grams, and return them as a `WordRule`. Raises
    UsageError."""
    lower, language = text_option(job, "lower"), text_option(job, "language")
    if lower and fold_case:
        raise UsageError("--lower and --fold-case exclude each other; give --lower for a table.")
    stem = _stem_of(job)
    has_forms = bool(stem or text_option(job, "lemmas"))
    implies_lower = has_forms and not (lower or fold_case or is_switched_off(job, "lower"))
    lower_case = "turkic" if _language_name(language or stem) in _TURKIC else "lower"
    case = "keep"
    if lower:
        case = lower_case
    elif fold_case:
        case = "fold"
    words, pattern = job.settings["words"], text_option(job, "word_pattern")
    if pattern is not None:
        _check_pattern(pattern)
    elisions = elisions_of(language or "") if words == "prose" and not pattern else ()
    if language is not None and not elisions:
        _check_language(language, lower or implies_lower or (words == "prose" and not pattern))
    numbers, dictionary = (not text_option(job, name) for name in ("no_numbers", "no_dictionary"))
    breaks = (text_option(job, "ngram_per_line"), text_option(job, "ngram_per_sentence"))
    rule = WordRule(words, case, pattern or "", numbers, dictionary, ngram_sizes(job), *breaks)
    form_case = lower_case if implies_lower else "keep"
    return rule._replace(elisions=elisions, stem=stem, form_case=form_case)


def _check_language(language: str, is_used: bool) -> None:
    """Raise UsageError if `--language` is not a language code, or if it would have no effect with
    the job's other options."""
    name = _language_name(language)
    if elisions_of(language) and not is_used:
        advice = "add --words prose, without --word-pattern"
        raise UsageError(f"--language {language} splits elisions only in the rule prose; {advice}.")
    if not is_used:
        raise UsageError(f"--language {language} only changes --lower; add that, or leave it out.")
    if name not in _TURKIC and not re.fullmatch("[a-z]{2,3}", name):
        raise UsageError(f"--language {language!r}: give a code of ISO 639, such as tr or en.")


def _stem_of(job: Job) -> str:
    """Return the name of the stemming algorithm that `--stem` selects, or "". Raises UsageError if
    `--stem` or `--lemmas` is empty, or if both are given."""
    stem, lemmas = text_option(job, "stem"), text_option(job, "lemmas")
    if "" in (stem, lemmas):
        flag = "--stem" if stem == "" else "--lemmas"
        raise UsageError(f"{flag} is empty: perhaps a variable of the shell is not set.")
    if stem and lemmas:
        raise UsageError("--stem and --lemmas exclude each other; leave out one of them.")
    return str(stem or "").lower()


def _check_pattern(pattern: str) -> None:
    from engine.mapreduce.apps.patterns import compile_pattern, word_group

    if not pattern:
        raise UsageError("--word-pattern is empty: perhaps a variable of the shell is not set.")
    word_group(compile_pattern(pattern, "--word-pattern"))


class WordFinder:
    """Finds the words and n-grams of a text by a `WordRule`.

    Most methods return a *token text*: bytes in which the words are separated by control characters
    (`engine.kernels.tokens`).

    N-grams that contain one of `stop_words` are left out. If only single words are counted, stop
    words stay, since it is faster to drop them after counting. `forms` replaces words by their
    stems or lemmas before n-grams are formed.
    """

    def __init__(
        self,
        rule: WordRule,
        stop_words: Iterable[str] = (),
        isa: str = "",
        forms: WordForms | None = None,
    ) -> None:
        self.rule, self.forms = rule, forms
        self.stop_words = frozenset(stop_words)
        self.path = "a text"
        """Name of the current document, for messages."""
        self.note_skipped: Callable[[InputNote], object] | None = None
        """If set, text that needs a missing dictionary is left out, and reported to it."""
        self._has_left_out = False
        self.has_ngrams = rule.sizes[1] > 1
        self.tokenizer = Tokenizer(
            "unicode" if rule.pattern else rule.words,
            case="keep" if rule.pattern and self._matches_as_written else rule.case,
            numbers=rule.numbers,
            dictionary=self._segment if rule.dictionary else None,
            for_ngrams=self.has_ngrams,
            sentences=rule.per_sentence,
            elisions=rule.elisions,
            isa=isa,
        )
        listed = map(str.encode, self.stop_words if self.has_ngrams else ())
        self.ngram_rule = NgramRule(*rule.sizes, per_line=rule.per_line, stop_words=listed)

    def memory_left(self, memory: int) -> int:
        """Return how much of `memory` remains for a worker's tables after the share for stems or
        lemmas."""
        return memory if self.forms is None else max(memory - self.forms.memory, memory // 4)

    def find(self, text: str) -> list[str]:
        """Return the words or n-grams of a text, in order."""
        found = b"".join(self.terms(text.encode("utf-8", "replace")))
        return re.findall("[^\0-\x1f]+", found.decode())

    def terms(
        self, text: bytes, context: int = 0, ends: Iterable[int] | None = None
    ) -> Iterable[bytes]:
        """Return the words or n-grams of a text, as bytes separated by control characters.

        The first `context` bytes of `text` are the already tokenized last words of the previous
        block, with which n-grams may begin.
        """
        tokens = self.tokens(text[context:], ends)
        if not self.has_ngrams:
            return [tokens]
        before = self.replaced_context(text[:context])
        return self.ngram_rule.ngrams(before + tokens, len(before))

    def replaced_context(self, context: bytes) -> bytes:
        """Replace the words in `context` by their stems or lemmas, if the job has any.

        `context` holds the last words of the previous block of input. They are tokenized, but still
        have the form in which they occur in the text.
        """
        if self.forms is None or not context:
            return context
        return self.forms.replaced(context + PADDING).removesuffix(PADDING)

    def tokens(self, text: bytes, ends: Iterable[int] | None = None) -> bytes:
        """Return the words of a text, or their stems or lemmas, as bytes separated by control
        characters.

        If the text holds several documents, `ends` has the offset at which each ends.
        """
        tokens = self._written_words(text, ends)
        return tokens if self.forms is None else self.forms.replaced(tokens)

    def _written_words(self, text: bytes, ends: Iterable[int] | None) -> bytes:
        if not self.rule.pattern:
            tokens = self.tokenizer.tokens(text, ends)
            if self._has_left_out:
                return tokens.replace(_LEFT_OUT.encode(), _BREAK.encode())
            return tokens
        if ends is None:
            return self._match(text) + PADDING
        documents = (self._match(text[start:end]) for start, end in pairwise([0, *ends]))
        return DOCUMENT_END.join([*documents, PADDING])

    # --- dictionaries ---

    def _segment(self, text: str) -> Iterable[str]:
        try:
            from icu4py.breakers import WordBreaker
        except ImportError as error:
            reason = "needs the package icu4py"
            if self.note_skipped:
                self.note_skipped(InputNote(PARTLY_READ, self.path, 1, detail=reason))
                self._has_left_out = True
                return [_LEFT_OUT, "\n"] * text.count("\n")
            from engine.extras import install_advice

            sample = text.partition("\n")[0][:20]
            message = (
                f"{self.path} has text without spaces between its words ({sample!r}), which needs "
                "the package icu4py; count its characters with --no-dictionary, leave it out with "
                f"--exclude or --skip-unreadable, or {install_advice('text')}"
            )
            raise UnreadableFile(message, reason, name=self.path) from error
        segments = iter(WordBreaker(_FIRST_LINE + text, ""))
        return islice(segments, list(WordBreaker(_FIRST_LINE, "")).index("\n") + 1, None)

    # --- a pattern ---

    @cached_property
    def _matches_as_written(self) -> bool:
        """Return whether the case is changed in the matches of the pattern, and not in the text."""
        from engine.mapreduce.apps.patterns import selects_capitals

        return self.rule.case != "keep" and selects_capitals(self.rule.pattern)

    @cached_property
    def _cased(self) -> Callable[[bytes], str]:
        return Tokenizer(case=self.rule.case).normalized

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        from unicodedata import normalize

        from engine.mapreduce.apps.patterns import needs_ignore_case, selects_capitals

        pattern = normalize("NFC", self.rule.pattern)
        if self.rule.form_case != "keep" and not selects_capitals(pattern):
            return re.compile(pattern, re.IGNORECASE)
        if self.rule.case == "keep" or self._matches_as_written:
            return re.compile(pattern)
        # The flag makes matching slower.
        is_needed = needs_ignore_case(
            pattern, lambda text: self._cased(text.encode(errors="replace"))
        )
        return re.compile(pattern, re.IGNORECASE if is_needed else 0)

    @cached_property
    def _group(self) -> int:
        from engine.mapreduce.apps.patterns import word_group

        return word_group(self._pattern)

    @cached_property
    def _find_all(self) -> Callable[[str], list[str]]:
        pattern, group = self._pattern, self._group
        if pattern.groups == group <= 1:
            return pattern.findall
        return lambda line: [match[group] or "" for match in pattern.finditer(line)]

    @cached_property
    def _spaces(self) -> dict[int, str]:
        """Return the `str.translate` table that turns the control characters and spaces inside a
        match of `--word-pattern` into spaces.

        If the job counts n-grams, they become no-break spaces, since an ordinary space separates
        the words of an n-gram.
        """
        return dict.fromkeys(range(33), "\N{NO-BREAK SPACE}" if self.has_ngrams else " ")

    @cached_property
    def _gap_tokenizer(self) -> Tokenizer:
        return Tokenizer("letters", for_ngrams=True, sentences=True)

    def _match(self, text: bytes) -> bytes:
        lines = self.tokenizer.normalized(text).replace("\r\n", "\n").replace("\r", "\n")
        found = "\n".join("\0".join(self._match_line(line)) for line in lines.split("\n")).encode()
        return self._cased(found).encode() if self._matches_as_written else found

    def _match_line(self, line: str) -> Iterable[str]:
        if self.rule.numbers and not self.has_ngrams and line.isprintable():
            return self._find_all(line)
        return self._match_with_breaks(line)

    def _match_with_breaks(self, line: str) -> Iterator[str]:
        end = 0
        for match in self._pattern.finditer(line):
            if word := match[self._group]:
                yield self._gap(line[end : match.start(self._group)])
                is_left_out = not self.rule.numbers and _is_number(word)
                yield _BREAK if is_left_out else word.translate(self._spaces)
                end = match.end(self._group)
        yield self._gap(line[end:])

    def _gap(self, text: str) -> str:
        """Return the marker that replaces the text between two matches of `--word-pattern`.

        It is "" for spaces. It is `_BREAK`, which no n-gram may cross, if a sentence ends there and
        n-grams may not span sentences. Otherwise it is `_VISIBLE`, the marker for punctuation.
        """
        if not text.strip(" \t\f\v"):
            return ""
        ends = self.rule.per_sentence and ord(_BREAK) in self._gap_tokenizer.tokens(text.encode())
        return _BREAK if ends else _VISIBLE


def _is_number(word: str) -> bool:
    return any(map(str.isdigit, word)) and not any(map(str.isalpha, word))
