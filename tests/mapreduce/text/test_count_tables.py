"""Other programs read the tables of `engine count` as the manual says, in every format."""

import json
from pathlib import Path

import pytest
from in_process import InProcess
from support import import_or_skip

from engine import mapreduce

pq = import_or_skip("pyarrow.parquet", "parquet")

ODD = ["'tis", '"', '"a"', "#1", "1,000", "1914", "NA", "NaN", "a\\b", "don't", "null", "ü"]
COMMON = [f"w{number:05}" for number in range(25_000)]
"""More rows than readers look at to guess the dialect; they come first in the table."""
TOTAL = 2 * len(COMMON) + len(ODD)
ROWS = [(word, 2, 1) for word in COMMON] + [(word, 1, 1) for word in sorted(ODD)]


@pytest.fixture
def count(capsys, monkeypatch):
    """The table has many pieces, of which a reader might take only the first."""
    monkeypatch.setattr("engine.mapreduce.counting.sorted_table.PIECE_ROWS", 1500)
    Path("a.txt").write_text(" ".join(ODD + COMMON * 2))
    return InProcess(capsys, "count", "a.txt", "--word-pattern", r"\S+")


def check(rows):
    assert [tuple(row[:3]) for row in rows] == ROWS
    assert [row[3] for row in rows[-20:]] == pytest.approx(
        [n * 1e6 / TOTAL for _, n, _ in ROWS[-20:]]
    )


@pytest.mark.parametrize("name", ["f.csv", "f.csv.gz", "f.csv.zst", "f.jsonl", "f.parquet"])
def test_duckdb_reads_the_table_without_settings(count, name):
    duckdb = import_or_skip("duckdb", "test-extras")
    assert count("--out", name).code == 0
    with duckdb.connect() as database:
        check(database.sql(f"from '{name}'").fetchall())


@pytest.mark.parametrize(
    "name", ["f.csv", "f.tsv.gz", "f.csv.bz2", "f.csv.xz", "f.jsonl", "f.parquet"]
)
def test_pandas_reads_the_table(count, name):
    pandas = import_or_skip("pandas", "test-extras")
    assert count("--out", name).code == 0
    if "sv" in name:
        frame = pandas.read_csv(name, keep_default_na=False, sep="\t" if "tsv" in name else ",")
    else:
        frame = pandas.read_json(name, lines=True) if "json" in name else pandas.read_parquet(name)
    check(list(frame.itertuples(index=False)))


@pytest.mark.parametrize("name", ["f.csv.gz", "f.csv.zst", "f.parquet"])
def test_polars_and_arrow_read_the_table(count, name):
    polars = import_or_skip("polars", "test-extras")
    assert count("--out", name).code == 0
    if "csv" in name:
        frame, table = (
            polars.read_csv(name),
            import_or_skip("pyarrow.csv", "parquet").read_csv(name),
        )
    else:
        frame, table = polars.read_parquet(name), pq.read_table(name)
    check(frame.rows())
    check(polars.from_arrow(table).rows())


@pytest.mark.parametrize("options", [{}, {"by": "document"}, {"against": "texts/0.txt"}])
def test_arrow_table_equals_the_parquet_file_and_the_rows(capsys, monkeypatch, options):
    monkeypatch.setattr("engine.mapreduce.counting.sorted_table.PIECE_ROWS", 7)
    Path("texts").mkdir()
    for number in range(5):
        Path(f"texts/{number}.txt").write_text(" ".join(f"é{n % (number + 3)}" for n in range(40)))
    flags = [f"--{name}={value}" for name, value in options.items()]
    count = InProcess(capsys, "count", "texts", *flags)
    monkeypatch.setattr("engine.mapreduce.counting.sorted_table.BLOCK_ROWS_MIN", 1)
    count("--out", "f.parquet", "--reducers", 1)
    count("--out", "g.parquet", "--reducers", 7, "--memory", 1)
    assert Path("f.parquet").read_bytes() == Path("g.parquet").read_bytes()

    table = mapreduce.count("texts", arrow=True, on="inline", **options)
    table.validate(full=True)
    assert table.equals(pq.read_table("f.parquet"))
    assert table.to_pylist() == json.loads(count("--top", "all", "--json").out)["top"]


def test_parquet_without_rows_has_the_columns(count):
    assert "no rows" in count("--min-count", 3, "--out", "f.parquet").out
    assert pq.read_table("f.parquet").shape == (0, 4)
