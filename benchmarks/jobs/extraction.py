"""Benchmark of `engine count` on HTML, WARC, PDF and Chinese.

Each row has three whole commands: `engine count` of the documents, the library's own calls for
them in one process, and `engine count` of their text as plain files (for Chinese, of as many words
in Latin letters). The target is 1.25 x (the library / workers + the plain count).

The documents are made from a generated text, so both tables must have the same counts.
"""

from __future__ import annotations

import argparse
import gzip
import random
import sys
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.rounds import Competitor
from harness.targets import Target
from harness.workload import make_parser

from jobs import competitors, inputs
from jobs import corpus_forms as forms
from jobs.competitors import PEERS, Inputs
from jobs.corpora import Corpora, seconds
from jobs.inputs import Corpus, size_name

BOUND = 1.25
PAGE_BYTES = 20_000
PARAGRAPH_WORDS = 60
MARKED_WORDS = 6
"""Every word at this interval gets markup, which gives about the share of markup in Wikipedia."""
CHINESE = """
    的 了 在 是 和 我们 他们 一个 没有 这个 可以 中国 世界 时间 问题 工作 发展 经济 社会 国家 政府
    学生 老师 朋友 大学 学习 研究 历史 文化 城市 公司 市场 技术 生活 孩子 今天 已经 因为 所以 但是
    如果 知道 认为 需要 开始 进行 重要 不同 许多 非常 北京 语言 音乐 电影 医院 环境 科学家 图书馆
"""


def documents(text: Corpus, size: int = PAGE_BYTES) -> Iterator[list[list[str]]]:
    """Cut the text into documents of about `size` bytes, and yield each as a list of paragraphs,
    which are lists of words."""
    for piece in forms.pieces(text, max(1, text.bytes // size)):
        words = piece.decode().split()
        yield [words[at : at + PARAGRAPH_WORDS] for at in range(0, len(words), PARAGRAPH_WORDS)]


def marked(words: list[str], *markups: str) -> str:
    """Join words into a paragraph, wrapping every `MARKED_WORDS`-th word in one of the `markups`,
    which are format strings."""
    return " ".join(
        word if at % MARKED_WORDS else markups[at // MARKED_WORDS % len(markups)].format(word)
        for at, word in enumerate(words, 1)
    )


def web_page(paragraphs: list[list[str]]) -> bytes:
    link = '<a href="/wiki/Some_other_page" class="internal" title="Some other page">{}</a>'
    body = (marked(words, link, "<i>{}</i>", '<span class="x">{}</span>') for words in paragraphs)
    head = '<!DOCTYPE html><html><head><meta charset="utf-8"><script>var a = 1;</script></head>'
    return f"{head}<body><p>{'</p><p>'.join(body)}</p></body></html>".encode()


def write_html(text: Corpus, to: Path) -> None:
    for number, paragraphs in enumerate(documents(text)):
        (to / f"{number:06}.html").write_bytes(web_page(paragraphs))


def write_warc(text: Corpus, to: Path) -> None:
    with (to / "crawl.warc.gz").open("wb") as file:
        for number, paragraphs in enumerate(documents(text)):
            response = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n" + web_page(paragraphs)
            header = (
                "WARC/1.0\r\nWARC-Type: response\r\nContent-Type: application/http\r\n"
                f"WARC-Target-URI: https://example.org/{number}\r\n"
                f"Content-Length: {len(response)}\r\n\r\n"
            )
            file.write(gzip.compress(header.encode() + response + b"\r\n\r\n", 6))


def pdf_of(lines: list[str]) -> bytes:
    """Return a PDF document with 50 lines on a page."""
    starts = range(0, len(lines), 50)
    kids = " ".join(f"{4 + 2 * number} 0 R" for number in range(len(starts)))
    objects = [
        b"<</Type/Catalog/Pages 2 0 R>>",
        f"<</Type/Pages/Kids[{kids}]/Count {len(starts)}/MediaBox[0 0 900 800]>>".encode(),
        b"<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>",
    ]
    for start in starts:
        shown = "".join(f"<{line.encode('cp1252').hex()}>'" for line in lines[start : start + 50])
        data = zlib.compress(f"BT/F 10 Tf 14 TL 40 780 Td{shown} ET".encode())
        page = b"<</Type/Page/Parent 2 0 R/Resources<</Font<</F 3 0 R>>>>/Contents %d 0 R>>"
        objects.append(page % (len(objects) + 2))
        objects.append(
            b"<</Length %d/Filter/FlateDecode>>stream\n%b\nendstream" % (len(data), data)
        )
    body, table = b"%PDF-1.4\n", b"xref\n0 %d\n0000000000 65535 f \n" % (len(objects) + 1)
    for number, content in enumerate(objects, 1):
        table += b"%010d 00000 n \n" % len(body)
        body += b"%d 0 obj\n%b\nendobj\n" % (number, content)
    trailer = b"trailer<</Size %d/Root 1 0 R>>\nstartxref\n%d\n%%%%EOF\n"
    return body + table + trailer % (len(objects) + 1, len(body))


def write_pdf(text: Corpus, to: Path) -> None:
    for number, paragraphs in enumerate(documents(text, 5 * PAGE_BYTES)):
        words = [word for words in paragraphs for word in words]
        lines = [" ".join(words[at : at + 12]) for at in range(0, len(words), 12)]
        (to / f"{number:06}.pdf").write_bytes(pdf_of(lines))


def write_chinese(text: Corpus, to: Path) -> None:
    """Write Chinese files of the same sizes as the corpus's files, in sentences of random words."""
    rng, words = random.Random(1), CHINESE.split()
    weights = [1 / rank for rank in range(2, len(words) + 2)]
    for path in text.inputs.paths:
        with (to / path.name).open("wb") as file:
            while file.tell() < path.stat().st_size:
                clauses = ("".join(rng.choices(words, weights, k=8)) for _ in range(6))
                file.write(("，".join(clauses) + "。\n").encode())


def write_segmented(chinese: Inputs, to: Path) -> None:
    """Write a copy of Chinese text in which each word that ICU finds is replaced by a distinct word
    of Latin letters and digits, with spaces between them."""
    from icu4py.breakers import WordBreaker

    for path in map(Path, forms.files_of(chinese)):
        with path.open(encoding="utf-8") as lines, (to / path.name).open("w") as file:
            for line in lines:
                words = filter(str.isalpha, WordBreaker(line, ""))
                print(*("w" + word.encode("utf-16-be").hex() for word in words), file=file)


ROWS: dict[str, tuple[str, int, Callable[[Corpus, Path], None]]] = {
    "html": ("HTML", 60_000_000, write_html),
    "warc": ("WARC", 60_000_000, write_warc),
    "pdf": ("PDF", 9_000_000, write_pdf),
    "chinese": ("Chinese", 30_000_000, write_chinese),
}
"""The benchmark's rows by name: title, bytes of text, and the function that writes the documents.
Each size keeps the extraction library busy for a few seconds."""


class Extraction(Corpora):
    """Benchmark that prints a table of timings for each workload in `ROWS`."""

    def execute(self) -> None:
        for name in self.options.only:
            try:
                self.row(name)
            except ModuleNotFoundError as error:
                self.missing[name] = f"`{error.name}` not found; install the extra `text`"

    def count(self, name: str, given: Inputs, tables: list[list[int]]) -> Competitor:
        """Return a competitor that runs `engine count`. The first run stores its counts in
        `tables`, and all later runs must match them."""

        def check(folder: Path) -> str:
            rows = (folder / "answer.tsv").read_bytes().splitlines()[1:]
            counts = [int(row.split(b"\t")[1]) for row in rows]
            tables[:] = tables or [counts]
            return "equal" if counts and counts == tables[0] else "other counts"

        workers = self.options.workers
        command = [*competitors.engine_command(), "count", *map(str, given.paths)]
        command += ["--workers", str(workers), "--out"]
        return Competitor(name, "engine", workers, lambda to: [*command, f"{to}/answer.tsv"], check)

    def row(self, name: str) -> None:
        what, size, write = ROWS[name]
        text = inputs.generated(self.data, "natural", int(size * self.options.scale))
        given, plain = forms.form(text, name, lambda to: write(text, to)), text.inputs
        if name == "chinese":
            plain = forms.form(text, "segmented", lambda to: write_segmented(given, to))
        tables: list[list[int]] = []
        calls = [sys.executable, str(PEERS / "library_calls.py"), name, str(given.paths[0])]
        taking = [self.count("plain", plain, tables), self.count("engine", given, tables)]
        taking.append(Competitor("library", "floor", 1, lambda _: calls))
        title = f"{size_name(text.bytes)} of text as {what}"
        rows = self.add_rows(
            title, *self.measure(text.bytes, taking, {plain, given}, self.options.rounds)
        )
        counting, ours, library = (seconds(rows.get(one.name)) for one in taking)
        ratio, workers = None, self.options.workers
        if counting and ours and library:
            ratio = ours / (library / workers + counting)
            title += f": {ours:.2f} s, relative to {library:.2f} s / {workers} + {counting:.2f} s"
        self.goals.append(Target(title, ratio, BOUND, "x"))


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add = parser.add_argument
    add("--only", nargs="+", choices=ROWS, default=list(ROWS), help="rows (default: all)")
    add("--workers", type=int, default=2, help="processes (default %(default)s)")
    add("--scale", type=float, default=1, help="factor of the sizes (default %(default)s)")
    add("--timeout", type=float, default=600, help="seconds after which a run is stopped")
    return parser.parse_args()


def main() -> int:
    return Extraction.main("extraction", parse())
