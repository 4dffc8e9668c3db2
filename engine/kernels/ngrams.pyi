r"""Counts n-grams exactly, in bounded memory (`ext/words/ngrams.pyx`).

An n-gram is `size` consecutive words, joined by one space. Words are found as in
`engine.kernels.words`. An n-gram continues across punctuation and across a line end, but never
across a blank line, which is a match of `\n[ \t\r\f\v]*\n`. With `per_line`, it never crosses any
`\n`.

With the rule "tokens", a table instead takes text that `engine.kernels.tokens` has already split
into words. It counts the n-grams that an `NgramRule` would form, and the documents in which each
occurs.
"""

from collections.abc import Iterable

from _typeshed import ReadableBuffer

class NgramTable:
    """Table that counts n-grams in at most `memory` bytes, including the scratch space for sorting.

    Each occurrence of an n-gram takes 16 bytes, plus 8 for each word beyond about the third. The
    number of its document takes another 8 bytes, unless there are few words and few documents.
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
        """Create a table for n-grams of `size` words, from 2 to 8. With `shortest`, all n-grams of
        `shortest` to `size` words are counted.

        `partitions`, `rule`, `fold_case` and `isa` are described at `WordTable`. An n-gram that
        contains a stop word is left out. Words are compared after case folding, so with `fold_case`
        the stop words must already be folded.

        However small `memory` is, a table has room for one n-gram, and takes about 600 KB, plus the
        size of its stop words, plus 128 KB for each further length of n-gram. Concurrent calls from
        several threads raise RuntimeError.
        """
    isa: str
    @property
    def keys(self) -> int:
        """Number of n-grams in the table, counting each occurrence, because equal n-grams are
        combined only when they are written. So it equals `words`, and `write_section` writes at
        most this many records."""
    @property
    def words(self) -> int:
        """N-grams counted since the last `clear` or `write_section`."""
    @property
    def left_out(self) -> int:
        """Number of stop words that were met since the last `clear` or `write_section`."""
    @property
    def malformed(self) -> int:
        """Number of calls of `add` that found malformed UTF-8 in the part of the text that they
        counted, since the last `clear` or `write_section`."""
    @property
    def memory(self) -> int:
        """Bytes of memory that the table has allocated, not counting its stop words."""
    def add(self, text: ReadableBuffer, start: int = 0) -> int:
        """Count the n-grams in `text` whose last word begins at or after `start`. Releases the GIL.

        `text[:start]` only supplies the preceding words; nothing carries over from earlier calls.
        `text` may have up to 2 GiB, and must not begin or end in the middle of a word. Nor may
        `start` be in the middle of one.

        Returns `len(text)` when done. If the table is full, it returns the position that it has
        reached: call `write_section`, and then continue from there. With an empty table, that
        position is always beyond `start`.

        Raises `WordTooLong` if a word or an n-gram exceeds `WORD_BYTES_MAX`. Its `offset` is where
        that word, or the n-gram's last word, begins in `text`.
        """
    def add_tokens(self, tokens: bytes, start: int = 0) -> int:
        """Count the n-grams in the output of a `Tokenizer`, whose words must not contain spaces. As
        with `add`, counting begins at `start`, and the result is the position reached, which is
        before the end if the table is full.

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
        """Sort the n-grams, write them with their counts to a run file, and clear the table.
        Returns (offset, length, records) of each partition. `WordTable.write_section` describes the
        arguments."""
    def clear(self) -> None: ...

def ngram_context(text: ReadableBuffer, size: int, rule: str, per_line: bool) -> tuple[bytes, bool]:
    """Return the *context* of `text`, and whether it is complete. The context is a short substitute
    for `text` that suffices to count the n-grams which begin in `text` and end after it.

    The context `c` has at most the last `size - 1` words, and shows whether the last line is blank
    so far. For every following text `t` that does not begin in the middle of a word, `add(c + t,
    len(c))` counts the same as `add(text + t, len(text))`.

    `c` is complete if no bytes before `text` could change it, not even bytes that continue the
    first word of `text`. The text is read backwards, and only as far as needed.
    """
