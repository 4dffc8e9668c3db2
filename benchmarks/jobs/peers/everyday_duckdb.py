"""DuckDB: the everyday jobs as one query each. Arguments: JOB WORKERS OUTPUT INPUT."""

import sys

import duckdb

LINES = """read_csv($input, columns = {line: 'VARCHAR'}, delim = chr(1), quote = '', escape = '',
    header = false, auto_detect = false)"""
WORDS = f"(SELECT regexp_extract_all(line, '\\pL+') AS words FROM {LINES})"
BIGRAMS = "list_transform(range(1, len(words)), lambda i: words[i] || ' ' || words[i + 1])"
COUNTS = f"SELECT k, count(*) FROM (SELECT unnest(words) AS k FROM {WORDS}) GROUP BY k"
QUERIES = {
    "words": COUNTS,
    "regex": COUNTS.replace(r"\pL", "[A-Za-z]"),
    "bigrams": f"SELECT k, count(*) FROM (SELECT unnest({BIGRAMS}) AS k FROM {WORDS}) GROUP BY k",
    "cities": "SELECT city, sum(amount) FROM read_csv($input) GROUP BY city",
}


def main(job: str, workers: str, output: str, path: str) -> None:
    query = f"COPY ({QUERIES[job]}) TO $output (HEADER false, QUOTE '', DELIMITER ' ')"
    for name, text in (("$input", path), ("$output", output)):  # parameters would import NumPy
        query = query.replace(name, "'" + text.replace("'", "''") + "'")
    with duckdb.connect(config={"threads": int(workers)}) as connection:
        connection.execute(query)


if __name__ == "__main__":
    main(*sys.argv[1:])
