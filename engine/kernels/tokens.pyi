"""Finds the words and n-grams of a text (`ext/words/tokens.pyx`).

Both come as a *token text*, which `WordTable` and `NgramTable` count: UTF-8 in which bytes below
0x20 separate the words, and which ends with `PADDING`. `ext/words/token_text.h` lists these bytes.
"""

from collections.abc import Callable, Iterable, Iterator

UNICODE_VERSION: str
"""Version of the tables of word boundaries, NFC and lower case, such as "17.0"."""
PADDING: bytes
CASES: tuple[str, ...]

class Tokenizer:
    """Finds words by a rule. It serves one call at a time."""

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
        """`rule` is one of `WordTable`, or "unicode": invisible characters are removed, the text is
        normalized to NFC, and each segment between word boundaries (UAX #29) with a letter or,
        with `numbers`, a digit is a word. Joiners at its end are not part of it. The rule
        "prose" also gives all apostrophes one form, and removes the underscores of italics.

        `elisions` are short words such as "l'" or "'ns", which are cut off the beginning or the end
        of a word, in any case. Their apostrophe is dropped.

        `case` is "keep", "fold", "lower", or "turkic" for the lower case in which I is dotless.
        `dictionary` returns the segments of lines that have Han, Kana or a script of Southeast
        Asia. `for_ngrams` marks the ends of lines, and with `sentences` those of sentences.
        `isa` is as for `WordTable`, or "none" to read one character at a time (for tests).
        """
    @property
    def malformed(self) -> bool:
        """Whether the last text had bytes that are not UTF-8."""
    def take_typography(self) -> dict[str, int]:
        """Return estimates for the texts since the last call: the `straight` and `curly`
        apostrophes inside words, the `articles` l' among them, and the underscores of `italics`."""
    def tokens(self, text: bytes, ends: Iterable[int] | None = None) -> bytes:
        """Return the token text. A text can be cut after any ASCII space or control character.

        `ends` are such positions, at which documents end; the text after the last one is ignored.
        """
    def normalized(self, text: bytes) -> str:
        """Return all of a text as the rule "unicode" sees it, in the tokenizer's case."""

class FormCache:
    """Replaces the words of token texts. It serves one call at a time."""

    def __init__(self, replace: Callable[[bytes], bytes], memory: int, isa: str = "") -> None:
        """`replace` returns a word without bytes below 0x20, or b"" to keep it. It is called once
        for each distinct word, unless the words exceed `memory` bytes, which empties the cache.
        Words of more than 256 bytes stay as they are."""
    def replaced(self, tokens: bytes) -> bytes:
        """Return a token text with other words. Raises what `replace` raises."""

class NgramRule:
    """Joins `shortest` to `longest` words, 1 to 8, unless a break or a stop word is among them."""

    def __init__(
        self,
        shortest: int,
        longest: int,
        *,
        per_line: bool = False,
        stop_words: Iterable[bytes] = (),
    ) -> None:
        """A blank line is a break, and with `per_line` any line end."""
    def ngrams(self, tokens: bytes, first: int = 0) -> Iterator[bytes]:
        """Yield, as token texts, the n-grams whose last word begins at byte `first` or later."""
    def context(self, tokens: bytes) -> tuple[bytes, bool]:
        """Return the shortest tokens after which the same n-grams follow as after these, and
        whether that is so whatever came before."""
