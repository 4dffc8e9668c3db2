"""Generator of synthetic text with exactly known word counts (`ext/inputs/text_generator.pyx`)."""

from collections.abc import Sequence

WORD_BYTES_MAX: int
"""18, so that a word with its counters takes half a cache line."""
BUFFER_BYTES_MIN: int
"""Minimum size of a buffer that `TextGenerator.fill` accepts."""

class TextGenerator:
    """Endless text, divided into files by `begin_file`. Its bytes depend only on the arguments."""

    def __init__(
        self,
        seed: int,
        *,
        letters: Sequence[tuple[bytes, bytes]],
        draw: bytes,
        accents: bytes,
        accented: int,
        lengths: Sequence[tuple[int, int]],
        slots: Sequence[tuple[int, int, int, int]],
        growth: Sequence[tuple[int, int]],
        separators: Sequence[tuple[bytes, bool]],
        line: int,
        capitals: bool,
    ) -> None:
        """Create the vocabulary. OverflowError if the alphabet is too small, MemoryError.

        `letters`: (small, capital) in UTF-8, of equal length. `draw`: 256 indexes of letters,
        repeated by their frequency. `accents`: indexes of the letters of which `accented` in 256
        words hold one. `lengths`: bounds in letters for the ranks of 0, 1, 2 … 32 bits. `slots`:
        alias table of (first rank, ranks, threshold out of 2^32, other slot). `growth`: (byte
        position, words that have appeared by then), rising, linear in between. `separators`: 256 of
        (bytes, whether a sentence ends). `line`: bytes after which a space becomes a line break.
        """
    @property
    def words_written(self) -> int:
        """Words written so far, repetitions included."""
    @property
    def vocabulary(self) -> int:
        """Different words written so far, capitals aside."""
    def begin_file(self, size: int) -> None:
        """Begin a file of `size` bytes. It ends with a whole word and a line break."""
    def fill(self, buffer: bytearray | memoryview) -> int:
        """Write the next part of the file into `buffer`, of `BUFFER_BYTES_MIN` bytes or more.

        Returns its size, 0 at the end of the file. GIL released.
        """
    def sort(self, folded: bool = False) -> int:
        """Sort the written word forms by their bytes and return their number.

        `folded` treats capitals as small letters.
        """
    def lines(self, first: int, last: int, folded: bool = False) -> bytes:
        """Return the forms [first, last), in the order of `sort(folded)`, as lines `word count`."""
