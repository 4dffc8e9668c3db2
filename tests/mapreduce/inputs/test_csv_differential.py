"""Random tables in random dialects: jobs get what the `csv` module reads, however files are cut."""

from __future__ import annotations

import csv
import io
from random import Random

import pytest
from mapreduce import corpora
from mapreduce.corpora import PythonCount, compress, run_inline, tar_of, write
from mapreduce.input_jobs import Rows
from support import ci_or_full

from engine.mapreduce.inputs.records import csv_syntax

PIECES = ["one", "two", "été", "𐐀", "12", " ", *",;\t|:", *"\"\"''\\^#", "\n", "\r\n", "\n#"]
SEEDS = range(ci_or_full(16, 2000))


def random_dialect(rng: Random) -> dict:
    """Return arguments for `csv.writer` and `csv.reader`."""
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONE])
    is_quoted = quoting != csv.QUOTE_NONE
    escape = rng.choice([None, None, "\\", "\\", "^"])
    return {
        "delimiter": rng.choice(",,;\t\t|:"),
        "quoting": quoting,
        "quotechar": rng.choice('""\'') if is_quoted else None,
        "escapechar": escape,
        "doublequote": not escape or rng.random() < 0.3,
    }


def random_file(rng: Random) -> tuple[str, dict[str, str], list[dict[str, str]]]:
    """Return the text of a file, the options that it needs, and its rows."""
    dialect, comment = random_dialect(rng), rng.choice(["", "", "#", "#:"])
    names = ["text", *(f"c{number}" for number in range(rng.randint(1, 4)))]
    rng.shuffle(names)
    pieces = rng.sample(PIECES, rng.randint(3, len(PIECES)))
    if not dialect["quotechar"] and not dialect["escapechar"]:
        pieces = [one for one in pieces if one != dialect["delimiter"] and "\n" not in one]
    newline, has_header = rng.choice(["\n", "\r\n"]), rng.random() < 0.7

    def line_of(fields: list[str]) -> str:
        file = io.StringIO()
        csv.writer(file, **dialect).writerow(fields)
        return file.getvalue().removesuffix("\r\n") + newline

    def field() -> str:
        return "".join(rng.choices(["x", *pieces], k=rng.choice([0, 1, 3, 10, 40])))

    def remark() -> str:
        return field().replace("\r", "").replace("\n", "") + newline

    lines = [line_of([field() for _ in names]) for _ in range(rng.randint(1, 80))]
    lines = [line for line in lines if not (comment and line.startswith(comment))]
    rows = csv.DictReader(io.StringIO("".join(lines), newline=""), names, **dialect)
    expected = [row for row in rows if any(row.values())]
    lines = [line_of(names)] * has_header + lines
    for _ in range(rng.randint(1, 20) if comment else 0):
        lines.insert(rng.randint(0, len(lines)), comment + remark())
    titles = [f"Title {remark()}" for _ in range(rng.choice([0, 0, 1, 3]))]
    is_detected = has_header and dialect["delimiter"] != ":" and rng.random() < 0.5
    is_usual = dialect["quotechar"] == '"' and rng.random() < 0.7
    options = {
        "csv-delimiter": None if is_detected else dialect["delimiter"],
        "csv-quote": None if is_usual else dialect["quotechar"] or "none",
        "csv-escape": dialect["escapechar"],
        "csv-skip-lines": len(titles) or None,
        "csv-comment": comment or None,
        "csv-columns": None if has_header else ",".join(names),
    }
    text = "\ufeff" * (rng.random() < 0.2) + "".join(titles + lines)
    return text, options, expected


@pytest.mark.parametrize("seed", SEEDS)
def test_jobs_get_the_rows_of_the_csv_module(seed, monkeypatch):
    rng = Random(seed)
    text, options, expected = random_file(rng)
    corpora.cut_small(monkeypatch, rng)
    monkeypatch.setattr(csv_syntax, "_WINDOW_BYTES", rng.randint(1, 200))
    data = text.encode()
    packed = {"a.csv.gz": compress(data, "gz"), "a.tar": tar_of([("a.csv", data)]), "a.csv": data}
    name = rng.choice([*packed, "a.csv", "a.csv"])
    write(name, packed[name])
    assert [row for _, row in run_inline(Rows, name, options=options)] == expected
    job = rng.choice(["wordcount", "wordcount", PythonCount])
    counted = corpora.counts(name, job=job, field="text", **options)
    assert counted == corpora.count_ngrams([row["text"] for row in expected])
