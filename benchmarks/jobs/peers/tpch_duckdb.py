"""DuckDB: query 1 of TPC-H. Arguments: WORKERS OUTPUT INPUT."""

import sys

import duckdb

QUERY = """COPY (
    SELECT l_returnflag, l_linestatus, sum(l_quantity), sum(l_extendedprice),
        sum(l_extendedprice * (1 - l_discount)),
        sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)),
        printf('%.6f', avg(l_quantity)), printf('%.6f', avg(l_extendedprice)),
        printf('%.6f', avg(l_discount)), count(*)
    FROM read_parquet({1}) WHERE l_shipdate <= DATE '1998-09-02' GROUP BY 1, 2 ORDER BY 1, 2
) TO {0} (HEADER false, DELIMITER ' ')"""


def main(workers: str, *paths: str) -> None:
    texts = ("'" + path.replace("'", "''") + "'" for path in paths)  # parameters would import NumPy
    with duckdb.connect(config={"threads": int(workers)}) as connection:
        connection.execute(QUERY.format(*texts))


if __name__ == "__main__":
    main(*sys.argv[1:])
