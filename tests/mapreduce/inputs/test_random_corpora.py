"""Random corpora in every container, compression and encoding, cut at random places, give the
results of a few lines of plain Python."""

from __future__ import annotations

import codecs
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from mapreduce import corpora
from mapreduce.corpora import COMPRESSIONS, MISSING, Collect, Members, lines_of, random_text
from support import ci_or_full

from engine.mapreduce import run
from engine.mapreduce.inputs import chunk_files

SEEDS = ci_or_full(6, 300)
FORKED_EVERY = 4
HEADER = "The licence of the cat\n\n*** START OF THE PROJECT GUTENBERG EBOOK CATS ***\n"
FOOTER = "*** END OF THE PROJECT GUTENBERG EBOOK CATS ***\n\nmore of the licence\n"
PATTERNS = ("cat", "cat|мир", "^The", "(?i)ÉTÉ.*mat", r"\bsat$", "^$", r"\d+ \w", "日本|[xy]{9}")
UNICODE = (
    *[(b"", "utf-8")] * 5,
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
)


class Content(NamedTuple):
    """What a document holds."""

    text: str = ""
    """All of it as it is written, without a byte-order mark."""
    book: str = ""
    """The text without its licence."""
    rows: tuple[dict, ...] = ()
    has_utf8_mark: bool = False


class Corpus:
    """Writes the folder `in`. `documents` has (name, content) in their order."""

    def __init__(self, rng: Random, formats: tuple[str, ...]) -> None:
        self.rng, self._formats, self._numbers = rng, formats, count()
        self.encoding = rng.choice(["", "", "", "cp1252", "cp1251", "shift_jis", "gb18030"])
        self.documents: list[tuple[str, Content]] = []
        files = rng.choice([1, 1, 2, 5, 12])
        for number in range(files):
            name, data, found = self._file(0, 1500 // files)
            corpora.write(f"in/{number // 3}/{name}", data)
            for member, content in found:
                shown = f"{name}/{member}" if member and files > 1 else member or name
                self.documents.append((shown, content))

    def _file(self, depth: int, size: int) -> tuple[str, bytes, list[tuple[str, Content]]]:
        """Return the name and data of a file, and the member's name, or "", of each document."""
        rng, name = self.rng, f"{next(self._numbers):04}"
        if depth < 3 and rng.random() < 0.5 / (1 + 2 * depth):
            suffix, data, found = self._archive(depth, size)
        else:
            suffix = rng.choice(self._formats)
            data, content = self._document(suffix, rng.choice([0, 3, size, size, size]))
            found = [("", content)]
        name += f".{suffix}"
        for _ in range(rng.choice([0, 0, 0, 1, 1, 2])):
            if (suffix := rng.choice([*COMPRESSIONS, "gz", "zip"])) == "zip":
                data = self._zip([(name, data)])
            else:
                cuts = tuple(rng.randint(0, len(data)) for _ in range(rng.choice([0, 0, 3])))
                data = corpora.compress(data, suffix, cuts)
            name += f".{suffix}"
        return name, data, found

    def _archive(self, depth: int, size: int) -> tuple[str, bytes, list[tuple[str, Content]]]:
        rng, members, found = self.rng, [], []
        form = rng.choice([*corpora.TAR_FORMATS, "zip", "zip"])
        long = "d" * (60 if form == "ustar" else 200)
        for _ in range(files := rng.randint(2, 6)):
            name, data, inside = self._file(depth + 1, size // files)
            name = rng.choice(["", "", "a/b/", "книги/", f"{long}/{long}/"]) + name
            members.append((rng.choice(["", "./"]) + name, data))
            found += [(f"{name}/{member}" if member else name, one) for member, one in inside]
        hidden = rng.choice([".hidden", "a/.git/config", "__MACOSX/._a", "_SUCCESS"])
        members.insert(rng.randint(0, files), (hidden, b"the hidden cat\n"))
        if form == "zip":
            return "zip", self._zip(members), found
        return "tar", corpora.tar_of(members, form), found

    def _zip(self, members: Members) -> bytes:
        method = self.rng.choice(list(corpora.ZIP_METHODS))
        return corpora.zip_of(members, method, zip64=self.rng.random() < 0.3)

    def _document(self, suffix: str, size: int) -> tuple[bytes, Content]:
        rng = self.rng
        mark, encoding = rng.choice(UNICODE)
        if self.encoding and rng.random() < 0.6:
            mark, encoding = b"", self.encoding
        elif self.encoding == "gb18030" and not mark:
            mark = codecs.BOM_UTF8

        def some_text(words: int) -> str:
            return random_text(rng, words).encode(encoding, "ignore").decode(encoding)

        if suffix == "txt":
            book = text = some_text(size) + rng.choice(["", "end"])
            if rng.random() < 0.4:
                book += "\n"
                text = HEADER + book + FOOTER
            end = rng.choice(["\n", "\n", "\r\n", "\r"])
            content = Content(text.replace("\n", end), book.replace("\n", end))
        else:
            texts = [some_text(rng.choice([0, 2, 10, 40])) for _ in range(1 + size // 13)]
            if suffix != "csv":
                texts = [None if rng.random() < 0.1 else text for text in texts]
            rows = [{"id": str(number), "text": text} for number, text in enumerate(texts)]
            if suffix == "parquet":
                columns = {name: [row[name] for row in rows] for name in rows[0]}
                data = corpora.parquet_of(columns, row_group_size=rng.choice([7, 1000]))
                return data, Content(rows=tuple(rows))
            end = rng.choice(["\n", "\r\n"])
            if suffix == "csv":
                text = corpora.csv_of(rows, delimiter=rng.choice(",;\t"), lineterminator=end)
            else:
                text = corpora.json_lines(rows, ensure_ascii=rng.random() < 0.5).replace("\n", end)
            content = Content(text.removesuffix(rng.choice(["", end])), rows=tuple(rows))
        data = mark + content.text.encode(encoding)
        return data, content._replace(has_utf8_mark=mark == codecs.BOM_UTF8)

    def texts(self, options: dict) -> list[tuple[str, str]]:
        """Return (input name, text) for each document, or for each record with the field."""
        if "field" in options:
            rows = [(name, row) for name, content in self.documents for row in content.rows]
            return [(name, row["text"]) for name, row in rows if row["text"] is not None]
        strips = options.get("strip_gutenberg")
        return [
            (name, with_newlines(content.book if strips else content.text))
            for name, content in self.documents
        ]

    def run(self, job, options: dict, *, forked: bool, **arguments):
        """Return the result of a job, after checking its counter and its warnings."""
        arguments |= {"workers": self.rng.randint(2, 3)} if forked else {"on": "inline"}
        arguments |= {"reducers": self.rng.randint(1, 2), "encoding": self.encoding}
        memory = self.rng.choice([None, 1 << 20])
        result = run(job, "in", options=options, memory=memory, **arguments)
        rows = [row for *_, content in self.documents for row in content.rows]
        missing = sum(row["text"] is None for row in rows) if "field" in options else 0
        assert result.counters == ({MISSING: missing} if missing else {})
        assert not result.summary.warnings
        assert result.summary.deaths == result.summary.attempts["failed"] == 0
        return result


def with_newlines(text: str) -> str:
    """Return a text whose lines end with a newline, also if it only had carriage returns."""
    return text if "\n" in text else text.replace("\r", "\n")


@pytest.fixture
def rng(request, seed, monkeypatch) -> Random:
    """Return the generator of a case, which has chosen the cuts."""
    rng = Random(request.node.name)
    corpora.cut_small(monkeypatch, rng)
    return rng


def text_corpus(rng: Random) -> tuple[Corpus, dict]:
    """Return a corpus of texts or of records, and the options that read its text."""
    if rng.random() < 0.35:
        return Corpus(rng, ("jsonl", "csv", "parquet")), {"field": "text"}
    return Corpus(rng, ("txt",)), {"strip_gutenberg": rng.random() < 0.3}


def is_forked(seed: int) -> bool:
    return seed % FORKED_EVERY == 0


@pytest.mark.parametrize("seed", range(ci_or_full(8 * FORKED_EVERY, 1200)))
def test_wordcount(rng, seed):
    corpus, reading = text_corpus(rng)
    options = {
        "ngram": 1 + seed // FORKED_EVERY % 8 if rng.random() < 0.8 else 1,
        "ngram_per_line": rng.random() < 0.25,
        "min_count": rng.choice([1, 1, 1, 2, 3]),
        "fold_case": rng.choice(["yes", "no"]),
    }
    rule, stop = rng.choice(["marks", "letters"]), rng.choice([(), (), ("The", "мир", "sat")])
    given = options | reading | {"words": rule}
    if stop:
        given["stop_words"] = corpora.write("stop.txt", "\n".join(stop))
    texts = [text for _, text in corpus.texts(reading)]
    expected = corpora.count_ngrams(texts, **options, stop=stop, rule=rule)
    assert sorted(corpus.run("wordcount", given, forked=is_forked(seed))) == sorted(
        expected.items()
    )


@pytest.mark.parametrize("seed", range(SEEDS // 3))
def test_ngram_begins_far_before_the_range_of_a_plain_file(rng, seed):
    text = "".join(random_text(rng, 4) + "1, " * rng.choice([0, 0, 200]) for _ in range(100))
    size = rng.randint(2, 8)
    found = corpora.counts(corpora.write("a.txt", text), ngram=size)
    assert found == corpora.count_ngrams([text], size)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_index(rng, seed):
    corpus, options = text_corpus(rng)
    expected = corpora.index_of(corpus.texts(options))
    assert sorted(corpus.run("index", options, forked=is_forked(seed))) == sorted(expected.items())


@pytest.mark.parametrize("seed", range(SEEDS))
def test_grep(rng, seed):
    (corpus, options), pattern = text_corpus(rng), rng.choice(PATTERNS)
    empty = [""] if "field" in options else []  # an empty field is one line
    lines = [(name, one) for name, text in corpus.texts(options) for one in lines_of(text) or empty]
    found = corpus.run("grep", options | {"pattern": pattern}, forked=is_forked(seed))
    assert corpora.by_key(found) == corpora.grep_of(lines, pattern)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_sort(rng, seed):
    corpus, lines = Corpus(rng, ("txt",)), []
    for *_, content in corpus.documents:
        data = codecs.BOM_UTF8 * content.has_utf8_mark + with_newlines(content.text).encode()
        lines += data.removesuffix(b"\n").split(b"\n") if data else []
    corpus.run("sort", {}, forked=is_forked(seed), out="out")
    found = b"".join(path.read_bytes() for path in sorted(Path("out").glob("mr-out-*")))
    assert found == b"".join(line + b"\n" for line in sorted(lines))


@pytest.mark.parametrize("seed", range(SEEDS // 2))
@pytest.mark.parametrize("records", ["lines", "files", "csv", "jsonl", "parquet", "auto"])
def test_python_job_gets_all_records_in_order(rng, seed, records):
    formats = {"lines": ("txt",), "files": ("txt",), "auto": ("txt", "csv", "jsonl", "parquet")}
    corpus, expected = Corpus(rng, formats.get(records, (records,))), []
    for name, (text, _, rows, _) in corpus.documents:
        found = [text] if records == "files" else rows or lines_of(with_newlines(text))
        expected += [(name, name, record) for record in found]
    result = corpus.run(Collect, {"records": records}, forked=is_forked(seed))
    assert [value for _, value in result] == expected


@pytest.mark.parametrize("seed", range(ci_or_full(2, 20)))
def test_workers_share_a_stream_whose_last_split_takes_the_rest(rng, seed, monkeypatch):
    take_blocks = chunk_files.take_blocks

    def take_and_record(path):
        Path("shared").touch()
        return take_blocks(path)

    monkeypatch.setattr(chunk_files, "take_blocks", take_and_record)
    corpora.set_sizes(monkeypatch, EXPANSION_MIN=2, EXPANSION_MAX=2)
    members = [(f"{number}.txt", random_text(rng, 2000)) for number in range(20)]
    plain = corpora.tar_of([(name, text.encode()) for name, text in members])
    packed = corpora.compress(plain, "gz")
    assert len(plain) > 4 * len(packed)
    corpora.write("books.tar.gz", packed)
    expected = [(name, name, line) for name, text in members for line in lines_of(text)]
    for _ in range(20):  # the second worker may join after the first has read everything
        assert [value for _, value in run(Collect, "books.tar.gz", workers=2)] == expected
        if Path("shared").exists():
            return
    pytest.fail("no chunk has passed through the buffer")
