"""The kernel's collocations, compared with a join in plain Python and with exact arithmetic."""

import io
import random
from decimal import Decimal, localcontext

import pytest
from support import ci_or_full, first_seed

from engine.kernels.frequencies import LineWriter, Table, sort_pairs, write_words

SEEDS = range(first_seed(), first_seed() + ci_or_full(6, 100))


def collocations(folder, counts, memory=1 << 30, report=id, **limits):
    """Return a batch with all rows of the table of one part."""
    part, vocabulary, run = (str(folder / name) for name in ("part", "vocabulary", "sorted"))
    with open(part, "w") as file:
        file.writelines(f"{word} {count} 1\n" for word, count in sorted(counts.items()))
    with open(vocabulary, "wb") as file:
        rows, totals = write_words([part], file, memory, report=id)
    words = {"vocabulary": vocabulary, "vocabulary_rows": rows, "totals": totals}
    with open(run, "wb") as file:
        runs = sort_pairs(
            part, file, str(folder), memory, block_rows=50, report=report, **words, **limits
        )
    segments = [(run, offsets[0], offsets[-1]) for _, _, offsets in runs]
    return Table(segments, memory, totals=totals, collocations=True).read(len(counts))


def rows_of(batch):
    return [batch.row(at) for at in range(len(batch))]


def exact_scores(pair, first, second, total):
    with localcontext(prec=60):
        cells = [
            (pair, first * second),
            (first - pair, first * (total - second)),
            (second - pair, (total - first) * second),
            (total - first - second + pair, (total - first) * (total - second)),
        ]
        g2 = 2 * sum(n * (Decimal(n * total) / margins).ln() for n, margins in cells if n)
        pmi = (Decimal(pair * total) / (first * second)).ln() / Decimal(2).ln()
        dice = 14 + (Decimal(2 * pair) / (first + second)).ln() / Decimal(2).ln()
    return [float(g2), float(pmi), float(dice)]


def random_counts(rng, words, pairs, count_max):
    """Many words have the same first 16 bytes, and many pairs the same counts."""
    names = [f"{rng.choice(('', 'é', 'x' * 12, 'x' * 40))}{number}" for number in range(words)]
    counts = {name: int(count_max ** rng.random()) for name in names}
    for _ in range(pairs):
        first, second = rng.choices(names, k=2)
        counts[f"{first} {second}"] = int(min(counts[first], counts[second]) ** rng.random())
    return counts


@pytest.mark.parametrize("seed", SEEDS)
def test_scores_are_precise_for_huge_counts_and_are_written_as_python_does(tmp_path, seed):
    counts = random_counts(random.Random(seed), 200, 300, 10 ** (2 * (seed % 6) + 2))
    total = sum(count for word, count in counts.items() if " " not in word)
    batch = collocations(tmp_path, counts)
    rows = rows_of(batch)
    assert sorted(row[:2] for row in rows) == sorted(one for one in counts.items() if " " in one[0])
    for pair, count, _, *scores in rows:
        expected = exact_scores(count, *map(counts.get, pair.split()), total)
        assert scores == pytest.approx(expected, rel=1e-10, abs=1e-12)
    lines = LineWriter([b"", *[b","] * 5, b"\n"]).text(batch).decode().splitlines()
    assert [line.split(",")[1:] for line in lines] == [
        [str(row[1]), "1", *(f"{score:.8}" for score in row[3:])] for row in rows
    ]


@pytest.mark.parametrize("seed", SEEDS)
def test_table_is_the_same_if_the_vocabulary_exceeds_the_memory(tmp_path, seed):
    rng = random.Random(seed)
    counts = random_counts(rng, rng.choice((8000, 50_000)), 20_000, 5)
    whole = rows_of(collocations(tmp_path, counts))
    assert whole == sorted(whole, key=lambda row: (-row[3], row[0]))
    top, buckets = (None, 3, 700)[seed % 3], set()

    def report(rows):
        buckets.update(tmp_path.glob("words-*"))

    memory = rng.choice((20_000, 500_000))
    assert rows_of(collocations(tmp_path, counts, memory, report, top=top))[:top] == whole[:top]
    assert buckets
    assert sorted(path.name for path in tmp_path.iterdir()) == ["part", "sorted", "vocabulary"]


def test_words_longer_than_all_buffers_are_whole(tmp_path):
    one, other = "x" * 300_000 + "a", "x" * 300_000 + "b"
    counts = {one: 2, other: 5, "z": 9, f"{one} {other}": 2, f"{other} {one}": 1, f"z {other}": 1}
    for memory in (1000, 1 << 30):
        rows = rows_of(collocations(tmp_path, counts, memory))
        assert [row[0] for row in rows] == [f"{one} {other}", f"{other} {one}", f"z {other}"]
        assert rows[2][3:] == pytest.approx(exact_scores(1, 9, 5, 16))


@pytest.mark.parametrize("pair", ["a b", "b a"])
def test_pair_whose_word_is_missing_is_refused(tmp_path, pair):
    with pytest.raises(OSError, match="not a file of counted words"):
        collocations(tmp_path, {"a": 1, pair: 1})


@pytest.mark.parametrize("line", ["a b 1 1", "a b 0 3 1 1", "a b 3 0 1 1", "a b 3 99 1 1"])
def test_run_with_impossible_counts_is_refused(tmp_path, line):
    (path := tmp_path / "run").write_text(f"{line}\n")
    table = Table([(str(path), 0, len(line) + 1)], 1 << 20, totals=[9] * 8, collocations=True)
    with pytest.raises(OSError, match="not a file of counted words"):
        table.read(1)


def test_vocabulary_has_the_merged_words_within_the_limits(tmp_path):
    (tmp_path / "0").write_text("a 5 2\na c 4 2\nd 9 1\n")
    (tmp_path / "1").write_text("b 1 1\nc 4 3\n")
    file, parts = io.BytesIO(), [str(tmp_path / name) for name in "10"]
    result = write_words(parts, file, 1 << 20, report=id, min_count=2, min_documents=2)
    assert (file.getvalue(), result) == (b"a 5 2\nc 4 3\n", (2, [19, 4, 0, 0, 0, 0, 0, 0]))
