"""Workloads of the kernels that read and generate inputs."""

from __future__ import annotations

import bz2
import csv
import io
import json
import tarfile
from array import array
from collections.abc import Callable
from functools import cache, partial
from itertools import accumulate
from pathlib import Path
from typing import Any

from engine.kernels import (
    data_text,
    fields,
    html_tags,
    lines,
    parquet_pages,
    small_files,
    tar_headers,
)
from engine.kernels.bzip2_bits import find_magic
from engine.kernels.wikitext import strip_markup
from kernels.common import (
    Run,
    generate,
    repeat,
    text,
    text_lines,
    text_words,
    workload,
)


@workload("text_generator.fill")
def fill() -> Run:
    return partial(generate, "latin", 2)


@workload("lines.count", lines.count_lines, 150)
@workload("lines.is_utf8", lines.is_utf8, 40)
@workload("lines.select", lines.LineFilter([b"tea"], False).select, 15)
@workload(
    "lines.select_many", lines.LineFilter([b"t%cs" % c for c in range(97, 123)], True).select, 5
)
def scan_lines(function: Callable[[bytes], Any], times: int) -> Run:
    return repeat(times, function, text())


@cache
def json_data() -> bytes:
    rows = [{"id": i, "tags": ["a", 1.5], "text": one} for i, one in enumerate(text_lines()[:2000])]
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


@cache
def csv_data() -> bytes:
    file = io.StringIO()
    csv.writer(file).writerows((i, line, i / 4) for i, line in enumerate(text_lines()[:2000]))
    return file.getvalue().encode()


@workload("fields.json_field", 15, fields.json_field, json_data, ("text",), b"\n")
@workload("fields.json_lines", 15, fields.json_lines, json_data, False, True)
@workload("fields.csv_field", 25, fields.csv_field, csv_data, 1, 3, b",", b"\n", b"text")
@workload("data_text.json_strings", 15, data_text.json_strings, json_data)
@workload("data_text.csv_cells", 25, data_text.csv_cells, csv_data, ord(","), True)
@workload("fields.csv_rows", 5, fields.csv_rows, csv_data, ("id", "text", "price"), b",")
def parse(times: int, function: Callable[..., Any], data: Run, *arguments: Any) -> Run:
    return repeat(times, function, data(), *arguments)


@cache
def arrow_texts() -> tuple[array[int], bytes]:
    items = [word.encode() for word in text_words()]
    return array("i", accumulate(map(len, items), initial=0)), b"".join(items)


@workload("fields.arrow")
def arrow() -> Run:
    offsets, data = arrow_texts()

    def run() -> Any:
        part = fields.arrow_field(offsets, False, data, None, 0, 4000, b"\n")
        joined = fields.join_fields([(part, None)] * 2, 4000, b"\n")
        return fields.field_strings(joined, b"\n"), fields.arrow_strings(
            offsets, False, data, 0, 4000
        )

    return repeat(4, run)


@workload("html_tags.rewrite")
@cache
def rewrite() -> Run:
    rules = dict.fromkeys(("a", "span", "i", "b", "em"), html_tags.REMOVE) | {"br": html_tags.LINE}
    page = "".join(
        f'<p>{line}<a href="/x">a <b>link</b></a><br></p>' for line in text_lines()[:500]
    )
    return repeat(40, html_tags.TagRewriter(rules).rewrite, page.encode())


@workload("wikitext.strip_markup")
@cache
def strip_wikitext() -> Run:
    markup = "[[a|link]]<ref>{{cite|url=https://example.org}}</ref> {{b|''c''}}&nbsp;\n"
    return repeat(40, strip_markup, markup.join(text_lines()[:500]).encode())


@workload("parquet_pages.numbers", False)
@workload("parquet_pages.indexes", True)
def decode_page(has_dictionary: bool) -> Run:
    out, data = memoryview(bytearray(16 * 20_160)), memoryview(text())
    if has_dictionary:
        page = memoryview(b"\x06" + (b"\x7f" + data[:378]) * 40)  # runs of 504 indexes of 6 bits
        decode = repeat(100, parquet_pages.decode_indexes, page, data[:1024], out)
    else:
        decode = repeat(60, parquet_pages.decode_numbers, data[: 8 * 20_160], 8, False, out)

    def run() -> Any:
        decode()
        return out

    return run


@workload("parquet_pages.texts")
@cache
def decode_texts() -> Run:
    items = [word.encode()[:15] for word in text_words()[:20_000]]
    page = memoryview(b"".join(len(item).to_bytes(4, "little") + item for item in items))
    out, offsets = memoryview(bytearray(16 * 20_000)), memoryview(array("I", [0]) * 20_001)

    def run() -> Any:
        parquet_pages.decode_texts(page, out)
        return parquet_pages.join_texts(out, offsets)

    return repeat(15, run)


@workload("small_files.read")
@cache
def read_small() -> Run:
    Path("small").write_bytes(text()[:2000])
    return repeat(
        500, lambda: small_files.read_unchanged("small", *small_files.status_of("small")[2])
    )


@workload("bzip2_bits.find_magic")
@cache
def find_end_of_block() -> Run:
    after_first_magic = 8 * 10
    return repeat(100, find_magic, bz2.compress(text()[:800_000]), after_first_magic)


@workload("tar_headers.entries")
@cache
def tar_entries() -> Run:
    data = b"".join(tarfile.TarInfo(f"texts/{word}.txt").tobuf() for word in text_words()[:200])
    return repeat(50, tar_headers.whole_entries, data, len(data))
