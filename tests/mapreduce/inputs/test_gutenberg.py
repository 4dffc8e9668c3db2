"""`--strip-gutenberg` on files whose markers are misplaced, in HTML, and followed by credits."""

from random import Random

import pytest
from mapreduce import corpora
from mapreduce.corpora import compress, count_ngrams, run_inline, write

from engine.mapreduce.inputs import gutenberg
from engine.mapreduce.inputs.decoding.source import Source

START = "*** START OF THIS PROJECT GUTENBERG EBOOK CATS ***\n"
END = "*** END OF THIS PROJECT GUTENBERG EBOOK CATS ***\n"
OLD_START = "*END*THE SMALL PRINT! FOR PUBLIC DOMAIN ETEXTS*Ver.04.29.93*END*\n"
OLD_END = "End of The Project Gutenberg Etext of Cats\n\n"
HEADER = "The Project Gutenberg EBook of Cats\n\nTitle: Cats\n\n"
TERMS = "Some terms for those who pass this on.\n" * 9
LICENCE = "From Project Gutenberg\n\n" + f"{TERMS}So says Project Gutenberg.\n\n" * 40
LINE = "The cat sat on the mat, and looked at the dog that lay by the\n"
BOOK, LONG_BOOK, PREFACE = LINE * 60, LINE * 9000, "Preface\n\n" + LINE * 40
STRIP = {"strip_gutenberg": True}


def strip(text: str) -> list[str]:
    """Return the words that are kept."""
    return b"".join(gutenberg.strip_licence(Source(text.encode()))).decode().split()


CASES = {
    "end for start": (HEADER + END + "{0}" + END + LICENCE, "{0}"),
    "end for start, old end": (HEADER + END + "{0}" + OLD_END + END + LICENCE, "{0}"),
    "end for start, no end": (HEADER + END + "{0}", "{0}"),
    "preface": (LICENCE + OLD_START + "{0}" + OLD_END + PREFACE, "{0}" + PREFACE),
    "text after the licence": (START + "{0}" + END + LICENCE + "{0}", "{0}{0}"),
    "no stars": (LICENCE + OLD_START.replace("*", "") + "{0}", "{0}"),
    "ordinary": (HEADER + START + "{0}" + OLD_END + END + LICENCE, "{0}"),
    "anthology": (
        HEADER + START + PREFACE + (LICENCE + OLD_START + "{0}" + OLD_END) * 2 + END + LICENCE,
        PREFACE + "{0}{0}",
    ),
    "two books": ((HEADER + START + "{0}" + END + LICENCE) * 2, "{0}{0}"),
}


@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("book", [BOOK, LONG_BOOK], ids=["short", "long"])
@pytest.mark.parametrize("case", CASES)
def test_book_is_kept_and_licence_is_not(case, book, end):
    text, kept = CASES[case]
    assert strip(text.format(book).replace("\n", end)) == kept.format(book).split()


@pytest.mark.parametrize("marker", [START, OLD_START])
def test_book_before_its_start_marker_is_kept(marker):
    assert strip(BOOK + LICENCE + marker) == BOOK.split()


def test_end_marker_is_no_credit():
    assert strip(START + LINE + END + "terms") == LINE.split()


def test_tiny_book_between_two_end_markers_is_kept():
    assert strip(f"licence\n{END}a book\n{END}licence\n") == ["a", "book"]


def test_text_about_the_project_is_no_licence_if_it_is_far_longer():
    assert strip(START + OLD_END + LICENCE * 4)[-5000:] == (LICENCE * 4).split()[-5000:]


@pytest.mark.parametrize("line_end", ["\n", ""])
def test_html_edition(line_end):
    style = "<style>" + "p { margin: 0 }\n" * 300 + "</style>"
    header = f"<html><head>{style}</head><body><p>{HEADER}</p><div><span>{START.strip()}</span>"
    body = f"</div>{line_end}<p>{BOOK}</p>{line_end}<div><span>"
    footer = f"{END.strip()}</span></div>{line_end}<p>{LICENCE}</p></body></html>"
    words = strip(header + body + footer)
    assert (" ".join(words).partition("<p>")[2].partition("</p>")[0].split()) == BOOK.split()
    assert not {"Gutenberg.", "GUTENBERG", "margin:"} & set(words)


@pytest.mark.parametrize(
    "credit",
    [
        "Produced by a volunteer\n\n",
        "Produced by a volunteer\n",
        "Produced by some volunteers and the Online Distributed\nProofreading Team at "
        "https://www.pgdp.net (This file was\nmade from scans of an old book)\n\n",
        "E-text prepared by a volunteer\n\nNote: Project Gutenberg also has an HTML version of\n"
        "      this file.\n      (http://example.org/1-h.htm)\n\n",
        "Scanned and proofed by a volunteer\nemail volunteer@example.org\n\n",
        "This etext was typed by a volunteer who sat at a desk for a week\n",
    ],
)
def test_credits_are_removed_and_the_first_lines_are_not(credit):
    assert strip(f"{START}\n{credit}{BOOK}{END}") == BOOK.split()


def test_title_page_that_names_a_producer_is_kept():
    book = f"CATS\n\nA play\n\nProduced by the Royal Theatre\n\nCopyright 1900\n\n{BOOK}"
    assert strip(START + book + END) == book.split()


def test_result_does_not_depend_on_the_pieces_of_the_source():
    rng = Random(1)
    parts = [START, END, OLD_START, OLD_END, HEADER, LICENCE, BOOK, PREFACE, LINE * 1100, "\n"]
    for _ in range(100):
        data = "".join(rng.choices(parts, k=12)).encode()
        step = rng.choice((1000, 70_000))
        pieces = (data[at : at + step] for at in range(0, len(data), step))
        kept = b"".join(gutenberg.strip_licence(Source(b"", pieces)))
        assert kept == b"".join(gutenberg.strip_licence(Source(data)))
        assert kept.count(LINE.encode()) == data.count(LINE.encode())


def test_job_counts_stripped_documents():
    write("in/a.gz", compress((HEADER + END + BOOK + END + LICENCE).encode(), "gz"))
    write("in/b", START + BOOK + END)
    write("in/c", BOOK)
    result = run_inline("wordcount", "in", options=STRIP)
    assert not result.summary.warnings
    assert dict(result) == count_ngrams([BOOK] * 3)
    assert result.summary.notes["documents"]["text"]["stripped"] == 2


def test_stripped_records_are_counted():
    write("a.jsonl", corpora.json_lines([{"text": START + BOOK}, {"text": BOOK}] * 2))
    summary = run_inline("wordcount", "a.jsonl", options=STRIP | {"field": "text"}).summary
    assert (summary.notes["documents"]["JSON record"]["stripped"], summary.warnings) == (2, ())


@pytest.mark.parametrize("options", [{}, {"field": "text"}])
def test_text_without_markers_is_counted_whole(options):
    write("a", corpora.json_lines([{"text": BOOK}]) if options else BOOK)
    result = run_inline("wordcount", "a", options=STRIP | options)
    assert (dict(result), result.summary.warnings) == (count_ngrams([BOOK]), ())
