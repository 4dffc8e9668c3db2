"""pyarrow: converts CSV, or filters Parquet. Arguments: WAY WORKERS OUTPUT INPUT.

`whole` reads one table with all threads, and writes it. With `threads`, each thread streams its
share of the input into a file of its own; it assumes that no CSV field has a line break.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
from pyarrow import compute, csv, parquet

way, workers, out, path = sys.argv[1], int(sys.argv[2]), *sys.argv[3:]
MONEY = ["l_quantity", "l_extendedprice", "l_discount", "l_tax"]
TYPES = dict.fromkeys(MONEY, pa.decimal128(15, 2)) | {"l_linenumber": pa.int32()}
CONVERT = csv.ConvertOptions(column_types=TYPES)


def early(table):
    return table.filter(compute.less(table["l_shipdate"], table["l_commitdate"]))


def converted(share):
    with open(path, "rb") as file:
        names = file.readline().decode().strip().replace('"', "").split(",")
        places = (os.path.getsize(path) * number // workers for number in (share, share + 1))
        start, end = (file.seek(place) + len(file.readline()) for place in places)
    options = csv.ReadOptions(use_threads=False, block_size=8 << 20, column_names=names)
    return csv.open_csv(pa.memory_map(path).read_buffer()[start:end], options, None, CONVERT)


def filtered(share):
    file = parquet.ParquetFile(path)
    groups = range(*(file.num_row_groups * number // workers for number in (share, share + 1)))
    return (early(file.read_row_group(group, use_threads=False)) for group in groups)


def write_share(share):
    tables = converted(share) if path.endswith(".csv") else filtered(share)
    if (first := next(tables, None)) is not None:
        with parquet.ParquetWriter(f"{out}/{share}.parquet", first.schema) as writer:
            writer.write(first)
            for table in tables:
                writer.write(table)


os.mkdir(out)
pa.set_cpu_count(workers)
if way == "threads":
    with ThreadPoolExecutor(workers) as pool:
        list(pool.map(write_share, range(workers)))
elif path.endswith(".csv"):
    parquet.write_table(csv.read_csv(path, convert_options=CONVERT), f"{out}/0.parquet")
else:
    parquet.write_table(early(parquet.ParquetFile(path).read()), f"{out}/0.parquet")
