"""The map side of the word count: splits text into words, counts them, and partitions them
(`ext/words/words.pyx`).

In the MapReduce lab of MIT's 6.824, this is the work of `Map` in `wc.go`, and of the worker that
assigns each word to a reduce task with `ihash`. The rule "letters" finds words as `wc.go` does, and
`partition` computes `ihash(key) % nReduce`. Unlike the lab, a `WordTable` does not emit `(word,
"1")` for each occurrence, but adds up the counts in memory, as a combiner would. `count_merge` is
the reduce side.
"""

from _typeshed import ReadableBuffer

LETTERS: str
"""Name of the Unicode table that the rule "letters" uses, such as "Unicode 14.0.0 L*"."""
WORDS: str
"""Name of the Unicode table for the word rule "marks". The table has letters, combining marks and
zero-width joiners."""
RULES: dict[str, str]
"""Maps each rule for what a word is ("marks", "letters") to the name of its Unicode table. The
default rule comes first."""
WORD_BYTES_MAX: int
"""Maximum size of a word, including any zero-width joiners that follow it: 64 MiB."""

class WordTooLong(ValueError):
    """Raised for a word that is longer than `WORD_BYTES_MAX`. `offset` is the byte at which it
    begins."""

    offset: int

def isa_levels() -> tuple[str, ...]:
    """Return the usable instruction sets, slowest first: "portable", ..., "avx512vbmi2"."""

class WordTable:
    """Hash table that counts the words of a map task in at most `memory` bytes, including the
    scratch space for sorting."""

    def __init__(
        self,
        partitions: int,
        memory: int,
        *,
        rule: str = "marks",
        fold_case: bool = False,
        isa: str = "",
        chunk: int = 0,
    ) -> None:
        """Create an empty table whose words will be divided among `partitions` reduce tasks, from 1
        to 65536.

        `rule` defines what a word is. With "letters", it is a maximal run of letters. With "marks",
        it begins with a letter, and continues through letters, combining marks (Mn, Mc) and the
        joiners U+200C and U+200D; joiners at its end are dropped. `fold_case` folds the case of
        letters, and leaves marks unchanged.

        `isa` selects one of `isa_levels()`, and "" the fastest. `chunk` is the number of bytes read
        at a time, for tests; 0 means the usual 256 KB. However small `memory` is, a table has room
        for one word. Concurrent calls from several threads raise RuntimeError.
        """
    isa: str
    @property
    def keys(self) -> int:
        """Distinct words in the table now."""
    @property
    def words(self) -> int:
        """Words counted since the last `clear`, `take_words` or `write_section`."""
    @property
    def malformed(self) -> int:
        """Number of calls of `count` or `add` that found malformed UTF-8, since the last `clear`,
        `take_words` or `write_section`."""
    @property
    def memory(self) -> int:
        """Bytes of memory that the table has allocated."""
    def count(self, path: str, start: int, end: int, page: memoryview | None = None) -> int:
        """Count the words that begin in bytes [start, end) of a file. Releases the GIL.

        Returns `end` when done, or the file's size if that is less. If the table is full, it
        returns the position that it has reached: call `write_section`, and then continue from there
        with the same `end`. A word that begins before `end` is read to its end, however far that
        is.

        `page` is the worker's progress page, a writable view of 16 uint64 words (see
        `engine.mapreduce.progress`). It is updated about every 256 KB. Raises OSError or
        WordTooLong.
        """
    def add(self, text: ReadableBuffer, start: int = 0) -> int:
        """Count the words in `text[start:]`, which must not begin or end in the middle of a word.
        Releases the GIL, and does not modify the text.

        Returns `len(text)` when done. If the table is full, it returns the position that it has
        reached: empty the table, and continue from there. Raises WordTooLong.
        """
    def add_tokens(self, tokens: bytes, start: int = 0) -> int:
        """Count the words in the output of a `Tokenizer` (see `engine.kernels.tokens`), and the
        documents in which each occurs. As with `add`, counting begins at `start`, and the result is
        the position reached, which is before the end if the table is full.

        A document continues from one call to the next. Do not mix this with `add` or `count` in one
        table.
        """
    def take_words(self) -> list[str]:
        """Return the distinct words in any order, and clear the table.

        The time depends only on the number of words, however large the table once was.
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
        """Spill the table: write all words with their counts at `offset` of the run file `fd`,
        sorted by partition and bytes. Then clear the table.

        Returns (offset, length, records) of each partition; `engine.storage.sorted_runs` documents
        the format. Partitions are numbered from `partition` on. After an OSError, such as a full
        disk, the table is cleared too, so its words must be counted again.

        The arguments `group`, `document` and `packs` apply only to a table that `add_tokens` has
        filled. `group` is written before each word. `document` identifies the current document if
        other spills may have words of it too, so that the merge counts that document only once for
        each word. With `packs`, all words of a small group are written as one key, which suits
        groups that occur in few spills.
        """
    def clear(self) -> None: ...

def find_words(text: str) -> list[str]:
    """Return the words of a text, as the built-in `wordcount` finds them."""

def fold(text: bytes) -> bytes:
    """Return UTF-8 `text` with simple case folding, as `fold_case` does it (for tests)."""

def partition(key: bytes, partitions: int) -> int:
    """Return the reduce task of a key: `(fnv1a32(key) & 0x7fffffff) % partitions`, like `ihash(key)
    % nReduce` in the labs of MIT's 6.824."""
