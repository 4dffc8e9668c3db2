"""Generator of synthetic text with exactly known word counts (`ext/inputs/text_generator.pyx`)."""

from collections.abc import Sequence

WORD_BYTES_MAX: int
"""Maximum length of a generated word: 18 bytes, so that a word with its counters fits into half a
cache line."""
BUFFER_BYTES_MIN: int
"""Minimum size of a buffer that `TextGenerator.fill` accepts."""

class TextGenerator:
    """Generates random text and counts the words that it writes. `begin_file` starts each file. The
    same arguments always give the same bytes."""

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
        """Create the vocabulary. Raises OverflowError if the alphabet is too small for it, or
        MemoryError.

        * `letters`: the alphabet, as (lower case, upper case) in UTF-8. Both must have the same
          length.
        * `draw`: 256 indexes into `letters`, each repeated in proportion to its frequency.
        * `accents`: the indexes of the accented letters. `accented` out of every 256 words get such
          a letter.
        * `lengths`: the least and greatest length of a word, for ranks that have 0, 1, 2 … 32 bits.
        * `slots`: an alias table for drawing a word's rank. Each slot is (first rank, number of
          ranks, threshold out of 2^32, alternative slot).
        * `growth`: how the vocabulary grows, as rising points (byte position, distinct words by
          then) with linear interpolation.
        * `separators`: 256 choices for what follows a word, each as (bytes, whether it ends a
          sentence).
        * `line`: the length in bytes after which a space becomes a line break.
        """
    @property
    def words_written(self) -> int:
        """Words written so far, repetitions included."""
    @property
    def vocabulary(self) -> int:
        """Number of distinct words written so far, ignoring capitalization."""
    def begin_file(self, size: int) -> None:
        """Begin generating a file of `size` bytes. The file will end with a whole word and a line
        break."""
    def fill(self, buffer: bytearray | memoryview) -> int:
        """Write the next part of the file into `buffer`, which must have at least
        `BUFFER_BYTES_MIN` bytes. Return the number of bytes written, or 0 at the end of the file.
        Releases the GIL."""
    def sort(self, folded: bool = False) -> int:
        """Sort the distinct words written so far by their bytes, for `lines`, and return their
        number.

        A capitalized word counts as a separate one, unless `folded` is set.
        """
    def lines(self, first: int, last: int, folded: bool = False) -> bytes:
        """Return the true counts of the words with the indexes [first, last), as lines `word
        count`. Call `sort` first, with the same `folded`."""
