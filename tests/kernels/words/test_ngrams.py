"""N-gram counts, compared with a few lines of Python over the reference for words."""

import errno
import mmap
import os
import random
import re
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
from words_reference import (
    ATTEMPT,
    JOB,
    SPECIMENS,
    TASK,
    decode,
    fold_table,
    malformed_bytes,
    marked_text,
    random_text,
    read_segment,
    word_spans,
)

from engine.kernels.ngrams import NgramTable, ngram_context
from engine.kernels.words import WORD_BYTES_MAX, WordTooLong, isa_levels
from engine.kernels.words import partition as partition_of

FULL = os.environ.get("ENGINE_DOSE") == "full"
SEEDS = range(3000 if FULL else 50)
ROOMY = 64 << 20
GAPS = [b" "] * 12 + [
    b", ",
    b"\n",
    b"\r\n",
    b"\n\n",
    b"\n \t\r\f\v\n",
    b"\n.\n",
    b" \n ",
    b"\n\x1c\n",
]


def spans(text: bytes, rule: str) -> list[tuple[int, int]]:
    """Return where each word begins and ends."""
    if text.isascii():
        return [match.span() for match in re.finditer(rb"[A-Za-z]+", text)]
    characters, offsets = decode(text)
    offsets.append(len(text))
    return [(offsets[begin], offsets[end]) for begin, end in word_spans(characters, rule)]


def reference(
    text: bytes,
    start: int = 0,
    *,
    size: int,
    rule: str = "marks",
    fold_case: bool = False,
    per_line: bool = False,
    stop_words: Collection[bytes] = (),
) -> Counter[bytes]:
    breaks = re.compile(rb"\n" if per_line else rb"\n[ \t\r\f\v]*\n")
    counts: Counter[bytes] = Counter()
    chain: list[bytes] = []
    last_end = 0
    for begin, end in spans(text, rule):
        word = text[begin:end]
        if fold_case:
            word = word.decode().translate(fold_table()).encode()
        if breaks.search(text, last_end, begin):
            chain = []
        chain = [] if word in stop_words else [*chain, word][-size:]
        if len(chain) == size and begin >= start:
            counts[b" ".join(chain)] += 1
        last_end = end
    return counts


def written(table: NgramTable, path: Path) -> Counter[bytes]:
    """Write a section into `path` and read it back."""
    counts: Counter[bytes] = Counter()
    words, position = table.words, 5
    with open(path, "wb") as file:
        index = table.write_section(file.fileno(), position, JOB, TASK, ATTEMPT)
    data = path.read_bytes()
    for partition, (offset, length, records) in enumerate(index):
        segment = dict(read_segment(data[offset : offset + length], partition))
        assert (offset, records) == (position, len(segment))
        assert all(partition_of(key, len(index)) == partition for key in segment)
        counts.update(segment)
        position += length
    assert (counts.total(), table.keys, table.words) == (words, 0, 0)
    return counts


def counted(
    path: Path,
    text: bytes,
    start: int = 0,
    memory: int = ROOMY,
    partitions: int = 3,
    **options: Any,
) -> Counter[bytes]:
    """Count like a worker: write a section whenever the table is full."""
    table = NgramTable(partitions, memory, **options)
    total: Counter[bytes] = Counter()
    while True:
        stopped = table.add(text, start)
        assert stopped == len(text) or (stopped > start and table.keys)
        total.update(written(table, path))
        if (start := stopped) == len(text):
            return total


def prose(rng: random.Random, words: int, vocabulary: list[bytes]) -> bytes:
    return b"".join(rng.choice(vocabulary) + rng.choice(GAPS) for _ in range(words))


def ascii_words(rng: random.Random, count: int, longest: int = 20) -> list[bytes]:
    return [bytes(rng.choices(b"abcD", k=rng.randint(1, longest))) for _ in range(count)]


def random_case(seed: int) -> tuple[random.Random, bytes, dict[str, Any]]:
    """Return a difficult text, and options of a table."""
    rng = random.Random(seed)
    few = rng.sample(SPECIMENS, 6) + ascii_words(rng, 6)
    parts = [
        rng.choice([random_text(rng, 60), marked_text(rng, 40), prose(rng, 30, few), b"\n", b" "])
        for _ in range(rng.randrange(10))
    ]
    options = {
        "size": rng.choice([2, 2, 3, 3, 4, 5, 6, 7, 8]),
        "rule": rng.choice(["marks", "letters"]),
        "fold_case": rng.random() < 0.5,
        "per_line": rng.random() < 0.3,
        "stop_words": rng.sample([*few, few[-1].lower(), b"a\0"], rng.choice([0, 0, 3])),
    }
    return rng, b"".join(parts), options


def random_cut(rng: random.Random, text: bytes, rule: str) -> int:
    """Return a position outside of a word, or at its first byte."""
    inside = {at for begin, end in spans(text, rule) for at in range(begin + 1, end)}
    return rng.choice([at for at in range(len(text) + 1) if at not in inside])


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("ngrams") / "run"


def test_ngrams_cross_line_ends_but_not_blank_lines(run: Path) -> None:
    text = b"To be, or\nnot to be\n \nthat is"
    expected = {b"to be": 2, b"be or": 1, b"not to": 1, b"that is": 1}
    assert counted(run, text, size=2, fold_case=True, per_line=True) == expected
    assert counted(run, text, size=2, fold_case=True) == expected | {b"or not": 1}


def test_random_texts_count_like_the_reference(run: Path) -> None:
    for seed in SEEDS:
        rng, text, options = random_case(seed)
        partitions = rng.choice([1, 3, 300])
        for isa in isa_levels():
            start = rng.choice([0, random_cut(rng, text, options["rule"])])
            found = counted(run, text, start, partitions=partitions, isa=isa, **options)
            assert found == reference(text, start, **options), (seed, isa)


def test_context_replaces_the_text_before_a_cut(run: Path) -> None:
    for seed in SEEDS:
        rng, text, options = random_case(seed)
        arguments = options["size"], options["rule"], options["per_line"]
        for _ in range(4):
            cut = random_cut(rng, text, options["rule"])
            context, _ = ngram_context(text[:cut], *arguments)
            assert len(context.split()) < options["size"]
            found = counted(run, context + text[cut:], len(context), **options)
            assert found == reference(text, cut, **options), (seed, cut)


def test_complete_context_does_not_depend_on_earlier_bytes() -> None:
    for seed in SEEDS:
        rng, text, options = random_case(seed)
        arguments = options["size"], options["rule"], options["per_line"]
        text = text[: random_cut(rng, text, options["rule"])]
        whole, _ = ngram_context(text, *arguments)
        for begin in range(len(text)):
            context, complete = ngram_context(memoryview(text)[begin:], *arguments)
            assert not complete or context == whole, (seed, begin)


@pytest.mark.parametrize(
    ("text", "context", "complete"),
    [
        (b"", b"", False),
        (b"one, two", b"one two ", False),
        (b"\xa9one two", b"one two ", False),
        (b" one\ntwo.", b"one two ", True),
        (b"zero one two\r\n ", b"one two\n", True),
        (b"one\n\ntwo\n.", b"two ", True),
        (b"one two\n\t\n", b"", True),
        (b" \ntwo ", b"two ", False),
    ],
)
def test_context_of_trigrams(text: bytes, context: bytes, complete: bool) -> None:
    assert ngram_context(text, 3, "marks", False) == (context, complete)


@pytest.mark.parametrize(("size", "distinct"), [(2, 150), (2, 30_000), (3, 900), (5, 9000), (8, 3)])
def test_growing_and_full_tables_count_exactly(run: Path, size: int, distinct: int) -> None:
    rng = random.Random(distinct)
    words = ascii_words(rng, distinct)
    text = prose(rng, 400_000 if FULL else 20_000, words)
    options = {"size": size, "fold_case": size == 3, "stop_words": set(words[5:8])}
    expected = reference(text, **options)
    for memory in (0, 3 << 20, ROOMY):
        assert counted(run, text, memory=memory, **options) == expected, memory


def test_ngrams_that_differ_only_in_late_words_are_sorted(run: Path) -> None:
    """The ranks of many words do not fit in one number."""
    rng = random.Random("late")
    words = ascii_words(rng, 5000)
    text = b" ".join(words) + b"".join(b" a" * 7 + b" " + word for word in words[:2000])
    assert counted(run, text, size=8) == reference(text, size=8)


@pytest.mark.parametrize("size", [2, 8])
def test_frequent_ngrams_are_combined(run: Path, size: int) -> None:
    text = b" ".join(ascii_words(random.Random("frequent"), 600)) + b" a" * 20_000 + b" a b" * 300
    assert counted(run, text, size=size) == reference(text, size=size)


def test_largest_number_of_partitions(run: Path) -> None:
    text = b" ".join(ascii_words(random.Random("partitions"), 3000))
    assert counted(run, text, partitions=1 << 16, size=4) == reference(text, size=4)


@pytest.mark.parametrize("distinct", [2000, 60_000])
def test_table_stays_within_its_memory_and_uses_it(distinct: int) -> None:
    rng = random.Random(distinct)
    text = b" ".join(rng.choices(ascii_words(rng, distinct), k=400_000))
    for memory in (1 << 20, 3 << 20, 12 << 20):
        table, start = NgramTable(1, memory, size=4), 0
        while (start := table.add(text, start)) < len(text):
            assert memory / 2 < table.memory <= memory
            assert table.keys > memory / 500
            table.clear()
        assert table.memory <= memory


def test_vocabulary_that_grows_late_gets_unused_memory() -> None:
    table = NgramTable(1, 8 << 20, size=2)
    late = b" ".join(ascii_words(random.Random("grows"), 30_000))
    for text in (b"a " * 200_000, late):
        assert table.add(text) == len(text)
        assert table.memory <= 8 << 20


def test_words_without_ngrams_do_not_fill_the_table(run: Path) -> None:
    text = b"\n".join(ascii_words(random.Random("alone"), 30_000)) + b"\nthe end"
    table = NgramTable(1, 0, size=2, per_line=True)
    assert table.add(text) == len(text)
    assert table.memory < 1 << 20
    assert written(table, run) == {b"the end": 1}


@pytest.mark.parametrize("memory", [0, ROOMY])
def test_ngrams_larger_than_a_block(run: Path, memory: int) -> None:
    words = [b"a", *(b"L" * length for length in (15, 16, 127, 32_730, 65_460, 300_000))]
    text = b" ".join(random.Random("large").choices(words, k=40)) + b" " + words[-1]
    options = {"size": 2, "fold_case": True}
    found = counted(run, text, memory=memory, partitions=1, **options)
    assert found == reference(text, **options)


def test_word_or_ngram_beyond_the_limit_is_refused() -> None:
    table = NgramTable(1, 1 << 30, size=2)
    text = b"a " + b"x" * (WORD_BYTES_MAX - 2) + b" bb cc"
    with pytest.raises(WordTooLong) as caught:
        table.add(text)
    assert (text[caught.value.offset :], table.keys) == (b"bb cc", 1)
    with pytest.raises(WordTooLong) as caught:
        table.add(b"-- " + b"x" * (WORD_BYTES_MAX + 1))
    assert caught.value.offset == 3


def test_malformed_counts_calls_with_bad_bytes_behind_the_start() -> None:
    table = NgramTable(1, ROOMY, size=2)
    for seed in SEEDS:
        rng, text, _ = random_case(seed)
        start = rng.choice([0, *(begin for begin, _ in spans(text, "marks"))])
        before = table.malformed
        table.add(text, start)
        assert table.malformed - before == any(at >= start for at in malformed_bytes(text)), seed
    table.clear()
    assert (table.keys, table.words, table.malformed) == (0, 0, 0)


def test_no_byte_behind_the_text_is_read(tmp_path: Path) -> None:
    """The text ends with a mapped file, and reading the page behind it would end the process."""
    page, path = mmap.PAGESIZE, tmp_path / "text"
    table = NgramTable(1, ROOMY, size=3, fold_case=True)
    for specimen in SPECIMENS:
        path.write_bytes((b"some words " * page + specimen)[-page:] + bytes(page))
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
            os.truncate(path, page)
            with memoryview(mapped)[:page] as text:
                assert table.add(text) == table.add(text, page - len(specimen)) == page
                ngram_context(text, 3, "marks", False)


def test_failed_write_raises_and_clears_the_table() -> None:
    table = NgramTable(2, ROOMY, size=2)
    table.add(b"one two three")
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        table.write_section(9999, 0, JOB, TASK, ATTEMPT)
    assert (table.keys, table.words) == (0, 0)


@pytest.mark.parametrize(
    "wrong", [{"size": 1}, {"size": 9}, {"partitions": 0}, {"rule": "x"}, {"isa": "x"}]
)
def test_invalid_option_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"use \d to|not one of"):
        NgramTable(**{"partitions": 1, "memory": 0, "size": 2, **wrong})


@pytest.mark.parametrize("start", [-1, 4])
def test_start_outside_of_the_text_is_refused(start: int) -> None:
    with pytest.raises(ValueError, match="start"):
        NgramTable(1, 0, size=2).add(b"a b", start)
