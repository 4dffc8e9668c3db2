"""Splits a text into words by Unicode's rules, and joins words into n-grams
(`ext/words/tokens.pyx`).

The result is a *token text*, which `WordTable` and `NgramTable` count. It is UTF-8 in which bytes
below 0x20 separate the words, and it ends with `PADDING`. Some of these bytes also mark the end of
a line, sentence or document; `ext/words/token_text.h` lists them.
"""

from collections.abc import Callable, Iterable, Iterator

UNICODE_VERSION: str
"""Version of the tables of word boundaries, NFC and lower case, such as "17.0"."""
PADDING: bytes
CASES: tuple[str, ...]
ITALICS_REACH: int
"""How many bytes on each side of a position decide whether it is inside italics."""

def prose_cut(text: bytes, start: int) -> int:
    """Return the first offset from `start` on at which a text can be cut for the rule "prose":
    after an ASCII space or control character, outside italics, and at least `ITALICS_REACH` bytes
    before the end. Return 0 if there is none.

    The text must begin at such a cut, or at least `ITALICS_REACH` bytes before `start`.
    """

class Tokenizer:
    """Splits text into words by one of several rules. Only one thread may use it at a time."""

    def __init__(
        self,
        rule: str = "unicode",
        *,
        case: str = "keep",
        numbers: bool = True,
        dictionary: Callable[[str], Iterable[str]] | None = None,
        for_ngrams: bool = False,
        sentences: bool = False,
        elisions: Iterable[str] = (),
        isa: str = "",
    ) -> None:
        """Create a tokenizer. `rule` defines what a word is:

        * "marks" or "letters": as described at `WordTable`.
        * "unicode": invisible characters are removed, and the text is normalized to NFC. Each
          segment between word boundaries (UAX #29) is a word if it has a letter or, with `numbers`,
          a digit. Zero-width joiners at its end are dropped.
        * "prose": as "unicode", but all apostrophes get one form, and the two underscores around a
          phrase in italics are removed.

        `elisions` are short words such as "l'" or "'ns". They are split off the beginning or the
        end of a word, in any case, and lose their apostrophe.

        `case` is "keep", "fold", "lower", or "turkic" for a lower case in which I becomes dotless.
        `dictionary` is called to split lines that have Han, Kana or a Southeast Asian script into
        words. With `for_ngrams`, the output marks the ends of lines, and with `sentences` also
        those of sentences. `isa` selects an instruction set as for `WordTable`; "none" reads one
        character at a time, for tests.
        """
    @property
    def malformed(self) -> bool:
        """Whether the last text had bytes that are not UTF-8."""
    def tokens(self, text: bytes, ends: Iterable[int] | None = None) -> bytes:
        """Split a text into words, and return them separated by control bytes (a *token text*).

        A long text may be passed in pieces, cut after any ASCII space or control character, or for
        "prose" at a `prose_cut`. `ends` are the offsets at which documents end, each after such a
        character. Text after the last of them is ignored.
        """
    def normalized(self, text: bytes) -> str:
        """Return a whole text as the rule "unicode" sees it before splitting it: without invisible
        characters, in NFC, and with the tokenizer's `case` applied."""

class FormCache:
    """Replaces each word in the output of a `Tokenizer`, for example by its stem, and caches the
    replacements. Only one thread may use it at a time."""

    def __init__(self, replace: Callable[[bytes], bytes], memory: int, isa: str = "") -> None:
        """Create a cache. `replace(word)` returns the replacement, which must have no bytes below
        0x20, or b"" to keep the word.

        It is called once for each distinct word, unless the cache exceeds `memory` bytes and is
        emptied. Words of more than 256 bytes are never replaced.
        """
    def replaced(self, tokens: bytes) -> bytes:
        """Return the output of a `Tokenizer` with each word replaced. An exception of the function
        `replace` is passed on."""

class NgramRule:
    """Forms the n-grams of `shortest` to `longest` consecutive words. Both numbers are from 1 to 8.
    An n-gram never includes a stop word, or crosses a break such as a blank line."""

    def __init__(
        self,
        shortest: int,
        longest: int,
        *,
        per_line: bool = False,
        stop_words: Iterable[bytes] = (),
    ) -> None:
        """Create the rule. An n-gram never crosses a blank line, and with `per_line` it never
        crosses any line end."""
    def ngrams(self, tokens: bytes, first: int = 0) -> Iterator[bytes]:
        """Yield the n-grams in the output of a `Tokenizer` whose last word begins at byte `first`
        or later. Each yielded piece holds several n-grams, separated as a `Tokenizer` separates
        words."""
    def context(self, tokens: bytes) -> tuple[bytes, bool]:
        """Shorten `tokens`, the output of a `Tokenizer`, to the last words with which an n-gram
        that ends in the following text may begin.

        Returns these words in the same format, and True if no text before `tokens` could change
        them.
        """
