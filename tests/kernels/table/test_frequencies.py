"""The kernel's table and its text, compared with `sorted`, `csv` and `json`."""

import csv
import io
import json
import math
import random
from collections import Counter

import pytest
from support import ci_or_full, first_seed

from engine.kernels.frequencies import LineWriter, Table, add_up, sort_part

SEEDS = range(first_seed(), first_seed() + ci_or_full(12, 200))
PIECES = ("a", "b", "B", "é", "\U0010ffff", " ", "7", '"', "\\", ",", "\x7f", "sixteen letters, ")


def random_counts(rng, size):
    words = ("".join(rng.choices(PIECES, k=rng.randint(1, 7))) for _ in range(size))
    return {word: min(int(rng.paretovariate(0.2)), 1 << 40) for word in words}


def lines(counts):
    return "".join(f"{word} {count} {count % 7}\n" for word, count in sorted(counts.items()))


def write_parts(folder, name, texts):
    paths = [folder / f"{name}-{number}" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    return list(map(str, paths))


def spread(rng, items):
    parts = [{} for _ in range(rng.choice((1, 2, 3, 10)))]
    for key, value in items.items():
        rng.choice(parts)[key] = value
    return parts


def sorted_table(parts, folder, memory, against=None, min_count=1, top=None, **measures):
    """Sort each part, and return the merge of the whole runs."""

    def sums(totals):
        return [sum(column) for column in zip(*totals, strict=True)]

    if against:
        for name, paths in (("totals", parts), ("other_totals", against)):
            measures[name] = sums(add_up(path, measures["by_size"], id) for path in paths)
    segments, totals = [], []
    for number, part in enumerate(parts):
        with open(path := f"{part}.sorted", "wb") as file:
            runs, part_totals = sort_part(
                *(part, file, folder, memory),
                against=against and against[number],
                block_rows=50,
                report=id,
                min_count=min_count,
                top=top,
                **measures,
            )
        segments += [(path, offsets[0], offsets[-1]) for _, _, offsets in runs]
        totals.append(part_totals)
    return Table(segments or [(path, 0, 0)], memory, **{"totals": sums(totals)} | measures)


def rows_of(table, size=1000):
    rows = []
    while batch := table.read(size):
        assert len(batch) <= size
        rows += map(batch.row, range(len(batch)))
    return rows


def total_of(counts, by_size):
    def size(word):
        return min(word.count(" "), 7) * by_size

    totals = Counter()
    for word, count in counts.items():
        totals[size(word)] += count
    return lambda word: totals[size(word)]


def expected_rows(counts, by_size, min_count, top):
    total = total_of(counts, by_size)
    ranked = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))
    return [(w, n, n % 7, n * 1e6 / total(w)) for w, n in ranked if n >= min_count][:top]


def random_settings(rng):
    return {
        "by_size": rng.random() < 0.5,
        "min_count": rng.choice((1, 1, 3)),
        "top": rng.choice((None, None, 1, 30, 700)),
    }


@pytest.mark.parametrize("memory", [2000, 50_000, 1 << 30])
@pytest.mark.parametrize("seed", SEEDS)
def test_table_equals_sorted_counts(tmp_path, seed, memory):
    rng = random.Random(seed)
    counts, settings = random_counts(rng, rng.choice((0, 20, 4000, 4000))), random_settings(rng)
    parts = write_parts(tmp_path, "part", [*map(lines, spread(rng, counts))])
    table = sorted_table(parts, str(tmp_path), memory, **settings)
    rows = rows_of(table, rng.choice((1, 1000)))
    assert rows[: settings["top"]] == expected_rows(counts, **settings)
    assert len(rows) <= len(parts) * (settings["top"] or len(counts))
    assert not list(tmp_path.glob("run-*"))


@pytest.mark.parametrize("memory", [2000, 1 << 30])
@pytest.mark.parametrize("seed", SEEDS)
def test_groups_are_sorted_separately(tmp_path, seed, memory):
    rng = random.Random(seed)
    names, settings = ["", *random_counts(rng, 12)], random_settings(rng)
    groups = {name: random_counts(rng, rng.choice((0, 1, 40, 1500))) for name in names}
    texts = [
        "".join(f"\t{name}\n{lines(part[name])}" for name in sorted(part))
        for part in spread(rng, groups)
    ]
    parts = write_parts(tmp_path, "part", texts)
    table = sorted_table(parts, str(tmp_path), memory, has_groups=True, **settings)
    assert rows_of(table, rng.choice((7, 1000))) == [
        (name, *row) for name in sorted(groups) for row in expected_rows(groups[name], **settings)
    ]


@pytest.mark.parametrize("memory", [2000, 1 << 30])
@pytest.mark.parametrize("seed", SEEDS)
def test_comparison_joins_words_and_sorts_by_keyness(tmp_path, seed, memory):
    rng = random.Random(seed)
    own, other = ({w: n % 500 + 1 for w, n in random_counts(rng, 900).items()} for _ in "ab")
    by_size = bool(seed % 2)
    words = spread(rng, own | other)
    parts, others = (
        write_parts(tmp_path, name, [lines({w: n[w] for w in part if w in n}) for part in words])
        for name, n in (("own", own), ("other", other))
    )
    rows = rows_of(
        sorted_table(parts, str(tmp_path), memory, against=others, by_size=by_size, min_count=4)
    )

    pairs = {word: (own.get(word, 0), other.get(word, 0)) for word in own | other}
    assert sorted(row[:3] for row in rows) == sorted(
        (w, *n) for w, n in pairs.items() if sum(n) > 3
    )
    assert rows == sorted(rows, key=lambda row: (-abs(row[5]), row[0]))
    totals = total_of(own, by_size), total_of(other, by_size)
    for word, a, b, *figures in rows:
        c, d = (total(word) for total in totals)
        if c and d:
            g2 = 2 * sum(
                n * math.log(n / (N * (a + b) / (c + d))) for n, N in ((a, c), (b, d)) if n
            )
            missing = 0.5 / max(c, d)
            ratio = math.log2((a / c or missing) / (b / d or missing))
            wanted = [a * 1e6 / c, b * 1e6 / d, math.copysign(g2, a * d - b * c), ratio]
            assert figures == pytest.approx(wanted, abs=1e-9)
        else:
            assert figures[2] == 0
        difference = figures[0] - figures[1]
        assert (figures[3] > 0, figures[3] < 0) == (difference > 0, difference < 0)


def test_rows_beyond_memory_are_on_disk(tmp_path):
    counts = {f"w{number}": 1 + number % 9 for number in range(20_000)}
    sizes = {}

    def report(rows):
        sizes.update((path, path.stat().st_size) for path in tmp_path.glob("run-*"))

    [part] = write_parts(tmp_path, "part", [lines(counts)])
    sort_part(part, io.BytesIO(), str(tmp_path), 100_000, block_rows=50, report=report)
    assert sum(sizes.values()) == len(lines({w: n for w, n in counts.items() if n > 1}))
    assert max(sizes.values()) < 100_000


def test_exception_of_report_ends_the_sort(tmp_path):
    [part] = write_parts(tmp_path, "part", [lines({f"w{number}": 2 for number in range(40_000)})])
    file = io.BytesIO()
    with pytest.raises(ZeroDivisionError):
        sort_part(part, file, str(tmp_path), 1 << 30, block_rows=50, report=lambda rows: 1 / 0)
    assert not file.tell()


def test_file_that_ends_before_its_segment_is_refused(tmp_path):
    [run] = write_parts(tmp_path, "run", ["a 1 1\n"])
    with pytest.raises(OSError, match="not a file of counted words"):
        rows_of(Table([(run, 0, 12)], 1 << 20))


def test_fractions_have_the_text_of_python(tmp_path):
    rng = random.Random(first_seed())
    counts = [factor * 10**power for power in range(11) for factor in (1, 125, 999_999_995)]
    counts += [rng.randrange(1, 10 ** rng.randint(1, 12)) for _ in range(2000)]
    text = "".join(f"w {count} {rng.choice((0, count, *counts[:9]))}\n" for count in counts)
    [run] = write_parts(tmp_path, "run", [text])
    for total in (1, 7, 10**6, 10**13, 10**19):
        totals = {"totals": [total] * 8, "other_totals": [10**12] * 8}
        batch = Table([(run, 0, len(text))], 1 << 20, **totals).read(len(counts))
        written = LineWriter([b"", *[b","] * 6, b"\n"]).text(batch).decode().splitlines()
        assert [line.split(",")[3:] for line in written] == [
            [f"{value:.8}" for value in batch.row(at)[3:]] for at in range(len(counts))
        ]


def test_words_longer_than_a_batch_are_whole(tmp_path):
    counts = {"x" * (5 << 20) + end: count for end, count in (("a", 1), ("b", 2), ("", 1))}
    table = sorted_table(write_parts(tmp_path, "part", [lines(counts)]), str(tmp_path), 1 << 20)
    assert rows_of(table) == expected_rows(counts, False, 1, None)


@pytest.mark.parametrize("text", ["a 1 1", "a 1\n", "a 1 x\n", " 1 1\n", "\n", "a  1\n", "\tg\n"])
def test_malformed_part_is_refused(tmp_path, text):
    with pytest.raises(OSError, match=r"not a file of counted words.*part-0"):
        rows_of(sorted_table(write_parts(tmp_path, "part", [text]), str(tmp_path), 1 << 20))


@pytest.mark.parametrize("seed", SEEDS[:4])
def test_lines_are_read_back_as_csv_and_json(tmp_path, seed):
    rng = random.Random(seed)
    names = sorted(["", *random_counts(rng, 9)])
    text = "".join(f"\t{name}\n{lines(random_counts(rng, 200))}" for name in names)
    table = sorted_table(
        write_parts(tmp_path, "part", [text]), str(tmp_path), 1 << 20, has_groups=True
    )
    batch = table.read(10_000)
    rows = [[*row[:4], float(f"{row[4]:.8}")] for row in map(batch.row, range(len(batch)))]

    as_json = LineWriter([b"[", *[b","] * 4, b"]\n"], is_json=True).text(batch)
    assert [json.loads(line) for line in as_json.splitlines()] == rows
    expected = io.StringIO()
    csv.writer(expected, lineterminator="\n").writerows([*row[:4], f"{row[4]:.8}"] for row in rows)
    assert LineWriter([b"", *[b","] * 4, b"\n"], quoted=b",").text(batch).decode() == (
        expected.getvalue()
    )
