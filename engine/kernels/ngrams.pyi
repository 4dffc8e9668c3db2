r"""Exact counts of n-grams in bounded memory (`ext/words/ngrams.pyx`).

An n-gram is `size` consecutive words, joined by one space. Words are those of
`engine.kernels.words`. An n-gram goes on across punctuation and across a line end, but never across
a blank line, which is a match of `\n[ \t\r\f\v]*\n`; with `per_line`, never across any `\n`.

With the rule "tokens", a table takes the token texts of `engine.kernels.tokens` instead. It counts
the n-grams that an `NgramRule` would join, and their documents.
"""

from collections.abc import Iterable

from _typeshed import ReadableBuffer

class NgramTable:
    """Table of n-gram counts, bounded by `memory` bytes including scratch space for sorting.

    An occurrence takes 16 bytes, and 8 more for each word beyond the first three or so. The
    number of its document takes another 8, unless the words and the documents are few.
    """

    def __init__(
        self,
        partitions: int,
        memory: int,
        *,
        size: int,
        shortest: int | None = None,
        rule: str = "marks",
        fold_case: bool = False,
        per_line: bool = False,
        stop_words: Iterable[bytes] = (),
        isa: str = "",
    ) -> None:
        """`size` is 2 to 8. `partitions`, `rule`, `fold_case` and `isa` are as for `WordTable`.
        With `shortest`, all n-grams of that many to `size` words are counted.

        An n-gram that contains a stop word is left out. Words are compared after folding, so with
        `fold_case` the stop words must be folded. However small `memory` is, a table has about
        600 KB, 128 KB for each further size, and its stop words. It takes at least one n-gram.
        A table serves one call at a time: RuntimeError if another thread is inside.
        """
    isa: str
    @property
    def keys(self) -> int:
        """Entries in the table now. Equal n-grams are combined only when they are written, so
        this equals `words`: it is 0 if the table is empty, and bounds the records of a section."""
    @property
    def words(self) -> int:
        """N-grams counted since the last `clear` or `write_section`."""
    @property
    def left_out(self) -> int:
        """Occurrences of stop words since then."""
    @property
    def malformed(self) -> int:
        """Calls of `add` since then that found malformed UTF-8 at or after `start`."""
    @property
    def memory(self) -> int:
        """Bytes mapped now, without those of the stop words."""
    def add(self, text: ReadableBuffer, start: int = 0) -> int:
        """Count the n-grams whose last word begins at or after `start`, with the GIL released.

        `text[:start]` only supplies the words before; nothing carries over between calls. `text`
        has at most 2 GiB, and begins and ends outside of a word. `start` is outside of a word or
        at its first byte.

        Returns `len(text)` when done, or a smaller position when the table is full: write a
        section and call again from there. An empty table always gets beyond `start`. Raises
        `WordTooLong` if a word or an n-gram exceeds `WORD_BYTES_MAX`; its `offset` is where the
        word, or the last word of the n-gram, begins in `text`.
        """
    def add_tokens(self, tokens: bytes, start: int = 0) -> int:
        """Like `add`, for a token text whose words have no spaces.

        A document continues from one call to the next, but an n-gram does not.
        """
    def write_section(
        self,
        fd: int,
        offset: int,
        job: int,
        task: int,
        attempt: int,
        *,
        partition: int = 0,
        group: bytes = b"",
        document: bytes = b"",
        packs: bool = False,
    ) -> list[tuple[int, int, int]]:
        """Write all n-grams and clear the table, like `WordTable.write_section`."""
    def clear(self) -> None: ...

def ngram_context(text: ReadableBuffer, size: int, rule: str, per_line: bool) -> tuple[bytes, bool]:
    """Return a short substitute `c` for `text` as context, and whether it is complete.

    `c` has at most the last `size - 1` words, and the state of the line. For every continuation
    `t` that begins outside of a word, `add(c + t, len(c))` counts what `add(text + t, len(text))`
    counts. `c` is complete if it would be the same with any bytes before `text`, also with some
    that continue its first word. The text is read backwards, only as far as needed.
    """
