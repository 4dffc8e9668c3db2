"""Jobs that pass rows on, and functions to run them, for the tests of Parquet."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

from support import import_or_skip

from engine.mapreduce import Job
from engine.mapreduce.client import Request, run


class Rows(Job):
    """Writes its records unchanged. In this process, `seen` has what `map` has got."""

    records = "auto"
    seen: ClassVar[list] = []

    def map(self, document, row):
        self.seen.append(row)
        yield len(self.seen), row

    def reduce(self, key, rows):
        for row in rows:
            yield None, row


def run_rows(*inputs, form="pairs", reducers=1, base=Rows, **attributes) -> list:
    """Run `Rows` with these attributes in this process, to `out`; return what `map` has got."""
    job, names = type("Rows", (base,), {"seen": [], **attributes}), tuple(map(str, inputs))
    fields = {"on": "inline", "force": True, "output_format": form, "reducers": reducers}
    run(Request(f"{__name__}:Rows", names, "out", job=job, **fields))
    return job.seen


def save_table(name: str, columns, **options) -> str:
    """Write a table, or a dict of its columns, as a Parquet file."""
    pyarrow = import_or_skip("pyarrow", "parquet")
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    table = pyarrow.table(columns) if isinstance(columns, dict) else columns
    import_or_skip("pyarrow.parquet", "parquet").write_table(table, name, **options)
    return name


def output_table(order: str = "n"):
    """Return the Parquet files in `out` as one table, sorted by a column; they have one schema."""
    pyarrow = import_or_skip("pyarrow", "parquet")
    parquet = import_or_skip("pyarrow.parquet", "parquet")
    files = [parquet.ParquetFile(path).read() for path in Path("out").glob("mr-out-*")]
    table = pyarrow.concat_tables(files)
    return table.take(import_or_skip("pyarrow.compute", "parquet").sort_indices(table[order]))
