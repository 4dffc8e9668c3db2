"""Random tables in CSV and JSON-lines outputs, as the modules `csv` and `json` read them."""

import base64
import csv
import gzip
import io
import json
import math
import random
import re
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from mapreduce.output_jobs import emitting, run
from support import ci_or_full

from engine.mapreduce.outputs.output_committer import read_manifest
from engine.mapreduce.outputs.output_reader import read_output

PIECES = [*",;\"'\\\n\r\t =+-@#&07.e\0\x1a\x85\xc1\u2028\ufeffé😀", "\r\n", "word", "null", "TRUE"]


def random_text(rng):
    return "".join(rng.choices(PIECES, k=rng.choice([0, 1, 1, 2, 3, 5, 200])))


def random_value(rng, depth=0):
    """Return a value, and the value that `json` must read for it."""
    kind = rng.randrange(11 if depth < 2 else 9)
    if kind < 6:
        numbers = [rng.getrandbits(rng.choice([3, 53, 64, 90])) * rng.choice([1, -1])]
        numbers += [math.ldexp(rng.uniform(-1, 1), rng.randint(-1070, 1020)), -0.0]
        value = random_text(rng) if kind < 3 else rng.choice([*numbers * 2, None, True, False])
        return value, value
    if kind == 6:
        data = rng.randbytes(rng.randrange(5))
        return data, base64.b64encode(data).decode()
    if kind == 7:
        day = date.min + timedelta(rng.randrange(date.max.toordinal()))
        return rng.choice([(day, day.isoformat()), (math.nan, "NaN"), (-math.inf, "-Infinity")])
    if kind == 8:
        number = Decimal(f"{rng.randint(-(10**30), 10**30)}E{rng.randint(-40, 5)}")
        return number, str(number)
    items = {random_text(rng): random_value(rng, depth + 1) for _ in range(rng.randrange(3))}
    sides = [{name: item[side] for name, item in items.items()} for side in (0, 1)]
    return tuple(sides) if kind == 9 else tuple(list(side.values()) for side in sides)


def as_cell(plain):
    if plain is None or isinstance(plain, str):
        return plain or ""
    return json.dumps(plain, ensure_ascii=False, separators=(",", ":"))


def texts_of(folder):
    for entry in read_manifest(folder)["files"]:
        data = Path(folder, entry["name"]).read_bytes()
        yield (gzip.decompress(data) if entry["name"].endswith(".gz") else data).decode()


def read_csv(text):
    return csv.DictReader(io.StringIO(text, newline=""), strict=True)


def shown_in_spreadsheet(cell):
    """Return the text of a cell, which must be no other formula than strings joined by `&`."""
    if cell.startswith("="):
        (strings,) = csv.reader([cell[1:]], delimiter="&", strict=True)
        assert cell == "=" + "&".join('"' + one.replace('"', '""') + '"' for one in strings)
        return "".join(strings)
    assert not looks_like_formula(cell)
    return cell.removeprefix("'")


def looks_like_formula(cell):
    cell = cell.strip(" \t\r\n")
    is_number = re.fullmatch(r"[-+](\d+|\d*\.\d+)([eE][-+]?\d+)?", cell)
    return len(cell) > 1 and cell[0] in "=+-@" and not is_number


@pytest.mark.parametrize("seed", range(ci_or_full(15, 1500)))
def test_outputs_hold_the_table(seed):
    Path("in.txt").write_text("one line\n")
    rng = random.Random(seed)
    names = list(dict.fromkeys(random_text(rng) or "a" for _ in range(rng.randint(1, 5))))
    records = [
        {name: random_value(rng) for name in rng.sample(names, rng.randint(1, len(names)))}
        for _ in range(rng.choice([1, 2, 20]))
    ]
    declared = rng.random() < 0.5
    if declared:  # the key has no column, and must not fill one
        records[-1].setdefault(names[0], (1, 1))
    else:
        names = list(dict.fromkeys(name for record in records for name in record))
    key = "the key" if declared else None
    pairs = [(key, {name: value for name, (value, _) in one.items()}) for one in records]
    plain = [{name: value for name, (_, value) in one.items()} for one in records]
    job = emitting(pairs, names if declared else ())
    fields = {"reducers": rng.choice([1, 2, 5]), "compress": rng.choice(["", "gzip"])}
    fields["manifest"] = rng.choice(["", "hidden", "beside"])

    run(job, "jsonl", "jsonl", **fields)
    found = [json.loads(line) for text in texts_of("jsonl") for line in text.split("\n")[:-1]]
    expected = [dict.fromkeys(names) | row for row in plain] if declared else plain
    assert repr(found) == repr(expected) == repr(list(read_output("jsonl")))

    assert not run(job, "csv", "csv", **fields).warnings
    cells = [{name: as_cell(row.get(name)) for name in names} for row in plain]
    assert all(read_csv(text).fieldnames == names for text in texts_of("csv"))
    assert [row for text in texts_of("csv") for row in read_csv(text)] == cells
    assert list(read_output("csv")) == cells

    run(job, "csv", "sheet", spreadsheet=True, **fields)
    rows = [row for text in texts_of("sheet") for row in read_csv(text[1:])]
    shown = [dict(map(shown_in_spreadsheet, item) for item in row.items()) for row in rows]
    assert shown == cells == list(read_output("sheet"))
