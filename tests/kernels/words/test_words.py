"""Word count, compared with a slow reference that decodes the text and checks every character.

The kernel runs with tiny chunks, so that chunks end at every position of a text, and with every
instruction set of this computer.
"""

from __future__ import annotations

import array
import errno
import itertools
import os
import random
import threading
import unicodedata
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import eventually
from words_reference import (
    ATTEMPT,
    JOB,
    SPECIMENS,
    TASK,
    fold_table,
    letter_set,
    malformed_bytes,
    mark_set,
    marked_text,
    random_text,
    reference_counts,
    reference_partition,
    texts,
    word_spans,
    written_words,
)

from engine.kernels import words as kernel
from engine.mapreduce import progress
from engine.mapreduce.apps import unicode_letters

FULL = os.environ.get("ENGINE_DOSE") == "full"
LEVELS = kernel.isa_levels()
RULES = list(kernel.RULES)
ROOMY = 64 << 20


def counted(
    path: Path,
    ranges: list[tuple[int, int]],
    scratch: Path,
    *,
    isa: str,
    memory: int = ROOMY,
    chunk: int = 0,
    fold: bool = False,
    rule: str = "marks",
    partitions: int = 3,
) -> Counter[bytes]:
    """Count ranges of a file like a worker: write a section whenever the table is full."""
    table = kernel.WordTable(partitions, memory, rule=rule, fold_case=fold, isa=isa, chunk=chunk)
    total: Counter[bytes] = Counter()
    for start, end in ranges:
        while start < min(end, path.stat().st_size):
            stopped = table.count(str(path), start, end)
            assert stopped > start
            start = stopped
            if start < min(end, path.stat().st_size):
                total += written_words(table, partitions, scratch)
    words = table.words
    rest = written_words(table, partitions, scratch)
    assert words == rest.total()
    return total + rest


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("words")


def saved(folder: Path, text: bytes) -> Path:
    path = folder / "text"
    path.unlink(missing_ok=True)  # file systems flush a file that is truncated and written again
    path.write_bytes(text)
    return path


# --- tables --------------------------------------------------------------------------------------


def test_kernel_and_module_have_the_same_tables() -> None:
    assert kernel.RULES == {
        "marks": unicode_letters.WORDS_NAME,
        "letters": unicode_letters.LETTERS_NAME,
    }
    assert (kernel.LETTERS, kernel.WORDS) == (
        unicode_letters.LETTERS_NAME,
        unicode_letters.WORDS_NAME,
    )


def test_tables_match_their_unicode_version() -> None:
    # Python has a later version, which only adds characters to those of Unicode 14.
    assert (len(letter_set()), len(mark_set())) == (131_756, 2395)
    assert all(unicodedata.category(letter)[0] == "L" for letter in letter_set())
    assert all(unicodedata.category(mark) in ("Mn", "Mc") for mark in mark_set())
    for letter in letter_set():
        for folded in (letter.casefold(), letter.lower(), letter):
            if len(folded) == 1:
                break
        assert fold_table().get(ord(letter), ord(letter)) == ord(folded)


def every_form() -> list[bytes]:
    """Return all sequences of lead and continuation bytes that could be mistaken for a code
    point."""
    forms = [chr(code).encode("utf-8", "surrogatepass") for code in range(0x110000)]
    for code in range(0x800):  # overlong
        forms.append(bytes([0xC0 | code >> 6 & 31, 0x80 | code & 63]))
        forms.append(bytes([0xE0, 0x80 | code >> 6, 0x80 | code & 63]))
        forms.append(bytes([0xF0, 0x80, 0x80 | code >> 6, 0x80 | code & 63]))
    for code in range(0x110000, 0x200000, 61):
        forms.append(bytes([0xF0 | code >> 18, *(0x80 | code >> s & 63 for s in (12, 6, 0))]))
    return forms


def test_every_code_point_and_every_forbidden_form(folder: Path) -> None:
    """Each sequence alone, and each behind a letter."""
    forms = every_form()
    letters_only = {letter.encode() for letter in letter_set()}
    path = saved(folder, b" ".join(forms) + b" x" + b" x".join(forms))
    size = path.stat().st_size
    for rule in RULES:
        parts = letters_only | {mark.encode() for mark in mark_set() if rule == "marks"}
        joined = [b"x" + form for form in forms if form in parts]
        expected = Counter([*filter(letters_only.__contains__, forms), *joined])
        expected[b"x"] += len(forms) - len(joined)
        for isa in LEVELS:
            table = kernel.WordTable(1, ROOMY, isa=isa, rule=rule)
            table.count(str(path), 0, size)
            assert table.malformed == 1
            assert (table.keys, table.words) == (len(expected), expected.total())
        assert written_words(table, 1, folder / "run") == expected


@pytest.mark.parametrize("make", [random_text, marked_text])
def test_find_words_has_the_rule_of_the_count(make) -> None:
    every = "".join(f"{chr(code)}a{chr(code)} " for code in range(0x3000))
    for text in (
        "",
        "A z, it's\0 @[`{ ok",
        every,
        make(random.Random(1), 5000).decode("utf-8", "surrogateescape"),
    ):
        assert kernel.find_words(text) == [text[a:b] for a, b in word_spans(text, "marks")]


def test_well_formed_text_is_not_malformed(folder: Path) -> None:
    text = " ".join(chr(c) for c in range(0x110000) if not 0xD800 <= c < 0xE000).encode()
    path = saved(folder, text)
    for isa in LEVELS:
        for rule in RULES:
            table = kernel.WordTable(1, ROOMY, isa=isa, rule=rule)
            table.count(str(path), 0, len(text))
            assert table.malformed == 0


def test_fold_matches_table_for_every_code_point() -> None:
    text = "".join(map(chr, [*range(0xD800), *range(0xE000, 0x110000)]))
    assert kernel.fold(text.encode()) == text.translate(fold_table()).encode()
    assert kernel.fold(b"A\xffB\xd0") == b"a\xffb\xd0"


@given(st.binary(max_size=200), st.integers(1, 1 << 20))
def test_partition(key: bytes, partitions: int) -> None:
    assert kernel.partition(key, partitions) == reference_partition(key, partitions)


# --- counting ------------------------------------------------------------------------------------


@settings(max_examples=2000 if FULL else 60)
@given(
    text=texts,
    isa=st.sampled_from(LEVELS),
    chunk=st.sampled_from([1, 2, 3, 5, 16, 61, 64, 65, 127, 1000, 0]),
    fold=st.booleans(),
    rule=st.sampled_from(RULES),
    data=st.data(),
)
def test_any_partition_of_any_text(
    folder: Path, text: bytes, isa: str, chunk: int, fold: bool, rule: str, data: st.DataObject
) -> None:
    path = saved(folder, text)
    cuts = data.draw(st.lists(st.integers(0, len(text)), max_size=6))
    bounds = [0, *sorted(cuts), len(text) + data.draw(st.integers(0, 3))]
    ranges = list(itertools.pairwise(bounds))
    found = counted(path, ranges, folder / "run", isa=isa, chunk=chunk, fold=fold, rule=rule)
    assert found == reference_counts(text, fold=fold, rule=rule)


@pytest.mark.parametrize("isa", LEVELS)
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("make", [random_text, marked_text])
def test_every_split_and_every_chunk_end(
    folder: Path, isa: str, rule: str, make: Callable[[random.Random, int], bytes]
) -> None:
    rng = random.Random(f"splits {isa} {rule}")
    for size in (40, 90, 300, 1000) if FULL else (70,):
        text = make(rng, size)
        path = saved(folder, text)
        expected = reference_counts(text, rule=rule)
        for at in range(len(text) + 1):
            chunk = rng.choice([1, 7, 64, 0])
            ranges = [(0, at), (at, len(text))]
            found = counted(path, ranges, folder / "run", isa=isa, chunk=chunk, rule=rule)
            assert found == expected, (text, at, chunk)
        for chunk in range(1, len(text) + 1):
            found = counted(path, [(0, len(text))], folder / "run", isa=isa, chunk=chunk, rule=rule)
            assert found == expected, (text, chunk)


@pytest.mark.parametrize("isa", LEVELS)
def test_each_range_has_its_own_words_and_malformed_bytes(folder: Path, isa: str) -> None:
    rng = random.Random(f"ranges {isa}")
    table = kernel.WordTable(1, ROOMY, isa=isa)
    for _ in range(500 if FULL else 15):
        text = marked_text(rng, rng.choice([10, 60, 130, 600]))
        path = saved(folder, text)
        for _ in range(20):
            start, end = sorted(rng.choices(range(len(text) + 1), k=2))
            table.count(str(path), start, end)
            malformed = any(start <= at < end for at in malformed_bytes(text))
            assert table.malformed == malformed, (text, start, end)
            assert written_words(table, 1, folder / "run") == reference_counts(text, start, end), (
                text,
                start,
                end,
            )
            table.clear()


@pytest.mark.parametrize("isa", LEVELS)
def test_marks_and_joiners_without_end(folder: Path, isa: str) -> None:
    """Runs longer than any chunk, block or batch of edges."""
    accents, joiners = "\u0301".encode() * 12_000, "\u200d".encode() * 12_000
    parts = [accents, b"a", accents, b"b ", accents, joiners, b"c", joiners, b"d", joiners, b" e"]
    text = b"".join(parts)
    path = saved(folder, text)
    expected = reference_counts(text)
    for end in itertools.accumulate(map(len, parts)):
        ranges = [(0, end - 3), (end - 3, end), (end, len(text))]
        found = counted(path, ranges, folder / "run", isa=isa, chunk=4096)
        assert found == expected, end
    words = b"a\xcc\x81 " * 3000 + "❤\ufe0f ".encode() * 3000  # several batches of edges
    path = saved(folder, words)
    assert counted(path, [(0, len(words))], folder / "run", isa=isa) == {b"a\xcc\x81": 3000}


@pytest.mark.parametrize("isa", LEVELS)
@pytest.mark.parametrize("fold", [False, True])
def test_every_alignment_in_a_block(folder: Path, isa: str, fold: bool) -> None:
    """Each specimen at each offset modulo 64, so at each position of a block and across its end."""
    rng = random.Random("alignment")
    text = bytearray()
    for offset in range(64):
        for specimen in SPECIMENS:
            text += b"-" * ((offset - len(text)) % 64) + specimen + rng.choice(SPECIMENS)
    path = saved(folder, bytes(text))
    found = counted(path, [(0, len(text))], folder / "run", isa=isa, fold=fold)
    assert found == reference_counts(bytes(text), fold=fold)


@pytest.mark.parametrize("isa", LEVELS)
def test_text_without_ascii_separators(folder: Path, isa: str) -> None:
    """Chinese prose: chunks must be cut at any character that is not a letter."""
    rng = random.Random("prose")
    vocabulary = ["天地", "玄黃", "宇宙洪荒", "日月盈昃", "辰宿列張寒來暑往"]
    prose = "".join(rng.choice(vocabulary) + rng.choice("。、，") for _ in range(30_000)).encode()
    path = saved(folder, prose)
    table = kernel.WordTable(1, ROOMY, isa=isa, chunk=1024)
    before = table.memory
    assert table.count(str(path), 0, len(prose)) == len(prose)
    assert table.memory <= before + (64 << 10)  # no chunk was extended to an ASCII separator
    assert written_words(table, 1, folder / "run") == reference_counts(prose)


@pytest.mark.parametrize("isa", LEVELS)
@pytest.mark.parametrize("fold", [False, True])
def test_tiny_budgets_spill_and_add_up(folder: Path, isa: str, fold: bool) -> None:
    rng = random.Random("budget")
    lengths = rng.choices([4, 8, 12, 16, 17, 30], k=8000)
    text = b" ".join(bytes(rng.choices(b"abcdefghiJKLM", k=length)) for length in lengths)
    text += random_text(rng, 10_000)
    path = saved(folder, text)
    expected = reference_counts(text, fold=fold)
    for memory in (0, 1 << 20):
        table = kernel.WordTable(2, memory, isa=isa, fold_case=fold)
        at, total, sections, largest = 0, Counter[bytes](), 0, 0
        smallest = table.memory
        while at < len(text):
            stopped = table.count(str(path), at, len(text))
            assert stopped > at
            largest = max(largest, table.memory)
            at, sections = stopped, sections + 1
            total += written_words(table, 2, folder / "run")
        assert total == expected
        assert sections > 1
        assert largest <= max(memory, smallest + (128 << 10))


@pytest.mark.parametrize("isa", LEVELS if FULL else LEVELS[-1:])
def test_budget_is_never_exceeded_while_a_table_grows(folder: Path, isa: str) -> None:
    rng = random.Random("growth")
    letters = bytes(97 + byte % 12 for byte in range(256))
    words = [rng.randbytes(4 + number % 8).translate(letters) for number in range(40_000)]
    text, expected = b" ".join(words), Counter(words)
    path = saved(folder, text)
    for memory in (2 << 20, 3 << 20, 5 << 20):
        table = kernel.WordTable(1, memory, isa=isa)
        at, total = 0, Counter[bytes]()
        while at < len(text):
            at = table.count(str(path), at, len(text))
            assert table.memory <= memory
            total += written_words(table, 1, folder / "run")
            assert table.memory <= memory
        assert total == expected


@pytest.mark.parametrize("isa", LEVELS)
def test_words_longer_than_the_budget_and_than_a_block(folder: Path, isa: str) -> None:
    long_words = [b"a" * 70_000, b"b" * 150_000, b"a" * 70_001, "ж".encode() * 50_000]
    text = b" x ".join([*long_words, *long_words, b"end"])
    path = saved(folder, text)
    for memory in (0, ROOMY):
        found = counted(
            path, [(0, len(text))], folder / "run", isa=isa, memory=memory, partitions=2
        )
        assert found == reference_counts(text)
    middle = 40_000  # inside the first word, which only belongs to the first range
    found = counted(path, [(middle, len(text))], folder / "run", isa=isa, chunk=4096)
    assert found == reference_counts(text, middle)


@pytest.mark.parametrize("end", [b"", b" ", b"b"] if FULL else [b" "])
def test_joiners_behind_a_word_count_for_its_length(folder: Path, end: bytes) -> None:
    """A word's refusal must not depend on the amount that was read when its length is
    known."""
    joiners = kernel.WORD_BYTES_MAX // 3
    for more, too_long in ((-1, False), (1, True)):
        path = saved(folder, b"a" + "\u200d".encode() * (joiners + more) + end)
        table = kernel.WordTable(1, 1 << 20)
        if too_long:
            with pytest.raises(kernel.WordTooLong, match="byte 0"):
                table.count(str(path), 0, 1 << 30)
        else:
            table.count(str(path), 0, 1 << 30)
            assert table.keys == 1


def test_marks_without_a_letter_take_no_memory(folder: Path) -> None:
    marks = "❤".encode() + "\ufe0f".encode() * (kernel.WORD_BYTES_MAX // 3 + 9)
    path = saved(folder, marks + b"word " + marks)
    table = kernel.WordTable(1, 1 << 20)
    before = table.memory
    assert table.count(str(path), 0, 1 << 30) == path.stat().st_size
    assert (table.keys, table.words, table.memory) == (1, 1, before)
    assert table.count(str(path), len(marks) + 1, 1 << 30) == path.stat().st_size
    assert table.words == 1


def test_order_of_words_that_begin_alike(folder: Path) -> None:
    """Prefixes, and more words with equal first 16 bytes than an insertion sort handles."""
    rng = random.Random("order")
    stems = [b"a" * size for size in range(1, 40)]
    tails = [bytes(rng.choices(b"ab", k=rng.randrange(1, 14))) for _ in range(3000)]
    some = [*stems, *(b"a" * rng.choice([7, 8, 9, 15, 16, 17, 24]) + tail for tail in tails)]
    text = b" ".join(some * 2)
    path = saved(folder, text)
    for isa in LEVELS:
        assert counted(path, [(0, len(text))], folder / "run", isa=isa) == Counter(some * 2)


@pytest.mark.parametrize(
    ("excess", "behind"),
    [(0, b"\xd0\x20"), (1, b". more"), (1, b"")]
    + [(0, b""), (0, b". more"), (1, b"\xd0\x20")] * FULL,
)
def test_the_longest_word(folder: Path, excess: int, behind: bytes) -> None:
    size = kernel.WORD_BYTES_MAX + excess
    path = saved(folder, b"see: " + b"w" * size + behind)
    total = path.stat().st_size
    table = kernel.WordTable(1, 1 << 20)
    if excess:
        stopped = table.count(str(path), 0, 5)
        assert stopped == 5
        with pytest.raises(kernel.WordTooLong, match="byte 5") as raised:
            table.count(str(path), 0, total)
        assert raised.value.offset == 5
        # A range that begins within the run skips it, in little memory.
        table = kernel.WordTable(1, 1 << 20)
        before = table.memory
        assert table.count(str(path), 6, total) == total
        assert table.keys == behind.count(b"more")
        assert table.memory == before
        return
    at, longest, records = 0, 0, 0
    while at < total:
        at = table.count(str(path), at, total)
        with open(os.devnull, "wb") as file:
            index = table.write_section(file.fileno(), 0, JOB, TASK, ATTEMPT)
        longest = max(longest, index[0][1])
        records += index[0][2]
        assert table.memory <= 2 << 20
    assert longest > size
    assert records == len([b"see", b"w", *behind.split()]) - behind.count(b".") - behind.count(
        b"\xd0"
    )


def test_table_is_reused_after_clear_and_after_writing(folder: Path) -> None:
    path = saved(folder, b"one two two elephantine internationalisation")
    table = kernel.WordTable(2, ROOMY)
    for _ in range(3):
        table.count(str(path), 0, 100)
        assert (table.keys, table.words) == (4, 5)
        table.clear()
        assert (table.keys, table.words) == (0, 0)
        table.count(str(path), 0, 100)
        assert written_words(table, 2, folder / "run", offset=4096)[b"two"] == 2
    many = saved(
        folder, b" ".join(b"k" + bytes(97 + int(d) for d in str(n)) for n in range(50_000))
    )
    for _ in range(2):
        table.count(str(many), 0, 1 << 30)
        assert table.keys == 50_000
        assert len(written_words(table, 2, folder / "run")) == 50_000
    large = table.memory
    for _ in range(6):
        table.count(str(many), 0, 10)
        table.clear()
    assert table.memory < large / 2  # memory that is unused for long is released
    table.count(str(many), 0, 1 << 30)
    assert len(written_words(table, 2, folder / "run")) == 50_000


def test_counts_of_several_files_add_up(folder: Path) -> None:
    table = kernel.WordTable(1, ROOMY)
    for text in (b"a b c", b"b c", b"c"):
        table.count(str(saved(folder, text)), 0, len(text))
    assert written_words(table, 1, folder / "run") == {b"a": 1, b"b": 2, b"c": 3}


def test_more_malformed_ranges_than_are_remembered(folder: Path) -> None:
    """Letters whose folded form has another length, in every word of a chunk."""
    text = "Kelvin ſee Ⱥbc plain ẞtraße ".encode() * 1500
    path = saved(folder, text)
    for isa in LEVELS:
        found = counted(path, [(0, len(text))], folder / "run", isa=isa, fold=True)
        assert found == reference_counts(text, fold=True)


# --- texts in memory -----------------------------------------------------------------------------


@settings(max_examples=2000 if FULL else 60)
@given(
    text=texts,
    isa=st.sampled_from(LEVELS),
    chunk=st.sampled_from([1, 3, 64, 0]),
    fold=st.booleans(),
    rule=st.sampled_from(RULES),
)
def test_add_counts_only_its_part_of_a_buffer(
    folder: Path, text: bytes, isa: str, chunk: int, fold: bool, rule: str
) -> None:
    table = kernel.WordTable(1, ROOMY, isa=isa, chunk=chunk, fold_case=fold, rule=rule)
    whole = bytearray(b"Before" + text + b"\x80Behind")
    assert table.add(memoryview(whole)[:-7], 6) == 6 + len(text)
    assert whole == b"Before" + text + b"\x80Behind"
    expected = reference_counts(text, fold=fold, rule=rule)
    assert (table.words, table.malformed) == (expected.total(), bool(malformed_bytes(text)))
    assert written_words(table, 1, folder / "run") == expected


def test_add_continues_after_a_full_table(folder: Path) -> None:
    rng = random.Random("full")
    text = b" ".join(bytes(rng.choices(b"abcDEF", k=rng.randrange(1, 40))) for _ in range(20_000))
    table = kernel.WordTable(1, 0, fold_case=True)
    at, sections = 0, []
    while at < len(text):
        at = table.add(text, at)
        sections.append(written_words(table, 1, folder / "run"))
    assert len(sections) > 1
    assert sum(sections, Counter()) == reference_counts(text, fold=True)
    assert (table.add(b""), table.add(b"word", 9), table.words) == (0, 4, 0)


def test_add_refuses_a_word_that_is_too_long() -> None:
    with pytest.raises(kernel.WordTooLong) as raised:
        kernel.WordTable(1, ROOMY).add(b"no see: " + b"w" * (kernel.WORD_BYTES_MAX + 1), 3)
    assert raised.value.offset == 8


@pytest.mark.parametrize("isa", LEVELS)
def test_take_words_returns_each_document_alone(isa: str) -> None:
    """Documents of all sizes in turn, so that the table grows and shrinks between them."""
    rng = random.Random(f"documents {isa}")
    table = kernel.WordTable(1, ROOMY, isa=isa)
    for size in [0, 1, 511, 512, 513, 3, 600, 5000, 3, 600, 40, 2000, 1]:
        for lengths in ([7], [14], [1, 4, 8, 12, 16, 17, 40]):
            words = ["".join(rng.choices("abcdefж", k=rng.choice(lengths))) for _ in range(size)]
            table.add(" ".join(words * 2).encode() + b"\xff")
            assert sorted(table.take_words()) == sorted(set(words))
            assert (table.keys, table.words, table.malformed) == (0, 0, 0)


def test_take_words_finds_few_words_after_the_table_grew() -> None:
    table = kernel.WordTable(1, ROOMY)
    words = [f"longerword{letter}" for letter in "abcdefghijklmnop"]
    table.add(" ".join(words).encode())
    table.add(" ".join(words * 60).encode())  # room is reserved as if all were distinct
    assert sorted(table.take_words()) == words


# --- malformed bytes -----------------------------------------------------------------------------


def test_malformed_counts_ranges_until_the_table_is_cleared(folder: Path) -> None:
    table = kernel.WordTable(1, ROOMY)
    clean, bad = b"plain \xe2\x80\x9cna\xc3\xafve\xe2\x80\x9d", b"latin na\xefve"
    for text, expected in ((clean, 0), (bad, 1), (clean, 1), (bad, 2)):
        table.count(str(saved(folder, text)), 0, len(text))
        assert table.malformed == expected
    written_words(table, 1, folder / "run")
    assert table.malformed == 0
    table.count(str(saved(folder, bad)), 0, len(bad))
    table.clear()
    assert table.malformed == 0


# --- other functions ------------------------------------------------------------------------------


def test_count_updates_the_progress_page(folder: Path) -> None:
    text = b"word " * 200_000
    path = saved(folder, text)
    page = array.array("Q", [0] * progress.PAGE_WORDS)
    table = kernel.WordTable(1, ROOMY)
    with memoryview(page) as view:
        table.count(str(path), 0, 600_001, view)
        assert page[progress.OFFSET] == page[progress.BYTES] == 600_001
        beats = page[progress.UPDATES]
        assert beats >= 600_001 // (256 << 10)
        table.count(str(path), 600_001, len(text), view)
    assert page[progress.BYTES] == len(text)
    assert page[progress.OFFSET] == len(text)
    assert page[progress.KEYS] == table.keys == 1
    assert page[progress.UPDATES] > beats
    assert table.words == 200_000
    with pytest.raises(ValueError, match="16 words"):
        table.count(str(path), 0, 1, memoryview(array.array("Q", [0] * 8)))


def test_end_of_file_and_empty_ranges(folder: Path) -> None:
    path = saved(folder, b"one two")
    table = kernel.WordTable(1, ROOMY)
    assert table.count(str(path), 0, 1 << 40) == 7
    assert table.count(str(path), 7, 9) == 7
    assert table.count(str(path), 50, 90) == 7
    assert table.count(str(path), 3, 3) == 3
    assert table.words == 2
    assert table.count(str(saved(folder, b"")), 0, 5) == 0
    assert written_words(table, 1, folder / "run") == {b"one": 1, b"two": 1}
    assert table.write_section(-1, 5, JOB, TASK, ATTEMPT) == [(5, 0, 0)]


def test_errors(folder: Path) -> None:
    table = kernel.WordTable(1, ROOMY)
    with pytest.raises(FileNotFoundError) as missing:
        table.count(str(folder / "nothing"), 0, 1)
    assert missing.value.filename == str(folder / "nothing")
    with pytest.raises(IsADirectoryError):
        table.count(str(folder), 0, 1 << 20)
    table.count(str(saved(folder, b"word")), 0, 4)
    with pytest.raises(OSError, match="Bad file descriptor"):
        table.write_section(-1, 0, JOB, TASK, ATTEMPT)
    assert table.keys == 0
    with pytest.raises(ValueError, match="partitions"):
        kernel.WordTable(0, ROOMY)
    with pytest.raises(ValueError, match="rule 'none' is not one of marks, letters"):
        kernel.WordTable(1, ROOMY, rule="none")
    with pytest.raises(ValueError, match="instruction set 'none'"):
        kernel.WordTable(1, ROOMY, isa="none")
    assert kernel.WordTable(1, ROOMY).isa == LEVELS[-1]
    with pytest.raises(ValueError, match="partitions"):
        kernel.partition(b"", 0)


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="no /dev/full here")
def test_no_space(folder: Path) -> None:
    table = kernel.WordTable(1, ROOMY)
    table.count(str(saved(folder, b"word")), 0, 4)
    with (
        open("/dev/full", "wb", buffering=0) as full,
        pytest.raises(OSError, match="No space") as raised,
    ):
        table.write_section(full.fileno(), 0, JOB, TASK, ATTEMPT)
    assert raised.value.errno == errno.ENOSPC


def test_a_table_refuses_a_second_thread(folder: Path) -> None:
    """Counting releases the GIL, so another thread can run, and gets an error."""
    path = saved(folder, b"word " * 1_000_000)
    table, refused = kernel.WordTable(1, ROOMY), threading.Event()

    def count() -> bool:
        try:
            table.count(str(path), 0, 1 << 30)
        except RuntimeError:
            refused.set()
        return refused.is_set()

    other = threading.Thread(target=eventually, args=(count,))
    other.start()
    eventually(count, description="a refusal in either thread")
    other.join()
