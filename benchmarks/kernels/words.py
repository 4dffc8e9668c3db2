"""Workloads of the kernels that count words."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

from engine.kernels import count_merge, frequencies, ngrams, tokens, words
from kernels.common import (
    MEMORY,
    MERGE,
    Run,
    output,
    repeat,
    sections,
    text,
    text_file,
    text_lines,
    text_words,
    workload,
)


@workload("words.count", "latin", False, 2)
@workload("words.count_folded", "latin", True, 2)
@workload("words.count_cyrillic", "cyrillic", True, 1)
def count(script: str, fold_case: bool, times: int) -> Run:
    table = words.WordTable(4, MEMORY, fold_case=fold_case)
    run = repeat(times, table.count, text_file(script), 0, len(text(script)))
    return lambda: (table.keys, table.words) if run() else None


@workload("words.add_tokens")
def add_tokens() -> Run:
    table, found = words.WordTable(4, MEMORY), token_text()
    return lambda: (table.keys, table.words) if table.add_tokens(found) else None


@workload("words.find_words")
def find_words() -> Run:
    return partial(sum, map(len, map(words.find_words, text_lines()[:3000])))


@workload("ngrams.add")
def add_ngrams() -> Run:
    table = ngrams.NgramTable(4, MEMORY, size=2)
    return lambda: table.words if table.add(memoryview(text())[:500_000]) else None


@workload("words.write_section", words.WordTable, 1 << 20)
@workload("ngrams.write_section", partial(ngrams.NgramTable, size=2), 300_000)
def write_section(new_table: Callable[..., Any], size: int) -> Run:
    table = new_table(4, MEMORY)
    table.add(text()[:size])
    return partial(table.write_section, output(), 0, 1, 0, 0)


@cache
def token_text() -> bytes:
    return tokens.Tokenizer(for_ngrams=True).tokens(text()[:500_000])


@workload("tokens.latin", "latin", 5)
@workload("tokens.cyrillic", "cyrillic", 1)
def tokenize(script: str, times: int) -> Run:
    return repeat(times, tokens.Tokenizer(case="lower").tokens, text(script))


@workload("tokens.ngrams")
def token_ngrams() -> Run:
    return partial(list, tokens.NgramRule(1, 2).ngrams(token_text()))


@cache
def counted() -> list[tuple[int, int, int]]:
    def write(fd: int, number: int) -> Any:
        table = words.WordTable(1, MEMORY)
        table.add(text()[number * 200_000 :][:500_000])
        return table.write_section(fd, 0, 1, number, 0)

    return sections("counts", write)


@workload("count_merge.to_text")
def merge_to_text() -> Run:
    return partial(count_merge.merge_to_text, counted(), output(), **MERGE)


@workload("count_merge.to_section")
def merge_to_section() -> Run:
    return partial(count_merge.merge_to_section, counted(), output(), 0, task=0, attempt=0, **MERGE)


@cache
def table_parts() -> list[str]:
    rows = [f"{word} {total} 1\n".encode() for word, total in sorted(Counter(text_words()).items())]
    names = [f"part-{number}" for number in range(4)]
    for number, name in enumerate(names):
        Path(name).write_bytes(b"".join(rows[number::4]))
    return names


def sorted_table(compares: bool) -> frequencies.Table:
    parts = table_parts()
    totals = {"totals": [len(text_words())] * 8}
    if compares:
        totals["other_totals"] = [len(text_words()) // 2] * 8
    segments = []
    for part in parts:
        with open(path := f"{part}.sorted", "wb") as file:
            other = part if compares else None
            runs, _ = frequencies.sort_part(
                part, file, ".", MEMORY, block_rows=1024, report=id, against=other, **totals
            )
        segments += [(path, offsets[0], offsets[-1]) for _, _, offsets in runs]
    return frequencies.Table(segments, MEMORY, **totals)


@workload("frequencies.sort", False)
@workload("frequencies.compare", True)
def sort_table(compares: bool) -> Run:
    table_parts()
    return lambda: sorted_table(compares).read(65536).row(1000)


@workload("frequencies.text")
@cache
def table_text() -> Run:
    batch = sorted_table(False).read(65536)
    return repeat(
        4, frequencies.LineWriter([b"", b",", b",", b",", b"\n"], quoted=b",").text, batch
    )
