"""Polars, streaming: a column of words, n-grams from shifted copies of it, one group-by.

Usage: ngrams_polars.py SIZE WORKERS OUTPUT INPUT...

The output is not sorted. Replacing punctuation and splitting at spaces is faster than extracting
the words with a regular expression, and categories are grouped faster than strings. A null stands
for a blank line or the end of a file.
"""

import os
import sys


def main(size: str, workers: str, output: str, *inputs: str) -> None:
    os.environ["POLARS_MAX_THREADS"] = workers  # read when the library is imported
    import polars

    schema = {"line": polars.String}
    frames = []
    for path in inputs:
        lines = polars.scan_csv(
            path,
            has_header=False,
            separator="\x01",
            quote_char=None,
            schema=schema,
            encoding="utf8-lossy",
            raise_if_empty=False,
        )
        frames += [lines, polars.LazyFrame({"line": [None]}, schema=schema)]
    line, word = polars.col("line"), polars.col("word")
    text = polars.when(line.str.contains(r"[^ \t\r\f\v]")).then(line)
    pieces = text.str.replace_all(r"[^\p{L} ]+", " ").str.split(" ").explode().alias("word")
    words = polars.concat(frames).select(pieces).filter(word.ne_missing(""))
    ngrams = words.cast(polars.Categorical).select(
        word.shift(back).alias(str(back)) for back in reversed(range(int(size)))
    )
    counts = ngrams.drop_nulls().group_by(polars.all()).len()
    counts.sink_csv(
        output, include_header=False, quote_style="never", separator=" ", maintain_order=False
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
