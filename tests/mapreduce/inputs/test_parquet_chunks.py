"""The reader of Parquet's decimals and texts against pyarrow's, for intact and damaged files."""

import random
from decimal import Decimal
from functools import partial
from pathlib import Path

import pytest
from support import ci_or_full, import_or_skip

pa, parquet = (import_or_skip(name, "parquet") for name in ("pyarrow", "pyarrow.parquet"))
reader = import_or_skip("engine.mapreduce.inputs.records.parquet_chunks", "parquet")

ROWS = 2048


def random_table(rng, digits):
    pool = [rng.randrange(1 - 10**digits, 10**digits) for _ in range(rng.choice([1, 5, 900]))]
    numbers = [Decimal(f"{n}E-1") for n in [pool[0]] * 100 + rng.choices(pool, k=ROWS - 100)]
    kind = pa.decimal128(digits, 1)
    fields = [("gap", kind), pa.field("full", kind, rng.random() < 0.5), ("n", pa.int64())]
    table = pa.table([[*numbers[1:], None], numbers, range(ROWS)], schema=pa.schema(fields))
    for name, size in (("short", 15), ("long", 16)):
        table = table.append_column(name, [rng.choices(["", "é", "x" * size], k=ROWS)])
    return table


def read(columns=None):
    file = parquet.ParquetFile("a.parquet", page_checksum_verification=True)
    return pa.Table.from_batches(reader.read_group(file, "a.parquet", 0, columns, 700))


def check_file(has_dictionary=True):
    file = parquet.ParquetFile("a.parquet")
    found = reader._read_columns(file, "a.parquet", 0, file.schema_arrow)
    assert list(found) == ["full", "short"][: 1 + has_dictionary]
    for columns in (None, ["full"], ["n", "full"], ["full", "missing"]):
        assert read(columns) == pa.Table.from_batches(file.iter_batches(columns=columns))


def test_all_widths_and_encodings():
    for digits in range(1, 39):
        rng = random.Random(digits)
        choices = {
            "compression": ["none", "snappy", "zstd"],
            "data_page_version": ["1.0", "2.0"],
            "use_dictionary": [True, True, False],
            "dictionary_pagesize_limit": [100, None],
            "data_page_size": [100, None],
            "write_page_checksum": [True, False],
        }
        options = {name: rng.choice(values) for name, values in choices.items()}
        parquet.write_table(random_table(rng, digits), "a.parquet", **options)
        check_file(options["use_dictionary"])


@pytest.mark.parametrize("digits", [4, 15, 30])
def test_files_of_duckdb(digits):
    with import_or_skip("duckdb", "test-extras").connect() as connection:
        connection.from_arrow(random_table(random.Random(digits), digits)).to_parquet("a.parquet")
    check_file()


@pytest.mark.parametrize("has_checksums", [True, False])
@pytest.mark.parametrize("name", ["full", "short"])
def test_damaged_page_is_harmless_or_read_as_pyarrow_reads_it(name, has_checksums):
    def outcome(function):
        try:
            return function()[name]
        except OSError, ValueError, NotImplementedError:
            return None

    rng, path = random.Random(0), Path("a.parquet")
    options = {"write_page_checksum": has_checksums, "write_statistics": False}
    parquet.write_table(random_table(rng, 15).select([name]), path, compression="none", **options)
    data, intact = path.read_bytes(), outcome(read)
    for _ in range(ci_or_full(150, 10_000)):
        at = rng.randrange(4, 130)
        path.write_bytes(data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :])
        batches = parquet.ParquetFile(path, page_checksum_verification=True).iter_batches(700)
        assert outcome(read) in (intact, outcome(partial(pa.Table.from_batches, batches))), at
